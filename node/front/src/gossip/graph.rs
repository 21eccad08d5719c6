//! Connects the store with the leader and with the peers.

use std::{
    sync::OnceLock,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bitcoin::constants::ChainHash;
use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_proto::front::v1;
use holdfast_wire::{
    gossip::{Gossip, Spends, Subject, is_signed_by},
    link::Call,
    message::encode,
};
use lightning::{
    ln::msgs::{ChannelUpdate, GossipTimestampFilter},
    routing::gossip::NodeId,
};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore, SetOnce, watch},
    task::yield_now,
    time::sleep,
};

use super::{
    download::Download,
    feed::{Feed, Step},
    offers::Offers,
    store::GossipStore,
};
use crate::metrics::Metrics;

const HOUR: u32 = 3600;
/// BOLT 7 forgets a channel after this long without a new policy.
const TWO_WEEKS: u32 = 14 * 24 * HOUR;
/// How many peers we ask for their whole graph. The others send only the last hour.
const WHOLE_GRAPHS: Rate = Rate { at_once: 5, within: Duration::from_secs(6 * 3600) };
/// Honest messages are much smaller.
const MAX_MESSAGE: usize = 4096;

pub struct Graph {
    node: OnceLock<(NodeId, ChainHash)>,
    store: RwLock<GossipStore>,
    stored: Notify,
    /// The end of the store's log when it first had a leader's whole graph.
    loaded: SetOnce<u64>,
    /// The end of the store's log when peers were last woken up.
    pub(super) published: watch::Sender<u64>,
    /// Limits how many peers get gossip at a time, so that a payment's task never queues behind hundreds of them.
    pub(super) turns: Semaphore,
    offers: Mutex<Offers>,
    offered: Notify,
    whole_graphs: Mutex<Bucket>,
    metrics: Metrics,
}

impl Graph {
    pub fn new(metrics: Metrics) -> Self {
        let (node, store, stored, loaded, published, offers, offered) = Default::default();
        let (turns, whole_graphs) = (Semaphore::new(1), Mutex::new(Bucket::full(WHOLE_GRAPHS, Instant::now())));
        Self { node, store, stored, loaded, published, turns, offers, offered, whole_graphs, metrics }
    }

    /// The first leader decides which node this front serves. Returns whether `leader` runs that node.
    pub fn belongs_to(&self, leader: &v1::Leading) -> bool {
        let node = NodeId::from_slice(&leader.node_id).ok().zip(ChainHash::try_from(&leader.chain_hash[..]).ok());
        node.is_some_and(|node| *self.node.get_or_init(|| node) == node)
    }

    pub fn is_complete(&self) -> bool {
        self.loaded.initialized()
    }

    /// Waits until a leader has sent its whole graph. Returns the position of the first later message.
    pub async fn complete(&self) -> u64 {
        *self.loaded.wait().await
    }

    /// The messages that ask a peer for gossip.
    pub fn request(&self, download: &Download) -> Option<Vec<Vec<u8>>> {
        let chain_hash = self.node.get()?.1;
        let is_whole = self.whole_graphs.lock().take(WHOLE_GRAPHS, Instant::now());
        // Without a policy, nothing shows whether our clock is ahead, and the filter lasts as long as the connection.
        let has_policies = self.store().has_policies();
        let first_timestamp = match is_whole {
            true if has_policies => self.ago(TWO_WEEKS),
            true => 0,
            false => self.ago(HOUR),
        };
        let filter = encode(&GossipTimestampFilter { chain_hash, first_timestamp, timestamp_range: u32::MAX });
        Some([filter].into_iter().chain(is_whole.then(|| download.begin(chain_hash))).collect())
    }

    /// Whether this may be the `peer`'s policy for a channel with us. The graph does not know our private channels.
    pub fn may_be_ours(&self, policy: &ChannelUpdate, peer: &NodeId) -> bool {
        let channel = Subject::Channel(policy.contents.short_channel_id);
        let is_foreign = self.store().get(channel).is_some_and(|entry| !entry.is_ours);
        !is_foreign && is_signed_by(policy, peer)
    }

    pub fn has_channel(&self, short_id: u64) -> bool {
        self.store().get(Subject::Channel(short_id)).is_some()
    }

    /// Queues a peer's gossip for the leader, if it is new, authentic and within the limits.
    pub fn offer(&self, gossip: &Gossip, from_stranger: bool) {
        let (subject, now) = (gossip.subject(), Instant::now());
        let (nodes, is_known) = match self.store() {
            store if store.is_new(gossip) => (store.nodes(subject), store.get(subject).is_some()),
            _ => return,
        };
        let bytes = gossip.encode();
        if self.offers().contains(&bytes) {
            return;
        }
        // The announcement of its channel may still wait for the leader, which then checks the signature.
        let is_early = matches!(gossip, Gossip::Policy(_)) && nodes.is_none();
        let change = gossip.timestamp().filter(|_| is_known);
        let push = |offers: &mut Offers, bytes| {
            if change.is_some() { offers.known.push(bytes) } else { offers.new.push(bytes) }
        };
        if bytes.len() <= MAX_MESSAGE
            && (!from_stranger || self.offers().allows_stranger(now))
            && (is_early || gossip.is_authentic(nodes))
            && change.is_none_or(|timestamp| self.offers().allows_change(subject, timestamp, now))
            && push(&mut self.offers(), bytes.into())
        {
            self.offered.notify_one();
        } else {
            self.metrics.gossip_dropped.inc();
        }
    }

    /// Exchanges gossip with a leader, until the call ends.
    pub async fn exchange(&self, call: Call<v1::Messages, v1::GossipResponse>) {
        let Call { sender, mut receiver } = call;
        self.store_mut().unconfirm();
        let receive = async {
            let mut is_news = false;
            while let Some(response) = receiver.recv().await {
                self.accept(&response, is_news);
                is_news |= response.complete;
                yield_now().await;
            }
        };
        let send = async {
            while let Ok(room) = sender.reserve().await {
                let messages = self.offers().take();
                if messages.is_empty() {
                    self.offered.notified().await;
                } else {
                    self.metrics.gossip_offered.inc_by(messages.len() as u64);
                    room.send(v1::Messages { messages });
                }
            }
        };
        tokio::select! {
            () = receive => {}
            () = send => {}
        }
    }

    /// Wakes up peers for new gossip, and forgets old gossip. Runs until dropped.
    pub async fn keep(&self) {
        // One worker stays free for payments, unless it is the only one.
        self.turns.add_permits(Handle::current().metrics().num_workers().saturating_sub(2));
        let mut pruned = Instant::now();
        loop {
            self.stored.notified().await;
            if pruned.elapsed().as_secs() > HOUR.into() {
                pruned = Instant::now();
                let oldest = self.ago(TWO_WEEKS);
                self.store_mut().prune(oldest);
                self.offers().prune(pruned);
            }
            let end = self.store().end();
            self.published.send_replace(end);
            // Each wakeup costs a packet for every peer, so more peers get larger batches.
            sleep(Duration::from_millis(100 + 2 * self.published.receiver_count() as u64)).await;
        }
    }

    pub(super) fn step(&self, feed: &mut Feed) -> Step {
        let step = self.node.get().map(|(_, chain)| feed.step(&self.store(), *chain)).unwrap_or_default();
        self.metrics.gossip_sent_bytes.inc_by(step.messages.iter().map(|message| message.len() as u64).sum());
        step
    }

    fn accept(&self, response: &v1::GossipResponse, is_news: bool) {
        let (Some((us, _)), mut store) = (self.node.get(), self.store_mut()) else { return };
        for bytes in &response.messages {
            if let Some(gossip) = Gossip::decode(bytes) {
                // The message arrived while the leader was sending its graph. Peers may have missed it, because it did
                // not count as news.
                if is_news && !store.is_new(&gossip) {
                    store.repeat_if_ours(gossip.subject());
                }
                store.insert(&gossip, bytes, us);
            }
        }
        if let Some(spends) = &response.spends {
            store.close(&Spends::from(spends));
        }
        if response.complete {
            // A new leader's graph comes from the database, and may be up to an hour old.
            let mut offers = self.offers();
            store.unconfirmed().all(|message| offers.new.push(message.clone()));
            self.offered.notify_one();
            // Only the first time counts.
            let _ = self.loaded.set(store.end());
        }
        self.metrics.graph_messages.set(store.len() as i64);
        self.stored.notify_one();
    }

    /// The timestamp of that many seconds ago.
    fn ago(&self, seconds: u32) -> u32 {
        let clock = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        self.store().now(clock.try_into().unwrap_or(u32::MAX)).saturating_sub(seconds)
    }

    fn store(&self) -> RwLockReadGuard<'_, GossipStore> {
        self.store.read()
    }

    fn store_mut(&self) -> RwLockWriteGuard<'_, GossipStore> {
        self.store.write()
    }

    fn offers(&self) -> MutexGuard<'_, Offers> {
        self.offers.lock()
    }
}
