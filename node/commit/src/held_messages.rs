//! Messages to peers that wait for a commit.
//!
//! LDK itself holds back only messages that follow from a monitor update. This module also holds back messages that
//! open or close a channel or announce its policy, until a commit that was encoded after them is durable. Later
//! messages of the same channel wait behind them, so order is kept.
//!
//! There is one exception, which works around LDK: it answers a `shutdown` immediately, even if HTLCs that it has added
//! still wait for their monitor update, and after a reconnection it repeats its `shutdown` before them. So a `shutdown`
//! also waits until the peer has acknowledged every HTLC that we added, as BOLT 2 requires, and HTLC updates overtake
//! it.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
};

use bitcoin::secp256k1::PublicKey;
use lightning::ln::{msgs::MessageSendEvent, types::ChannelId};

use super::{
    messages::{address, is_routine, is_shutdown, waits_for_commit},
    queue::CommitQueue,
};

/// A peer and a channel with it.
pub type Address = (PublicKey, ChannelId);

/// If more messages wait, peers are resuming many channels, and each commit would stop LDK from doing that. So
/// routine messages then leave with the next commit that comes anyway, within a second.
const BURST: usize = 32;

/// Lock this before taking messages from the channel manager, so that two threads cannot swap their order.
pub struct HeldMessages {
    queue: Arc<CommitQueue>,
    /// By peer and channel. Broadcast gossip has neither.
    waiting: BTreeMap<Option<Address>, VecDeque<Held>>,
    /// Whether a message was numbered, and no commit was requested for it yet.
    needs_commit: bool,
    /// Whether a message has come since the last look that must not wait for the end of a [`BURST`].
    is_urgent: bool,
}

struct Held {
    event: MessageSendEvent,
    /// Set if the message waits for a commit of its own, and not only behind others.
    number: Option<u64>,
    /// Whether it is a `shutdown` that was numbered before the peer had acknowledged every HTLC that we added.
    is_early: bool,
}

impl HeldMessages {
    pub fn new(queue: Arc<CommitQueue>) -> Self {
        Self { queue, waiting: BTreeMap::new(), needs_commit: false, is_urgent: false }
    }

    /// Takes in a message that has just left the channel manager, and returns it if it may be sent immediately.
    /// `is_adding` says whether the peer has yet to acknowledge an HTLC that we added to a channel.
    pub fn take_in(
        &mut self,
        event: MessageSendEvent,
        is_adding: impl Fn(&Address) -> bool,
    ) -> Option<MessageSendEvent> {
        let address = address(&event);
        // Numbered only after it left the manager, so every commit taken from now on contains the state behind it.
        let number = waits_for_commit(&event).then(|| self.queue.pending().hold_message());
        self.needs_commit |= number.is_some();
        let before = self.waiting.get(&address).map_or(0, |waiting| place(&event, waiting));
        if number.is_none() && before == 0 {
            return Some(event);
        }
        self.is_urgent |= !is_routine(&event);
        let is_early = is_shutdown(&event) && address.as_ref().is_some_and(is_adding);
        self.waiting.entry(address).or_default().insert(before, Held { event, number, is_early });
        None
    }

    /// Releases the messages whose commit is durable.
    pub fn release(&mut self, is_adding: impl Fn(&Address) -> bool) -> Vec<MessageSendEvent> {
        let released = self.queue.released_messages();
        let mut out = Vec::new();
        self.waiting.retain(|address, waiting| {
            while let Some(first) = waiting.front_mut().filter(|first| first.number.is_none_or(|n| n <= released)) {
                if first.is_early {
                    if !address.as_ref().is_some_and(&is_adding) {
                        // The acknowledgement must be durable as well. Without it, a restart could not close the channel
                        // again at once, and the peer would force-close if it got another HTLC.
                        first.is_early = false;
                        first.number = Some(self.queue.pending().hold_message());
                        (self.needs_commit, self.is_urgent) = (true, true);
                    }
                    break;
                }
                out.extend(waiting.pop_front().map(|first| first.event));
            }
            !waiting.is_empty()
        });
        out
    }

    /// Whether a commit must be requested for messages that were numbered since the last call.
    pub fn take_needs_commit(&mut self) -> bool {
        let is_burst = self.waiting.values().flatten().nth(BURST).is_some();
        (mem::take(&mut self.is_urgent) || !is_burst) && mem::take(&mut self.needs_commit)
    }

    /// Drops everything for a peer that has disconnected.
    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.waiting.retain(|address, _| is_not_for(peer, address));
    }
}

/// Drops the messages for a peer from `events`, which were not taken in yet.
pub fn drop_messages_for(peer: &PublicKey, events: &mut Vec<MessageSendEvent>) {
    events.retain(|event| is_not_for(peer, &address(event)));
}

fn is_not_for(peer: &PublicKey, address: &Option<Address>) -> bool {
    address.is_none_or(|(other, _)| other != *peer)
}

/// How many of the messages that wait for the same channel go out before this one.
fn place(event: &MessageSendEvent, waiting: &VecDeque<Held>) -> usize {
    use MessageSendEvent::{SendRevokeAndACK, UpdateHTLCs};
    match event {
        UpdateHTLCs { .. } | SendRevokeAndACK { .. } => {
            waiting.iter().position(|other| is_shutdown(&other.event)).unwrap_or(waiting.len())
        }
        _ => waiting.len(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::{bolt8::Keypair, testing::channel_update};

    use super::*;

    #[test]
    fn p2_a_burst_of_policies_waits_for_a_commit_without_asking_for_one() {
        let (mut held, node_id) = (HeldMessages::new(Arc::default()), Keypair::random().public);
        let mut asks = |event| {
            assert!(held.take_in(event, |_| false).is_none() && held.release(|_| false).is_empty());
            held.take_needs_commit()
        };
        for count in 1..2 * BURST {
            assert_eq!(asks(MessageSendEvent::SendChannelUpdate { node_id, msg: channel_update(7) }), count <= BURST);
        }
        let msg = lightning::ln::msgs::PeerStorage { data: vec![] };
        assert!(asks(MessageSendEvent::SendPeerStorage { node_id, msg }), "it waits behind them");
    }
}
