//! Answers gRPC requests.

use std::{collections::HashMap, future::ready, sync::LazyLock};

use axum::body::Body;
use holdfast_proto::encoded::Raw;
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
};
use tokio::time::timeout;
use tonic::{Status, server::Grpc};

use super::{Connection, READ_WITHIN};
use crate::{
    methods::{LARGEST_REQUEST, Method},
    table,
};

static BY_PATH: LazyLock<HashMap<String, &Method>> = LazyLock::new(|| {
    let path =
        |method: &Method| format!("/{}/{}", method.descriptor.parent_service().full_name(), method.descriptor.name());
    table::all().iter().map(|method| (path(method), method)).collect()
});

pub async fn answer(client: &Connection, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    let Some(method) = BY_PATH.get(path) else { return super::rest::unimplemented(path).into_http() };
    let mut admitted = match client.admit(method, request.headers()).await {
        Ok(admitted) => Some(admitted),
        Err(status) => return status.into_http(),
    };
    let run = tower::service_fn(move |request: tonic::Request<Bytes>| {
        let answers = admitted.take().map(|admitted| admitted.run(request.into_inner()));
        ready(answers.map(tonic::Response::new).ok_or_else(|| Status::internal("the call has begun already")))
    });
    // On the wire, a single answer is a stream with one message. This returns as soon as the request is read.
    let mut grpc = Grpc::new(Raw).max_decoding_message_size(LARGEST_REQUEST);
    match timeout(READ_WITHIN, grpc.server_streaming(run, request)).await {
        Ok(response) => response.map(Body::new),
        Err(_) => Status::invalid_argument("the request did not arrive within ten seconds").into_http(),
    }
}
