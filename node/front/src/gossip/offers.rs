//! Gossip that waits for the leader, and the limits on it. No IO, no clock.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_wire::gossip::Subject;

/// Room for the whole graph of the main network: peers send it much faster than the leader can check it with bitcoind.
const MAX_BYTES: usize = 64 << 20;
const BATCH: usize = 8 << 10;
/// How often a policy or a node may change.
const OF_SUBJECT: Rate = Rate { at_once: 10, within: Duration::from_secs(600) };
/// The limit for all strangers together. We do not ask them for gossip, so honest ones send only their own.
const OF_STRANGERS: Rate = Rate { at_once: 100, within: Duration::from_secs(20) };

#[derive(Default)]
pub struct Offers {
    /// Updates to known channels and nodes. They do not wait behind new channels, which need bitcoind and are cheap to
    /// invent.
    pub known: Queue,
    pub new: Queue,
    /// The newest timestamp that was offered, and how many more changes may follow.
    changes: HashMap<Subject, (u32, Bucket)>,
    strangers: Option<Bucket>,
}

impl Offers {
    pub fn contains(&self, message: &[u8]) -> bool {
        self.known.waiting.contains(message) || self.new.waiting.contains(message)
    }

    pub fn allows_stranger(&mut self, now: Instant) -> bool {
        self.strangers.get_or_insert_with(|| Bucket::full(OF_STRANGERS, now)).take(OF_STRANGERS, now)
    }

    /// Counts an authentic change of a known subject. Others cannot use up its limit by repeating old messages.
    pub fn allows_change(&mut self, subject: Subject, timestamp: u32, now: Instant) -> bool {
        let (newest, bucket) = self.changes.entry(subject).or_insert_with(|| (0, Bucket::full(OF_SUBJECT, now)));
        let is_allowed = timestamp <= *newest || bucket.take(OF_SUBJECT, now);
        if is_allowed {
            *newest = timestamp.max(*newest);
        }
        is_allowed && timestamp == *newest
    }

    /// Takes the next messages.
    pub fn take(&mut self) -> Vec<Vec<u8>> {
        [self.known.take(), self.new.take()].concat()
    }

    pub fn prune(&mut self, now: Instant) {
        self.changes.retain(|_, (_, bucket)| !bucket.is_full(OF_SUBJECT, now));
    }
}

#[derive(Default)]
pub struct Queue {
    order: VecDeque<Arc<[u8]>>,
    waiting: HashSet<Arc<[u8]>>,
    bytes: usize,
}

impl Queue {
    /// Returns false if there is no room.
    pub fn push(&mut self, message: Arc<[u8]>) -> bool {
        let has_room = self.bytes < MAX_BYTES;
        if has_room && self.waiting.insert(message.clone()) {
            self.bytes += message.len();
            self.order.push_back(message);
        }
        has_room
    }

    fn take(&mut self) -> Vec<Vec<u8>> {
        let (mut batch, rest) = (Vec::new(), self.bytes.saturating_sub(BATCH));
        while self.bytes > rest
            && let Some(message) = self.order.pop_front()
        {
            self.waiting.remove(&message);
            self.bytes -= message.len();
            batch.push(message.to_vec());
        }
        batch
    }
}
