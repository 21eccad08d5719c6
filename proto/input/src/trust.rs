//! The CAs that may vouch for an HTTPS server, and why a connection to one has failed.

use std::{error::Error, io, iter, path::Path, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::file::pem;

/// Trusts the CAs in `ca_file`, or else those of the operating system. Without `is_tls`, it reads and trusts none.
pub fn tls(is_tls: bool, ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, String> {
    client(is_tls, ca_file, false)
}

/// Like [`tls`], but one usable certificate in the file is enough.
pub fn tls_skipping_unusable(is_tls: bool, ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, String> {
    client(is_tls, ca_file, true)
}

fn client(is_tls: bool, ca_file: Option<&Path>, skips_unusable: bool) -> Result<Arc<ClientConfig>, String> {
    let roots = match ca_file {
        _ if !is_tls => RootCertStore::empty(),
        Some(file) => {
            let bad = |why: String| format!("CA certificates in {}: {why}", file.display());
            roots_in(&pem(file).map_err(|error| bad(error.to_string()))?, skips_unusable).map_err(bad)?
        }
        None => system_roots()?,
    };
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()))
}

fn roots_in(pem: &[u8], skips_unusable: bool) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let added = roots.add(certificate.map_err(|error| error.to_string())?);
        added.or_else(|error| if skips_unusable { Ok(()) } else { Err(error.to_string()) })?;
    }
    if roots.is_empty() { Err("the file contains no certificate".into()) } else { Ok(roots) }
}

fn system_roots() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    match (roots.add_parsable_certificates(found.certs), found.errors.first()) {
        ((1.., _), _) => Ok(roots),
        (_, Some(error)) => Err(format!("cannot read the system's CA certificates: {error}")),
        (_, None) => Err("the system has no CA certificates: install ca-certificates".into()),
    }
}

/// The root cause. The errors around it only name a stage, such as "client error (Connect)".
pub fn explain(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        // Its `source` skips the error that it wraps.
        Some(io) => io.get_ref().map(|inner| inner as _),
        None => error.source(),
    });
    let root = causes.last().unwrap_or(error);
    match root.downcast_ref() {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "its certificate was issued by a CA that is not trusted here (UnknownIssuer)".into()
        }
        _ => root.to_string(),
    }
}
