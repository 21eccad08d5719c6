//! The calls of the contract, and how their requests are sent.

use std::{marker::PhantomData, sync::Arc, time::Duration};

use holdfast_proto::{Message, buffers::small, signer::v1::signer_server::SERVICE_NAME};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

use super::choice::Needs;

/// One call of the contract.
pub(super) struct Call {
    pub(super) path: PathAndQuery,
    pub(super) needs: Needs,
    /// How long to wait for an answer before also asking another signer.
    pub(super) patience: Duration,
}

const NEXT_SIGNER_AFTER: Duration = Duration::from_millis(50);
/// For calls that need the node key, which may be in a slow token.
const NEXT_TOKEN_AFTER: Duration = Duration::from_millis(500);

impl Call {
    /// `name` is the name of the method in Rust, such as `sign_invoice`.
    pub(super) fn new(name: &str) -> Self {
        let method: String = name.split('_').map(capitalised).collect();
        let path = format!("/{SERVICE_NAME}/{method}");
        Self {
            path: PathAndQuery::try_from(path).expect("names of methods are valid in a path"),
            needs: match name {
                "ecdh" | "sign_gossip" | "get_channel_public_keys" | "get_per_commitment_points" => Needs::Keys,
                _ => Needs::Records,
            },
            patience: match name {
                "ecdh" | "sign_gossip" | "sign_invoice" | "sign_message" | "sign_receipts" | "sign_tip"
                | "confirm_funding" => NEXT_TOKEN_AFTER,
                _ => NEXT_SIGNER_AFTER,
            },
        }
    }
}

fn capitalised(word: &str) -> String {
    let (first, rest) = word.split_at(1);
    first.to_uppercase() + rest
}

/// Encodes a request that several signers may get, without a copy for each.
pub(super) struct Shared<Q, A>(PhantomData<(Q, A)>);

impl<Q, A> Default for Shared<Q, A> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Q: Message + 'static, A: Message + Default + 'static> Codec for Shared<Q, A> {
    type Encode = Arc<Q>;
    type Decode = A;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<Q: Message, A> Encoder for Shared<Q, A> {
    type Item = Arc<Q>;
    type Error = Status;

    fn encode(&mut self, request: Arc<Q>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(request.encoded_len());
        request.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small()
    }
}

impl<Q, A: Message + Default> Decoder for Shared<Q, A> {
    type Item = A;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<A>, Status> {
        A::decode(buffer).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::for_each_signer_call;

    use super::*;

    macro_rules! names {
        ($($call:ident($request:ident) -> $response:ident;)*) => {
            &[$(stringify!($call)),*]
        };
    }

    #[test]
    fn each_call_has_the_path_of_its_method() {
        let contract = include_str!("../../../../proto/proto/holdfast/signer/v1/signer.proto");
        let methods = contract.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let names: &[&str] = for_each_signer_call!(names);
        let paths: Vec<_> = names.iter().map(|name| Call::new(name).path.to_string()).collect();
        assert_eq!(paths, methods.map(|method| format!("/holdfast.signer.v1.Signer/{method}")).collect::<Vec<_>>());
    }
}
