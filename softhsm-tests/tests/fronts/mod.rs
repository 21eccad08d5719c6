//! Separate fronts: losing one closes no channel, and a captured one is cut off at once.

mod balancer;
mod captured;
mod gossip;
mod hostile;
mod losses;
mod tor;

use holdfast_local::{Builder, Deployment};

/// Two replicas, two fronts, alice and bob.
fn two_fronts() -> Builder {
    Deployment::builder().fronts(2).counterparties(&["alice", "bob"]).durable(false)
}
