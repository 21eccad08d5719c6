//! `holdfast.front.v1`: the calls from a front to the leading replica.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("holdfast.front.v1");
}

macro_rules! from_kind {
    ($($module:ident $message:ident),*) => {$(
        impl From<v1::$module::Kind> for v1::$message {
            fn from(kind: v1::$module::Kind) -> Self {
                Self { kind: Some(kind) }
            }
        }
    )*};
}

from_kind!(relay_request RelayRequest, relay_response RelayResponse);

impl From<v1::follow_response::Kind> for v1::FollowResponse {
    fn from(kind: v1::follow_response::Kind) -> Self {
        Self { kind: Some(kind), twin: None }
    }
}

/// Protobuf with buffers that start small, because each peer has a call of its own, and most of them are idle.
#[derive(Default)]
struct SmallBuffers<Out, In>(PhantomData<(Out, In)>);

impl<Out: Message + 'static, In: Message + Default + 'static> Codec for SmallBuffers<Out, In> {
    type Encode = Out;
    type Decode = In;
    type Encoder = ProstEncoder<Out>;
    type Decoder = ProstDecoder<In>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(small())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(small())
    }
}

fn small() -> BufferSettings {
    BufferSettings::new(256, 16 << 10)
}
