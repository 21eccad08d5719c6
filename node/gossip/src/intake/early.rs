//! Policies that have overtaken the announcement of their channel. A peer that runs LDK can pass them on in this order,
//! and does not repeat them. Without both policies, no route uses the channel.

use std::collections::VecDeque;

use holdfast_wire::gossip::Gossip;

/// Nobody has checked their signatures yet, so only the newest ones stay. The announcement follows within a moment.
const KEPT: usize = 64;

#[derive(Default)]
pub struct EarlyPolicies(VecDeque<Gossip>);

impl EarlyPolicies {
    pub fn keep(&mut self, policy: Gossip) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back(policy);
    }

    /// Removes those of a channel.
    pub fn take(&mut self, channel: u64) -> VecDeque<Gossip> {
        let (taken, others) = self.0.drain(..).partition(|policy| policy.subject().channel() == Some(channel));
        self.0 = others;
        taken
    }
}
