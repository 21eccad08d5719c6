//! Reads the environment variables that the `aws` command knows, and that the SDK ignores or reads differently.

use std::env;

use aws_smithy_http_client::{
    Connector,
    proxy::ProxyConfig,
    tls::{Provider, TlsContext, TrustStore, rustls_provider::CryptoMode},
};
use aws_smithy_runtime_api::client::http::{SharedHttpClient, SharedHttpConnector, http_client_fn};
use holdfast_input::file;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use super::confinement::path_in;
use crate::error::CustodyError;

pub fn profile() -> Option<String> {
    first_of(["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
}

pub fn region() -> Option<String> {
    first_of(["AWS_REGION", "AWS_DEFAULT_REGION"])
}

/// Returns a client that trusts only the CAs in `AWS_CA_BUNDLE`, if that is set.
pub fn http_client() -> Result<Option<SharedHttpClient>, CustodyError> {
    let Some(path) = path_in("AWS_CA_BUNDLE") else { return Ok(None) };
    let fail = |why: String| CustodyError::Unavailable(format!("AWS_CA_BUNDLE {}: {why}", path.display()));
    let pem = file::text(&path, file::CONFIGURATION).map_err(|e| fail(e.to_string()))?;
    // The SDK panics at a certificate that it cannot parse.
    let mut roots = RootCertStore::empty();
    let parses = CertificateDer::pem_slice_iter(pem.as_bytes()).all(|der| der.is_ok_and(|der| roots.add(der).is_ok()));
    if !parses || roots.is_empty() {
        return Err(fail("must contain valid certificates in PEM format".into()));
    }
    let trusted = TrustStore::empty().with_pem_certificate(pem.as_bytes());
    let tls = TlsContext::builder().with_trust_store(trusted).build().map_err(|e| fail(e.to_string()))?;
    Ok(Some(http_client_fn(move |settings, components| {
        let mut connector = Connector::builder()
            .tls_provider(Provider::Rustls(CryptoMode::AwsLc))
            .tls_context(tls.clone())
            .proxy_config(ProxyConfig::from_env())
            .connector_settings(settings.clone());
        connector.set_sleep_impl(components.sleep_impl());
        SharedHttpConnector::new(connector.build())
    })))
}

fn first_of(names: [&str; 2]) -> Option<String> {
    names.into_iter().filter_map(|name| env::var(name).ok()).find(|value| !value.is_empty())
}
