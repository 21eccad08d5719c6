//! gRPC to a gateway.

use anyhow::{Context, Result, ensure};
use holdfast_local::Gateway;
use holdfast_proto::encoded::Raw;
use http_body_util::Full;
use hyper::{
    Request,
    body::{Body as _, Bytes},
    http::uri::PathAndQuery,
};
use tonic::{Status, body::Body, client::Grpc, transport::Channel};
use tower::ServiceExt;

/// How a call ends whose request is not protobuf.
pub async fn call_with_garbage(channel: &Channel, path: &str, token: Option<&str>) -> Result<Status> {
    let request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    let request = token.into_iter().fold(request, |request, token| request.header("macaroon", token));
    let request = request.body(Body::new(Full::new(Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]))))?;
    let (head, body) = channel.clone().oneshot(request).await?.into_parts();
    ensure!(body.is_end_stream(), "{path}: an early error must be a single frame");
    Status::from_header_map(&head.headers).context("the answer has no status")
}

/// Sends an encoded request, and returns the gateway's single answer or its error.
pub async fn call(
    gateway: &Gateway,
    path: &'static str,
    token: &str,
    request: Vec<u8>,
) -> Result<Result<Bytes, Status>> {
    let mut request = tonic::Request::new(Bytes::from(request));
    request.metadata_mut().insert("macaroon", token.parse()?);
    let mut grpc = Grpc::new(gateway.connect().await?);
    grpc.ready().await?;
    Ok(grpc.unary(request, PathAndQuery::from_static(path), Raw).await.map(tonic::Response::into_inner))
}
