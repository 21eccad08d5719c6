//! Lightning's encrypted transport, in two halves that can run on different machines.
//!
//! The handshake ([`Initiator`], [`Responder`]) needs one ECDH with the node key, and results in [`SessionKeys`]. These are
//! all that a [`Reader`] and a [`Writer`] need. LDK has the same protocol, but does not export it.

mod cipher;
mod handshake;
mod stream;
#[cfg(test)]
mod tests;

pub use cipher::{Secret, SessionKeys};
pub use handshake::{ACT_ONE, ACT_THREE, ACT_TWO, BadAct, Initiator, Keypair, Responder, ephemeral_key};
pub use stream::{MAX_MESSAGE, Reader, Writer, split};
