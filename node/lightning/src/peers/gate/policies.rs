//! Signs the policies that LDK sends to single peers, so that payments do not wait for them.
//!
//! LDK repeats a channel's policy whenever its peer resumes it. After a takeover that is a thousand signatures with the
//! node key, which a token makes one by one. So only a few leave at once, and the others follow in the background.
//!
//! A private channel's policy also leaves under the peer's alias. LDK names the real short id, but Eclair knows such a
//! channel only by aliases, drops that policy, and can then put no route hint into its invoices. BOLT 7 allows either name.

use std::{
    collections::{HashMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, policy_signatures};
use holdfast_signer_client::RemoteKeys;
use lightning::ln::msgs::{ChannelUpdate, MessageSendEvent};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    task::block_in_place,
    time::{Instant, sleep},
};

use crate::{ldk::ChannelManager, peers::restriction::Restriction};

/// This many policies may leave at once in each [`PERIOD`].
const FEW: usize = 8;
const PERIOD: Duration = Duration::from_secs(2);

pub struct Policies {
    manager: Arc<ChannelManager>,
    keys: Arc<RemoteKeys>,
    kv: Arc<BufferedKv>,
    queue: Mutex<Queue>,
    due: Notify,
}

impl Policies {
    pub fn new(manager: Arc<ChannelManager>, keys: Arc<RemoteKeys>, kv: Arc<BufferedKv>) -> Self {
        Self { manager, keys, kv, queue: Mutex::default(), due: Notify::new() }
    }

    /// Takes the policies that must wait out of messages that are about to leave, and asks the signer for all others. Adds
    /// those that have waited.
    pub(super) fn sort(&self, events: &mut Vec<MessageSendEvent>) {
        drop_outdated(events);
        for policy in events.iter_mut().filter_map(policy_signatures::unsigned) {
            Restriction::of(&self.kv, policy.contents.short_channel_id).apply(&mut policy.contents);
        }
        let mut queue = self.queue();
        let signed = mem::take(&mut queue.signed);
        queue.take_in(events, Instant::now());
        if !queue.waiting.is_empty() {
            self.due.notify_one();
        }
        drop(queue);
        self.prepare(events);
        events.splice(..0, signed);
    }

    pub(super) fn disconnected(&self, peer: &PublicKey) {
        self.queue().waiting.retain(|(to, _)| to != peer);
    }

    /// Signs the policies that wait, with at most half of the signer's time. They leave with the next flush, which
    /// visits every channel, and comes within a second anyway. Runs until dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.due.notified().await;
            sleep(PERIOD).await;
            while let Some((node_id, msg)) = self.next() {
                let mut events = vec![MessageSendEvent::SendChannelUpdate { node_id, msg: msg.clone() }];
                let began = Instant::now();
                block_in_place(|| {
                    self.prepare(&mut events);
                    let sign = |policy: &_| self.keys.channel_update_signature(policy);
                    events.iter_mut().for_each(|event| policy_signatures::complete(event, sign));
                });
                self.queue().done(&(node_id, msg), events);
                sleep(began.elapsed().min(PERIOD)).await;
            }
        }
    }

    /// Adds the copies under aliases, and begins to fetch all signatures.
    fn prepare(&self, events: &mut Vec<MessageSendEvent>) {
        repeat(events, |peer, id| {
            let channels = self.manager.list_channels_with_counterparty(peer);
            channels.iter().find(|one| !one.is_announced && one.short_channel_id == Some(id))?.inbound_scid_alias
        });
        for policy in events.iter_mut().filter_map(policy_signatures::unsigned) {
            self.keys.prefetch_channel_update(&policy.contents);
        }
    }

    fn next(&self) -> Option<Policy> {
        self.queue().waiting.front().cloned()
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

type Policy = (PublicKey, ChannelUpdate);

/// A channel's policies never overtake each other, because LDK peers keep the last one that they get.
#[derive(Default)]
struct Queue {
    /// The first one stays while it is being signed.
    waiting: VecDeque<Policy>,
    signed: Vec<MessageSendEvent>,
    /// When the last few left at once.
    sent: VecDeque<Instant>,
}

impl Queue {
    fn take_in(&mut self, events: &mut Vec<MessageSendEvent>, now: Instant) {
        self.sent.retain(|at| now - *at < PERIOD);
        events.retain(|event| {
            let MessageSendEvent::SendChannelUpdate { node_id, msg } = event else { return true };
            let id = msg.contents.short_channel_id;
            self.waiting.retain(|(to, older)| older.contents.short_channel_id != id || to != node_id);
            let may_leave = self.sent.len() < FEW;
            match may_leave {
                true => self.sent.push_back(now),
                false => self.waiting.push_back((*node_id, msg.clone())),
            }
            may_leave
        });
    }

    /// Drops the signed messages if their policy was replaced meanwhile, or its peer has gone.
    fn done(&mut self, policy: &Policy, signed: Vec<MessageSendEvent>) {
        if self.waiting.front() == Some(policy) {
            self.waiting.pop_front();
            self.signed.extend(signed);
        }
    }
}

/// Other nodes relay only a few policies of a channel, so only the newest is broadcast.
fn drop_outdated(events: &mut Vec<MessageSendEvent>) {
    let stamp = |event: &MessageSendEvent| match event {
        MessageSendEvent::BroadcastChannelUpdate { msg } => {
            Some((msg.contents.short_channel_id, msg.contents.timestamp))
        }
        _ => None,
    };
    let last: HashMap<u64, u32> = events.iter().filter_map(stamp).collect();
    events.retain(|event| stamp(event).is_none_or(|(id, time)| last.get(&id) <= Some(&time)));
}

fn repeat(events: &mut Vec<MessageSendEvent>, alias_of: impl Fn(&PublicKey, u64) -> Option<u64>) {
    let copy = |event: &MessageSendEvent| {
        let MessageSendEvent::SendChannelUpdate { node_id, msg } = event else { return None };
        let mut msg = msg.clone();
        msg.contents.short_channel_id = alias_of(node_id, msg.contents.short_channel_id)?;
        Some(MessageSendEvent::SendChannelUpdate { node_id: *node_id, msg })
    };
    let copies: Vec<_> = events.iter().filter_map(copy).collect();
    events.extend(copies);
}

#[cfg(test)]
mod tests {
    use holdfast_wire::{bolt8::Keypair, testing::channel_update};

    use super::*;

    fn policies(node_id: PublicKey, ids: impl IntoIterator<Item = u64>) -> Vec<MessageSendEvent> {
        ids.into_iter().map(|id| MessageSendEvent::SendChannelUpdate { node_id, msg: channel_update(id) }).collect()
    }

    fn ids(events: &[MessageSendEvent]) -> Vec<u64> {
        let id = |event: &MessageSendEvent| match event {
            MessageSendEvent::SendChannelUpdate { msg, .. } => msg.contents.short_channel_id,
            _ => 0,
        };
        events.iter().map(id).collect()
    }

    #[test]
    fn only_a_policy_with_an_alias_goes_out_under_both_names() {
        let mut events = policies(Keypair::random().public, [7, 8]);
        repeat(&mut events, |_, id| (id == 7).then_some(70));
        assert_eq!(ids(&events), [7, 8, 70]);
    }

    #[test]
    fn few_policies_leave_at_once_and_an_old_one_never_follows_a_newer_one() {
        let (peer, mut queue, now) = (Keypair::random().public, Queue::default(), Instant::now());
        let mut events = policies(peer, 1..=10);
        queue.take_in(&mut events, now);
        assert_eq!(ids(&events), Vec::from_iter(1..=8));

        let old = queue.waiting[0].clone();
        let mut events = policies(peer, [9]);
        queue.take_in(&mut events, now + PERIOD);
        queue.done(&old, policies(peer, [9]));
        assert_eq!((ids(&events), ids(&queue.signed)), (vec![9], vec![]));

        let next = queue.waiting[0].clone();
        queue.done(&next, policies(peer, [next.1.contents.short_channel_id]));
        assert_eq!((ids(&queue.signed), queue.waiting.len()), (vec![10], 0));
    }
}
