//! Reads the environment variables that the `aws` command knows, and that the SDK ignores or reads differently.

use std::env;

use aws_smithy_http_client::{
    Connector,
    proxy::ProxyConfig,
    tls::{Provider, TlsContext, TrustStore, rustls_provider::CryptoMode},
};
use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::HttpRequest,
};
use holdfast_input::file;
use holdfast_signer_keys::error::CustodyError;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use super::confinement::path_in;

/// The base of `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.
const ECS_CREDENTIALS: &str = "http://169.254.170.2/";

pub fn profile() -> Option<String> {
    first_of(["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
}

pub fn region() -> Option<String> {
    first_of(["AWS_REGION", "AWS_DEFAULT_REGION"])
}

/// Refuses half an access key. The SDK would skip it, and continue with other credentials.
pub fn require_whole_key() -> Result<(), CustodyError> {
    if first_of(["AWS_ACCESS_KEY_ID"]).is_some() && first_of(["AWS_SECRET_ACCESS_KEY", "SECRET_ACCESS_KEY"]).is_none() {
        let why = "AWS_ACCESS_KEY_ID is set without AWS_SECRET_ACCESS_KEY: set both, or neither";
        return Err(CustodyError::Unavailable(why.into()));
    }
    Ok(())
}

/// Returns a client with the proxy and the CAs that the environment names.
pub fn http_client() -> Result<SharedHttpClient, CustodyError> {
    let tls = tls()?;
    Ok(http_client_fn(move |settings, components| {
        let [direct, proxied] = [ProxyConfig::disabled(), ProxyConfig::from_env()].map(|proxy| {
            let mut connector = Connector::builder()
                .tls_provider(Provider::Rustls(CryptoMode::AwsLc))
                .tls_context(tls.clone())
                .proxy_config(proxy)
                .connector_settings(settings.clone());
            connector.set_sleep_impl(components.sleep_impl());
            connector.build()
        });
        SharedHttpConnector::new(Routes { direct, proxied })
    }))
}

/// Trusts only the CAs in `AWS_CA_BUNDLE` if that is set, and otherwise those of the system.
fn tls() -> Result<TlsContext, CustodyError> {
    let Some(path) = path_in("AWS_CA_BUNDLE") else { return Ok(TlsContext::default()) };
    let fail = |why: String| CustodyError::Unavailable(format!("AWS_CA_BUNDLE {}: {why}", path.display()));
    let pem = file::text(&path, file::CONFIGURATION).map_err(|e| fail(e.to_string()))?;
    // The SDK panics at a certificate that it cannot parse.
    let mut roots = RootCertStore::empty();
    let parses = CertificateDer::pem_slice_iter(pem.as_bytes()).all(|der| der.is_ok_and(|der| roots.add(der).is_ok()));
    if !parses || roots.is_empty() {
        return Err(fail("must contain valid certificates in PEM format".into()));
    }
    let trusted = TrustStore::empty().with_pem_certificate(pem.as_bytes());
    TlsContext::builder().with_trust_store(trusted).build().map_err(|e| fail(e.to_string()))
}

/// Asks for a container's credentials directly, because a proxy cannot reach them and must not see them.
#[derive(Debug)]
struct Routes {
    direct: Connector,
    proxied: Connector,
}

impl HttpConnector for Routes {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let uri = request.uri().trim_end_matches('/');
        let is_named =
            env::var("AWS_CONTAINER_CREDENTIALS_FULL_URI").is_ok_and(|full| full.trim_end_matches('/') == uri);
        match is_named || uri.starts_with(ECS_CREDENTIALS) {
            true => self.direct.call(request),
            false => self.proxied.call(request),
        }
    }
}

fn first_of<const N: usize>(names: [&str; N]) -> Option<String> {
    names.into_iter().filter_map(|name| env::var(name).ok()).find(|value| !value.is_empty())
}
