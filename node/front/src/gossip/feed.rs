//! The gossip still to be sent to one peer: replies to its queries, and messages that pass its filter. No IO, no clock.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    sync::Arc,
    vec,
};

use bitcoin::constants::ChainHash;
use holdfast_wire::{
    gossip::Subject,
    message::{decode, encode, kind},
};
use lightning::{
    ln::{
        msgs::{self, GossipTimestampFilter, QueryChannelRange, QueryShortChannelIds},
        types::ChannelId,
    },
    routing::gossip::NodeId,
};

use super::store::GossipStore;

/// How much one step may cost.
const STEP: usize = 16 << 10;
/// The cost of examining a message without sending it.
const LOOK: usize = 16;
/// The channel ids in one `reply_channel_range`.
const IDS: usize = 4000;

#[derive(Default)]
pub struct Feed {
    /// The next position in the store's log.
    position: u64,
    /// From this position on, gossip about our own node passes whatever the filter says.
    connected_at: u64,
    /// The timestamps that the peer wants.
    filter: Range<u64>,
    queries: VecDeque<Vec<u8>>,
    answering: Option<Answer>,
}

/// The rest of an answer.
enum Answer {
    /// `next` is the lowest channel id that the peer has not received yet.
    Range {
        chain: ChainHash,
        blocks: Range<u64>,
        next: u64,
    },
    Channels {
        chain: ChainHash,
        ids: vec::IntoIter<u64>,
        sent_nodes: HashSet<NodeId>,
    },
}

#[derive(Default)]
pub struct Step {
    pub messages: Vec<Arc<[u8]>>,
    /// Bytes sent, plus other work counted as bytes.
    pub cost: usize,
}

impl Feed {
    /// Only later messages are news to the peer.
    pub fn begin_at(&mut self, position: u64) {
        (self.position, self.connected_at) = (position, position);
    }

    pub fn takes_queries(&self) -> bool {
        self.queries.is_empty()
    }

    /// Accepts the peer's raw queries and filters.
    pub fn ask(&mut self, queries: Vec<Vec<u8>>) {
        self.queries.extend(queries);
    }

    /// Whether there is work to do, given that the store's log ends at `end`.
    pub fn is_behind(&self, end: u64) -> bool {
        self.position < end || self.answering.is_some() || !self.queries.is_empty()
    }

    /// Does a bounded amount of work.
    pub fn step(&mut self, store: &GossipStore, chain: ChainHash) -> Step {
        let mut step = Step::default();
        if self.answering.is_none()
            && let Some(query) = self.queries.pop_front()
            && self.begin(&query, chain).is_none()
        {
            let data = "cannot read your gossip query; zlib is not supported".to_owned();
            step.push(encode(&msgs::WarningMessage { channel_id: ChannelId::new_zero(), data }));
        }
        match self.answering.take() {
            Some(answer) => self.answering = answer.step(store, chain, &mut step),
            None => self.follow_log(store, &mut step),
        }
        step
    }

    fn begin(&mut self, query: &[u8], ours: ChainHash) -> Option<()> {
        let range = |first: u32, count: u32| u64::from(first)..u64::from(first) + u64::from(count);
        match kind::of(query)? {
            kind::QUERY_CHANNEL_RANGE => {
                let QueryChannelRange { chain_hash: chain, first_blocknum, number_of_blocks } = decode(query)?;
                let blocks = range(first_blocknum, number_of_blocks);
                self.answering = Some(Answer::Range { chain, next: first_id(blocks.start), blocks });
            }
            kind::QUERY_SHORT_CHANNEL_IDS => {
                let QueryShortChannelIds { chain_hash: chain, short_channel_ids: ids } = decode(query)?;
                self.answering = Some(Answer::Channels { chain, ids: ids.into_iter(), sent_nodes: HashSet::new() });
            }
            _ => {
                let GossipTimestampFilter { chain_hash, first_timestamp, timestamp_range } = decode(query)?;
                if chain_hash == ours {
                    self.filter = range(first_timestamp, timestamp_range);
                    self.position = if self.filter.is_empty() { self.position.max(self.connected_at) } else { 0 };
                }
            }
        }
        Some(())
    }

    fn follow_log(&mut self, store: &GossipStore, step: &mut Step) {
        for (position, entry) in store.since(self.position) {
            if step.cost >= STEP {
                self.position = *position;
                return;
            }
            let is_our_news = entry.is_ours && *position >= self.connected_at;
            match entry.timestamp {
                Some(timestamp) if is_our_news || self.filter.contains(&timestamp.into()) => {
                    step.push(entry.bytes.clone())
                }
                _ => step.cost += LOOK,
            }
        }
        self.position = store.end();
    }
}

impl Answer {
    /// Returns the rest of the answer.
    fn step(self, store: &GossipStore, ours: ChainHash, step: &mut Step) -> Option<Self> {
        match self {
            Self::Range { chain, blocks, next } => {
                let mut all = store.channels(next..first_id(blocks.end)).take_while(|_| chain == ours);
                let ids: Vec<_> = all.by_ref().take(IDS).collect();
                let next = all.next();
                // Replies cover all blocks without a gap. Two of them share a block only if both have channels from it.
                let end = next.zip(ids.last()).map_or(blocks.end, |(next, last)| block(next).max(block(*last) + 1));
                step.push(encode(&msgs::ReplyChannelRange {
                    chain_hash: chain,
                    // Both fit, because they are within the query's range.
                    first_blocknum: blocks.start as u32,
                    number_of_blocks: (end - blocks.start) as u32,
                    sync_complete: next.is_none(),
                    short_channel_ids: ids,
                }));
                next.map(|next| Self::Range { chain, blocks: block(next)..blocks.end, next })
            }
            Self::Channels { chain, mut ids, mut sent_nodes } => {
                while step.cost < STEP {
                    let Some(id) = ids.next().filter(|_| chain == ours) else {
                        let full_information = chain == ours;
                        step.push(encode(&msgs::ReplyShortChannelIdsEnd { chain_hash: chain, full_information }));
                        return None;
                    };
                    step.cost += LOOK;
                    let of_channel = Subject::of_channel(id);
                    let nodes = store.nodes(Subject::Channel(id)).into_iter().flatten();
                    let nodes = nodes.filter(|node| sent_nodes.insert(*node)).map(Subject::Node);
                    for entry in of_channel.into_iter().chain(nodes).filter_map(|subject| store.get(subject)) {
                        step.push(entry.bytes.clone());
                    }
                }
                Some(Self::Channels { chain, ids, sent_nodes })
            }
        }
    }
}

impl Step {
    fn push(&mut self, message: impl Into<Arc<[u8]>>) {
        let message = message.into();
        self.cost += message.len();
        self.messages.push(message);
    }
}

/// The lowest channel id in a block.
fn first_id(block: u64) -> u64 {
    block.saturating_mul(1 << 40)
}

fn block(channel: u64) -> u64 {
    channel >> 40
}
