//! The node's messages: their descriptors, and their encoding between the gateway and the leader.

use std::sync::LazyLock;

use holdfast_proto::node::FILE_DESCRIPTOR_SET;
use hyper::body::Bytes;
use prost::Message;
use prost_reflect::DescriptorPool;
use tonic::Status;

pub static CONTRACT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    // Cannot fail: they are compiled in, and every test of a call parses them.
    DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the compiled descriptors are valid")
});

pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}
