//! The protocols that a front and the leader's hub share.
//!
//! - Towards peers: [`bolt8`] encrypts a connection; [`message`] and [`gossip`] turn its bytes into LDK's types and back.
//! - Towards each other: a [`link`] carries their calls, and a [`Mailbox`] queues messages.
//!
//! Uses LDK's message types, and nothing else of the node.

pub mod bolt8;
pub mod gossip;
pub mod link;
mod mailbox;
pub mod message;
#[cfg(feature = "testing")]
pub mod testing;

pub use mailbox::Mailbox;
