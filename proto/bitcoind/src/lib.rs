//! JSON-RPC to one bitcoind. Every call has a deadline, and every answer a size limit. This crate trusts no answer,
//! and of Holdfast's crates it uses only `holdfast-input`. You call through [`Rpc`] in a task, or [`Blocking`] in a thread.

mod blocking;
mod endpoint;
mod http;
mod message;
mod method;
mod relay;
mod rpc;
mod verdict;

pub use blocking::Blocking;
pub use endpoint::{BitcoindAuth, BitcoindUrl, Endpoint};
pub use message::{Failure, NOT_FOUND, printable};
pub use method::Method;
pub use relay::{anchor_probe, strict_options};
pub use rpc::Rpc;
pub use verdict::Verdict;
