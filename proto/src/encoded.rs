//! gRPC with messages that stay encoded. The generated clients and servers compile tonic's code again for each call;
//! with these types, all calls share one copy.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use prost::{
    Message,
    bytes::{Buf, BufMut, Bytes},
};
use tonic::{
    Request, Response, Status,
    body::Body,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::{BoxFuture, BoxStream, Service, http},
    server::{Grpc, NamedService, ServerStreamingService},
};

use crate::{node::v1::node_server::SERVICE_NAME, roles::required};

/// Answers the calls of `holdfast.node.v1.Node`.
#[tonic::async_trait]
pub trait Node: Send + Sync + 'static {
    /// `method` is a name from the contract, such as `GetInfo`.
    async fn answer(&self, method: &'static str, request: Request<Bytes>) -> Result<Answers, Status>;
}

pub type Answers = BoxStream<Bytes>;

/// On the wire, a single answer is a stream with one message.
pub fn single(answer: Vec<u8>) -> Answers {
    Box::pin(tokio_stream::once(Ok(answer.into())))
}

/// Encodes one item of a stream.
pub fn item(answer: Result<impl Message, Status>) -> Result<Bytes, Status> {
    Ok(answer?.encode_to_vec().into())
}

#[derive(Clone)]
pub struct NodeServer(pub Arc<dyn Node>);

impl NamedService for NodeServer {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for NodeServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // The path is `/service/method`, and the router has checked the service.
        let Some((name, _)) = request.uri().path().splitn(3, '/').nth(2).and_then(required) else {
            return Box::pin(async { Ok(Status::unimplemented("").into_http()) });
        };
        let method = Method(self.0.clone(), name);
        Box::pin(async move { Ok(Grpc::new(Raw).server_streaming(method, request).await) })
    }
}

struct Method(Arc<dyn Node>, &'static str);

impl ServerStreamingService<Bytes> for Method {
    type Response = Bytes;
    type ResponseStream = Answers;
    type Future = BoxFuture<Response<Answers>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        let (node, name) = (self.0.clone(), self.1);
        Box::pin(async move { node.answer(name, request).await.map(Response::new) })
    }
}

/// A codec that leaves messages encoded.
#[derive(Clone, Copy)]
pub struct Raw;

/// Each open stream has its own buffers.
fn small() -> BufferSettings {
    BufferSettings::new(1024, 32 << 10)
}

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put(message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small()
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small()
    }
}
