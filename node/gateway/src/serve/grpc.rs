//! Answers gRPC requests.

use std::{collections::HashMap, future::ready, sync::LazyLock, time::Duration};

use axum::body::Body;
use futures::{StreamExt, stream};
use holdfast_proto::encoded::Raw;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::{
    Request, Response,
    body::{Bytes, Frame, Incoming},
};
use tokio::time::timeout;
use tonic::{Status, Streaming, server::Grpc};

use super::{
    Exchange, READ_WITHIN, key,
    sending::{CHUNK, with_deadline},
};
use crate::{
    methods::{LARGEST_REQUEST, Method},
    pace::Queue,
    table, unknown_fields,
};

/// Some clients wait for the head of a subscription before they cause its first message.
const HEAD_WITHIN: Duration = Duration::from_millis(200);

static BY_PATH: LazyLock<HashMap<String, &Method>> = LazyLock::new(|| {
    let path =
        |method: &Method| format!("/{}/{}", method.descriptor.parent_service().full_name(), method.descriptor.name());
    table::all().iter().map(|method| (path(method), method)).collect()
});

pub async fn answer(client: &Exchange, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    let Some(method) = BY_PATH.get(path) else { return super::rest::unimplemented(path).into_http() };
    let (writing, mut admitted) = match client.admit(method, request.headers()).await {
        Ok(admitted) => (admitted.writing(), Some(admitted)),
        Err(status) => return status.into_http(),
    };
    let mut grpc = Grpc::new(Raw).max_decoding_message_size(LARGEST_REQUEST);
    let begun = || Status::internal("the call has begun already");
    if method.descriptor.is_client_streaming() {
        let run = tower::service_fn(move |replies: tonic::Request<Streaming<Bytes>>| {
            let answers = admitted.take().map(|it| it.with_replies(replies.into_inner().boxed()).run(Bytes::new()));
            ready(answers.map(tonic::Response::new).ok_or_else(begun))
        });
        return with_first_frame(method, grpc.streaming(run, request).await, writing).await;
    }
    let run = tower::service_fn(move |request: tonic::Request<Bytes>| {
        let (metadata, _, request) = request.into_parts();
        ready(key::from_header(method, &metadata.into_headers(), request).and_then(|request| {
            let call = admitted.take().ok_or_else(begun)?;
            unknown_fields::refuse(method, &request, call.admitted.ticket())?;
            Ok(tonic::Response::new(call.run(request)))
        }))
    });
    // On the wire, a single answer is a stream with one message. This returns as soon as the request is read.
    match timeout(READ_WITHIN, grpc.server_streaming(run, request)).await {
        Ok(response) => with_first_frame(method, response, writing).await,
        Err(_) => Status::invalid_argument("the request did not arrive within ten seconds").into_http(),
    }
}

/// Holds the head back, so that an early error is a single frame, as with LND. Clients then get it from the call itself,
/// and not from its stream.
async fn with_first_frame(method: &Method, response: Response<tonic::body::Body>, writing: Queue) -> Response<Body> {
    let (mut head, mut body) = response.into_parts();
    let may_stay_silent =
        method.is_subscription() && !["TrackPaymentV2", "WatchEvents"].contains(&method.descriptor.name());
    let first = timeout(if may_stay_silent { HEAD_WITHIN } else { Duration::MAX }, body.frame()).await;
    let body = match first {
        Ok(Some(Ok(frame))) if frame.is_trailers() => {
            head.headers.extend(frame.into_trailers().unwrap_or_default());
            Body::empty()
        }
        Ok(Some(frame)) => {
            let is_large = frame.as_ref().ok().and_then(Frame::data_ref).is_some_and(|data| data.len() > CHUNK);
            let body = Body::new(StreamBody::new(stream::iter([frame]).chain(BodyStream::new(body))));
            if method.is_graph() {
                with_deadline(body, writing)
            } else if is_large && !method.descriptor.is_server_streaming() {
                with_deadline(body, Queue::default())
            } else {
                body
            }
        }
        Ok(None) => Body::empty(),
        Err(_) => Body::new(body),
    };
    Response::from_parts(head, body)
}
