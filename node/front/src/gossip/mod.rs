//! The front's copy of the network graph. Fronts filter, and the leader decides.
//!
//! New gossip from peers waits in [`offers`] for the leader, which checks it against the chain. Only gossip that the
//! leader has accepted enters the [`store`]. Each peer has a [`feed`] that reads from there, at the pace of its
//! [`subscription`]. A few peers are asked for their whole graph, in a [`download`].
//!
//! All peers without a channel together may offer 5 messages a second, and one channel's policy or one node may change
//! ten times in ten minutes. The rest is dropped. A peer gets 100 MiB at once, and then 5 MiB a minute.

mod download;
mod feed;
mod graph;
mod offers;
mod store;
mod subscription;
#[cfg(test)]
mod tests;

pub use download::Download;
pub use graph::Graph;
pub use subscription::Subscription;
