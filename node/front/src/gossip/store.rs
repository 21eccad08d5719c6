//! Signed gossip messages, as bytes, in order of arrival. No IO, no clock.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
    sync::Arc,
};

use bitcoin::WScriptHash;
use holdfast_wire::gossip::{Gossip, Spends, Subject, funding_script};
use lightning::routing::gossip::NodeId;

#[derive(Default)]
pub struct GossipStore {
    /// By position. A peer that reads it from any position to the end misses nothing newer.
    log: BTreeMap<u64, Entry>,
    positions: HashMap<Subject, u64>,
    /// The nodes of each channel, and its funding script.
    channels: BTreeMap<u64, ([NodeId; 2], WScriptHash)>,
    end: u64,
    newest_policy: Option<u32>,
}

pub struct Entry {
    pub bytes: Arc<[u8]>,
    /// For a channel, the timestamp of its newest policy. A channel without a policy is not passed on (BOLT 7).
    pub timestamp: Option<u32>,
    /// Whether it is about our node or one of its channels.
    pub is_ours: bool,
    /// Whether the current leader has sent it.
    confirmed: bool,
}

impl GossipStore {
    /// Adds a message that the leader has accepted, unless the store has a newer one.
    pub fn insert(&mut self, gossip: &Gossip, bytes: &[u8], us: &NodeId) {
        let subject = gossip.subject();
        if !self.is_new(gossip) {
            if let Some(entry) = self.get_mut(subject) {
                entry.confirmed |= gossip.timestamp().is_none_or(|timestamp| entry.timestamp == Some(timestamp));
            }
            return;
        }
        match (gossip, subject) {
            (Gossip::Channel(announcement), Subject::Channel(channel)) => {
                // After a reorganisation, another channel can have the same id.
                self.remove_channel(channel);
                let nodes = [announcement.contents.node_id_1, announcement.contents.node_id_2];
                self.channels.insert(channel, (nodes, funding_script(announcement)));
            }
            (_, Subject::Policy(channel, _)) => {
                self.newest_policy = self.newest_policy.max(gossip.timestamp());
                let Some(announcement) = self.get_mut(Subject::Channel(channel)) else { return };
                let was_skipped = announcement.timestamp.is_none();
                announcement.timestamp = announcement.timestamp.max(gossip.timestamp());
                if was_skipped {
                    self.move_to_end(Subject::Channel(channel));
                }
            }
            _ => {}
        }
        let is_ours = subject == Subject::Node(*us) || self.nodes(subject).is_some_and(|nodes| nodes.contains(us));
        self.remove(subject);
        self.append(subject, Entry { bytes: bytes.into(), timestamp: gossip.timestamp(), is_ours, confirmed: true });
        // A peer that has missed the channel's announcement would drop every policy. LDK renews ours every six blocks.
        if matches!(subject, Subject::Policy(..)) {
            self.repeat_if_ours(subject);
        }
    }

    /// Moves our node's announcement, or all messages of one of our channels, to the end of the log. The channel's nodes
    /// follow, because peers ignore a node until they know one of its channels.
    pub fn repeat_if_ours(&mut self, subject: Subject) {
        if self.get(subject).is_some_and(|entry| entry.is_ours) {
            let all = subject.channel().map_or(vec![subject], |channel| Subject::of_channel(channel).into());
            let nodes = self.nodes(subject).into_iter().flatten().map(Subject::Node);
            all.into_iter().chain(nodes).for_each(|subject| self.move_to_end(subject));
        }
    }

    /// Forgets the channels that a block has closed.
    pub fn close(&mut self, spends: &Spends) {
        let closed = self.channels.iter().filter(|(id, (_, script))| spends.closes(**id, script)).map(|(id, _)| *id);
        closed.collect::<Vec<_>>().into_iter().for_each(|channel| self.remove_channel(channel));
    }

    pub fn is_new(&self, gossip: &Gossip) -> bool {
        match gossip {
            Gossip::Channel(new) => {
                self.nodes(gossip.subject()) != Some([new.contents.node_id_1, new.contents.node_id_2])
            }
            _ => self.get(gossip.subject()).is_none_or(|entry| entry.timestamp < gossip.timestamp()),
        }
    }

    pub fn get(&self, subject: Subject) -> Option<&Entry> {
        self.log.get(self.positions.get(&subject)?)
    }

    /// The two nodes of the subject's channel.
    pub fn nodes(&self, subject: Subject) -> Option<[NodeId; 2]> {
        self.channels.get(&subject.channel()?).map(|(nodes, _)| *nodes)
    }

    /// The channels with an id in this range that have a policy, in ascending order.
    pub fn channels(&self, ids: Range<u64>) -> impl Iterator<Item = u64> {
        let has_policy = |id: &u64| self.get(Subject::Channel(*id)).is_some_and(|entry| entry.timestamp.is_some());
        self.channels.range(ids).map(|(id, _)| *id).filter(has_policy)
    }

    pub fn since(&self, position: u64) -> impl Iterator<Item = (&u64, &Entry)> {
        self.log.range(position..)
    }

    /// The position of the next message.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn len(&self) -> usize {
        self.log.len()
    }

    pub fn has_policies(&self) -> bool {
        self.newest_policy.is_some()
    }

    /// The time from which the age of gossip counts. It is never later than the newest policy, because a clock that is ahead
    /// would make us forget all channels, and ask peers only for gossip from the future.
    pub fn now(&self, clock: u32) -> u32 {
        self.newest_policy.map_or(clock, |newest| newest.min(clock))
    }

    /// Call this before a leader sends its graph.
    pub fn unconfirm(&mut self) {
        self.log.values_mut().for_each(|entry| entry.confirmed = false);
    }

    /// The messages that the leader has not sent since.
    pub fn unconfirmed(&self) -> impl Iterator<Item = &Arc<[u8]>> {
        self.log.values().filter(|entry| !entry.confirmed).map(|entry| &entry.bytes)
    }

    /// Forgets channels that the leader lacks or whose newest policy is older than `oldest`, and nodes without a channel.
    pub fn prune(&mut self, oldest: u32) {
        let is_stale = |entry: &Entry| !entry.confirmed || entry.timestamp.is_some_and(|newest| newest < oldest);
        let stale = self.channels.keys().copied().filter(|id| self.get(Subject::Channel(*id)).is_some_and(is_stale));
        stale.collect::<Vec<_>>().into_iter().for_each(|channel| self.remove_channel(channel));
        let connected: HashSet<_> = self.channels.values().flat_map(|(nodes, _)| nodes).collect();
        let is_alone = |subject: &Subject| matches!(subject, Subject::Node(node) if !connected.contains(node));
        for (_, position) in self.positions.extract_if(|subject, _| is_alone(subject)) {
            self.log.remove(&position);
        }
    }

    fn get_mut(&mut self, subject: Subject) -> Option<&mut Entry> {
        self.log.get_mut(self.positions.get(&subject)?)
    }

    fn move_to_end(&mut self, subject: Subject) {
        if let Some(entry) = self.remove(subject) {
            self.append(subject, entry);
        }
    }

    fn append(&mut self, subject: Subject, entry: Entry) {
        self.positions.insert(subject, self.end);
        self.log.insert(self.end, entry);
        self.end += 1;
    }

    fn remove(&mut self, subject: Subject) -> Option<Entry> {
        self.log.remove(&self.positions.remove(&subject)?)
    }

    fn remove_channel(&mut self, channel: u64) {
        self.channels.remove(&channel);
        for subject in Subject::of_channel(channel) {
            self.remove(subject);
        }
    }
}
