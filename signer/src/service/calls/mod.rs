//! One function for each call. It parses the request, and returns the decision to make and the answer to give
//! afterwards: see [`sequence`](super::sequence).

mod advance;
mod chain;
mod channel;
mod close;
mod commitments;
mod funding;
mod gossip;
mod node;
mod orders;
mod quorum;
mod status;
mod wallet;
