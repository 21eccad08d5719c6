//! gRPC to a gateway.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use holdfast_local::Gateway;
use http_body_util::Full;
use hyper::{
    Request,
    body::{Body as _, Bytes},
};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::{
    Status,
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt;

pub fn tls(gateway: &Gateway, protocol: &str) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(gateway.certificate())?)?;
    let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let mut tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    tls.alpn_protocols = vec![protocol.into()];
    Ok(TlsConnector::from(Arc::new(tls)))
}

pub async fn connect(gateway: &Gateway) -> Result<Channel> {
    let (tls, address) = (tls(gateway, "h2")?, gateway.address());
    let connector = tower::service_fn(move |_| {
        let (tls, address) = (tls.clone(), address.clone());
        async move {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            anyhow::Ok(TokioIo::new(tls.connect("localhost".try_into()?, tcp).await?))
        }
    });
    Ok(Endpoint::from_static("http://localhost").connect_with_connector(connector).await?)
}

/// How a call ends whose request is not protobuf.
pub async fn call_with_garbage(channel: &Channel, path: &str, token: Option<&str>) -> Result<Status> {
    let request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    let request = token.into_iter().fold(request, |request, token| request.header("macaroon", token));
    let request = request.body(Body::new(Full::new(Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]))))?;
    let (head, body) = channel.clone().oneshot(request).await?.into_parts();
    ensure!(body.is_end_stream(), "{path}: an early error must be a single frame");
    Status::from_header_map(&head.headers).context("the answer has no status")
}
