//! The codec of the generated clients and servers: protobuf, with buffers that start small.
//!
//! By default, tonic allocates 8 kB for each direction of a call, and our allocator wipes them afterwards. Most messages are
//! far shorter. Each peer also has a call of its own, and most of those are idle.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

#[derive(Default)]
pub(crate) struct SmallBuffers<Out, In>(PhantomData<(Out, In)>);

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

/// For a codec that is written by hand.
pub fn small() -> BufferSettings {
    BufferSettings::new(256, 16 << 10)
}
