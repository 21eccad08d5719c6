//! LDK's signer traits over the Holdfast signer's gRPC API.
//!
//! [`RemoteKeys`] replaces LDK's `KeysManager`: it implements `EntropySource`, `NodeSigner`, `OutputSpender` and
//! `SignerProvider`. Its channel signers know a channel's id and nothing secret. It works with any program built on
//! `lightning` 0.2. The example `invoice` is the smallest one.
//!
//! **Several signers** may serve one node, if they share a guard store. [`Grpc`] uses all of them.
//!
//! **While no signer is available.** LDK calls its signers from synchronous code, under its own locks. The effect of an
//! `Err` depends on the call: the channel waits, or is closed, or LDK panics. So a call blocks and is repeated until a
//! signer answers, and `Err` always means that a rule refused. When the deadline passes, or a newer term exists, the
//! client calls [`ClientConfig::on_fatal`], which must end the process. That loses nothing.
//!
//! **While an operator has paused signing,** LDK gets an `Err` for the calls that it can repeat. Call
//! `ChannelManager::signer_unblocked` after the pause, and whenever [`RemoteKeys::take_deferred`] returns true. The same
//! applies to a payment that the signer refuses until an operator allows it.
//!
//! **Round trips.** Each call waits for the signer. A program that stores LDK's state in batches can let the calls of a
//! batch share one trip: see [`RemoteKeys::share_trips`].
//!
//! **Forwards.** LDK cannot take back an HTLC that the signer refuses, so ask first: see [`Steps::check_forwards`].
//!
//! **Threads.** The network has its own threads, so calls may come from any thread. On a worker of a multi-threaded
//! tokio runtime, they go through `block_in_place`, so that other tasks continue.
//!
//! **Messages.** A new release may add fields and variants to those in [`v1`]. So that your program keeps compiling, end
//! each literal with `..Default::default()`, and give each `match` the arm `_`: see
//! [building messages](holdfast_proto#building-messages).

mod ahead;
mod channel;
mod grpc;
mod keys;
mod metrics;
mod pending;
mod points;
mod session;
mod signed;
mod slots;
mod steps;
mod transport;
mod wire;

pub use channel::RemoteChannelSigner;
pub use grpc::{Grpc, OneSigner};
pub use keys::{DestinationSource, Destinations, RemoteKeys, refused::AcceptedCommitment};
pub use metrics::Metrics;
pub use pending::PendingKeys;
pub use session::{ClientConfig, Fatal, Options, announce_term};
pub use slots::{with_peers_htlcs, with_slots};
pub use steps::{Ask, Cover, Forward, NewCommitment, Steps};
pub use transport::{Answer, Transport};

pub use holdfast_proto::{
    error::Error, for_each_signer_call as for_each_call, lightning::attach_creators, signer::v1, tls::Credentials,
};
