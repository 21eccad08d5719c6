//! The files that a connection needs. They are read each time, so that they can be replaced without a restart.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use holdfast_input::file;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use zeroize::Zeroizing;

use crate::certificate::is_version_1;
use crate::config::{PgConfig, PgTls};
use crate::session::Failure;
use crate::url::Url;

pub(crate) fn password(config: &PgConfig) -> Result<Option<Zeroizing<Vec<u8>>>, Failure> {
    if let Some(path) = &config.password_file {
        let password = file::password(path).map_err(|error| unusable(config, "password_file", path, error))?;
        return Ok(Some(Zeroizing::new(password.as_bytes().to_vec())));
    }
    let Some(path) = &config.url_file else { return Ok(None) };
    let url = file::text(path, file::SECRET).map_err(|error| error.to_string()).and_then(|text| Url::parse(&text));
    Ok(url.map_err(|why| unusable(config, "url_file", path, why))?.password)
}

/// `None` without TLS.
pub(crate) fn tls(config: &PgConfig) -> Result<Option<ClientConfig>, Failure> {
    let Some(ca_file) = config.tls.ca_file() else { return Ok(None) };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(config, "ca_file", ca_file)? {
        roots.add(certificate).map_err(|error| unusable(config, "ca_file", ca_file, error))?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::Wrong(error.to_string()))?;
    let builder = match config.tls {
        PgTls::VerifyCa { .. } => {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyName { roots, algorithms }))
        }
        _ => builder.with_root_certificates(roots),
    };
    let Some(own) = &config.certificate else { return Ok(Some(builder.with_no_client_auth())) };
    let chain = certificates(config, "certificate_file", &own.certificate_file)?;
    let bad_key = |why: &str| unusable(config, "key_file", &own.key_file, why);
    let key = PrivateKeyDer::from_pem_slice(&read(config, "key_file", &own.key_file)?)
        .map_err(|_| bad_key("the file contains no unencrypted private key in PEM"))?;
    builder.with_client_auth_cert(chain, key).map(Some).map_err(|error| match error {
        Error::InvalidCertificate(problem) if is_version_1(&problem) => {
            let why = "it has X.509 version 1, and must have version 3: issue it with an extension, such as \
                       extendedKeyUsage=clientAuth";
            unusable(config, "certificate_file", &own.certificate_file, why)
        }
        error => bad_key(&error.to_string()),
    })
}

fn certificates(config: &PgConfig, key: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(config, key, path)?).collect();
    match all.map_err(|error| unusable(config, key, path, error))? {
        all if all.is_empty() => Err(unusable(config, key, path, "the file contains no certificate")),
        all => Ok(all),
    }
}

fn read(config: &PgConfig, key: &str, path: &Path) -> Result<Zeroizing<Vec<u8>>, Failure> {
    file::pem(path).map_err(|error| unusable(config, key, path, error))
}

/// An outage, because somebody may be replacing the file.
fn unusable(config: &PgConfig, key: &str, path: &Path, why: impl fmt::Display) -> Failure {
    Failure::Away(format!("{}.{key}: {}: {why}", config.table, path.display()))
}

/// Accepts every valid certificate of these authorities, whatever host it names.
#[derive(Debug)]
struct AnyName {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
