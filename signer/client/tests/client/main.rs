//! Tests `RemoteKeys` with the real signer: in process, and over gRPC and mutual TLS while signers are killed, frozen and
//! restarted.

mod calls;
mod channel;
mod cluster;
mod node;
mod outage;
mod pause;
mod replaced;
mod several;
mod signer;
mod sizes;
