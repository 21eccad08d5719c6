//! Our node: the real start of its channels and the real commit loop over the harness's store, one step at a time.

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    sync::{Arc, Mutex},
    time::Instant,
};

use bitcoin::{Network, Transaction, secp256k1::PublicKey};
use futures::executor::block_on;
use holdfast_chain::CachedBlocks;
use holdfast_lightning::{
    channels::unfunded::Unfunded,
    commit::{
        broadcaster::BufferedBroadcaster,
        close_watch::CloseWatch,
        committer::{Committer, LdkMachine, Machine, Taken, Updates, stored_facts, write_facts},
        persister::BufferedPersister,
        queue::CommitQueue,
    },
    payments::{events::PaymentEvents, forwards::Forwards},
    peers::gate::{MessageGate, hooks::GateHooks},
    start::{
        load,
        resume::Resume,
        sync::{MonitorParts, sync},
    },
};
use holdfast_model::Batch;
use lightning::{
    chain::{Listen, chaininterface::BroadcasterInterface},
    ln::{channelmanager::ChannelManagerReadArgs, msgs::ChannelReestablish, types::ChannelId},
    onion_message::messenger::NullMessageRouter,
    util::ser::Writeable,
};

use crate::{
    chain::{Chain, Direct, Source},
    node::{DynBroadcaster, DynHandler, DynPersist, DynWatch, Keys, Manager, Monitors, NoRouter, Node, Parts, node_id},
    payments,
    standby::{MonitorCopy, Recorded, Standby, contents},
    store::Memory,
};

/// The order of the commit loop, or one of the ways to get it wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The correct order.
    Right,
    /// LDK's default: monitors are stored and acknowledged first, and the manager some time later.
    MonitorsFirst,
    /// The manager is encoded before the buffer is taken.
    EncodeFirst,
    /// The signer's facts are read before the manager is encoded.
    FactsFirst,
    /// The signer's answers are fetched before the commit.
    FetchFirst,
    /// Transactions are broadcast immediately, before the commit.
    BroadcastFirst,
    /// Messages are sent immediately, before the commit.
    GateOff,
    /// A restart forgets the signed closing transactions.
    ClosingsForgotten,
    /// The manager is loaded as LDK stored it, so channels that were closing are not open.
    ClosingNotReopened,
    /// Peers connect before LDK has finished the monitor updates of its last life.
    PeersFirst,
}

/// The real commit loop over the real parts.
pub type Commits<K> = Committer<LdkMachine<Arc<Manager<K>>, Arc<Monitors<K>>>>;

/// The peers whose messages are still in flight to us. In the harness, the gate waits for these instead of for a time.
#[derive(Clone, Default)]
pub struct UnderWay(pub Arc<Mutex<BTreeSet<PublicKey>>>);

/// The gate's hooks.
struct Hooks {
    under_way: UnderWay,
    /// The node's own hooks, if the keys are in a signer.
    resume: Option<Resume>,
    forwards: Arc<Forwards>,
}

impl GateHooks for Hooks {
    fn has_repeated(&self, peer: &PublicKey, _since: Instant) -> bool {
        !self.under_way.0.lock().unwrap().contains(peer)
    }

    fn close_signed(&self, channel: &ChannelId) -> bool {
        self.resume.as_ref().is_some_and(|resume| resume.close_signed(channel))
    }

    fn may_resume(&self, message: &ChannelReestablish) -> bool {
        let may = self.resume.as_ref().is_none_or(|resume| resume.may_resume(message));
        assert!(may, "channel {} is suspended", message.channel_id);
        may
    }

    fn committed_by(&self, peer: PublicKey) {
        self.forwards.screening.committed_by(peer);
    }
}

/// Our node's way to the chain.
struct Outlet {
    chain: Direct,
    sent: Arc<Recorded>,
    /// Also gets each transaction, in [`Order::BroadcastFirst`].
    queue: Option<BufferedBroadcaster>,
}

impl BroadcasterInterface for Outlet {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        self.chain.broadcast_transactions(transactions);
        self.sent.broadcast_transactions(transactions);
        self.queue.iter().for_each(|queue| queue.broadcast_transactions(transactions));
    }
}

pub struct Ours<K: Keys> {
    pub node: Node<K>,
    pub queue: Arc<CommitQueue>,
    pub under_way: UnderWay,
    pub forwards: Arc<Forwards>,
    pub payments: PaymentEvents<Manager<K>>,
    pub unfunded: Unfunded,
    pub accepts_peers: bool,
    /// All that has reached the chain in this life.
    pub broadcast: Arc<Recorded>,
    committer: Commits<K>,
    order: Order,
    phase: Phase,
    /// Updates that are durable, and those among them whose answers were fetched.
    durable: Vec<Updates>,
    fetched: VecDeque<Updates>,
    /// Encoded too early, in [`Order::EncodeFirst`] and [`Order::FactsFirst`].
    early: Option<Vec<u8>>,
    /// Stored too late, in [`Order::MonitorsFirst`].
    late: Option<Vec<u8>>,
}

enum Phase {
    Idle,
    Taken(Taken),
    Written(Taken),
}

/// What a step of the commit loop did.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Nothing,
    Took,
    Wrote,
    Released,
    Fetched,
    Acknowledged,
}

impl<K: Keys> Ours<K> {
    pub fn start(
        parts: &Parts,
        keys: Arc<K>,
        (store, standby): (&Memory, Standby),
        chain: &Arc<Mutex<Chain>>,
        order: Order,
        updates_kept: u32,
    ) -> Result<Self, load::LoadError> {
        let loaded = store.load(&Default::default());
        let no_records = Default::default();
        let records = if order == Order::ClosingsForgotten { &no_records } else { &loaded.kv };
        keys.see(chain);
        let signer = keys.remote().map(|remote| remote.share_trips(stored_facts(records)).unwrap());
        let queue = Arc::new(CommitQueue::load(records).unwrap());
        let broadcast = Arc::<Recorded>::default();
        let outlet = |queue| Outlet { chain: Direct(chain.clone()), sent: broadcast.clone(), queue };
        let broadcaster: Arc<DynBroadcaster> = match order {
            Order::BroadcastFirst => Arc::new(outlet(Some(BufferedBroadcaster::new(queue.clone())))),
            _ => Arc::new(BufferedBroadcaster::new(queue.clone())),
        };
        let persister = Arc::new(BufferedPersister::with_updates_kept(queue.clone(), updates_kept));
        let forwards = Arc::new(Forwards::default());
        let persist: Arc<DynPersist<K>> = persister.clone();
        let monitors = Node::monitors(parts, &keys, &broadcaster, persist);
        let watch: Arc<DynWatch<K>> = match order {
            Order::ClosingsForgotten => monitors.clone(),
            _ => Arc::new(CloseWatch::new(monitors.clone(), queue.clone())),
        };

        let mut resume = None;
        let manager = match loaded.manager {
            None => Node::new_manager(parts, &keys, &broadcaster, watch, chain.lock().unwrap().tip()),
            Some(bytes) => {
                let Standby { copy, mut headers, blocks } = standby;
                let [(read, sent), (cold, cold_sent)] = [copy, MonitorCopy::default()].map(|copy| {
                    let sent = Recorded::default();
                    let read = keys.monitors(store, copy).take_over(&&sent, &parts.fees, &parts.log);
                    (read, sent.0.into_inner().unwrap())
                });
                let read = read?;
                assert!(contents(&read) == contents(&cold?), "the standby's monitors differ from a cold load");
                // Signatures are randomised, and no part of an id.
                let ids = |sent: &[Transaction]| sent.iter().map(Transaction::compute_txid).collect::<Vec<_>>();
                assert_eq!(ids(&sent), ids(&cold_sent), "the standby broadcasts something else than a cold load");
                sent.iter().for_each(|tx| broadcaster.broadcast_transactions(&[tx]));

                let keys_ids: Vec<_> = read.iter().map(|read| (read.monitor.channel_id(), read.keys_id)).collect();
                resume =
                    keys.remote().map(|keys| Resume::ask(Arc::new(keys.clone()), forwards.clone(), &keys_ids).unwrap());
                let args = ChannelManagerReadArgs::new(
                    keys.clone(),
                    keys.clone(),
                    keys.clone(),
                    parts.fees.clone(),
                    watch,
                    broadcaster.clone(),
                    Arc::new(NoRouter),
                    Arc::new(NullMessageRouter {}),
                    parts.log.clone(),
                    parts.config.clone(),
                    read.iter().map(|read| &read.monitor).collect(),
                );
                let blocks = CachedBlocks { source: &Source(chain.clone()), cache: &blocks };
                let known = if order == Order::ClosingNotReopened { &[] } else { &read[..] };
                let manager = Arc::new(block_on(load::read_manager(bytes, known, &queue, &blocks, args))?);
                let height = chain.lock().unwrap().height();
                let parts = MonitorParts {
                    broadcaster: broadcaster.clone(),
                    fees: parts.fees.clone(),
                    logger: parts.log.clone(),
                    known_height: Arc::new(move || Some(height)),
                };
                let others = vec![(manager.current_best_block().block_hash, &*manager as &(dyn Listen + Send + Sync))];
                block_on(sync(&blocks, Network::Regtest, &mut headers, (&read, &parts), others));
                load::start_watching(&monitors, &persister, read)?;
                manager
            }
        };
        queue.rebroadcast_closes();

        let under_way = UnderWay::default();
        let handler: Arc<DynHandler> = match order {
            Order::GateOff => manager.clone(),
            _ => {
                let hooks = Hooks { under_way: under_way.clone(), resume, forwards: forwards.clone() };
                Arc::new(MessageGate::with_hooks(manager.clone(), queue.clone(), Box::new(hooks)))
            }
        };
        let network = outlet(None);
        let machine = LdkMachine {
            manager: manager.clone(),
            monitors: monitors.clone(),
            send_package: Box::new(move |package: Vec<Transaction>| {
                network.broadcast_transactions(&package.iter().collect::<Vec<_>>());
            }),
            // The world decides when to fetch messages.
            process_messages: Box::new(|| {}),
            signer,
        };
        let node = Node { id: node_id(&*keys), keys, manager, monitors, broadcaster, handler };
        let committer = Committer::new(queue.clone(), machine);
        let payments = payments::load(&node, &queue, &loaded.kv);
        let unfunded = Unfunded::load(queue.clone(), &loaded.kv, &node.channels());
        Ok(Self {
            node,
            queue,
            under_way,
            forwards,
            payments,
            unfunded,
            accepts_peers: order == Order::PeersFirst,
            broadcast,
            committer,
            order,
            phase: Phase::Idle,
            durable: vec![],
            fetched: VecDeque::new(),
            early: None,
            late: None,
        })
    }

    /// One step of the commit loop. A crash may come between any two.
    pub fn commit_step(&mut self, store: &mut Memory) -> Step {
        match mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Idle => {
                if let Some(manager) = self.late.take() {
                    store.apply(&Batch { manager: Some(manager), ..Batch::default() });
                    return Step::Wrote;
                }
                let early = match self.order {
                    Order::EncodeFirst => Some(self.node.manager.encode()),
                    Order::FactsFirst => Some(self.committer.machine().facts(&[])),
                    _ => None,
                };
                if early.is_some() && self.early.is_none() {
                    self.early = early;
                    return Step::Nothing;
                }
                let mut taken = self.committer.take_and_encode();
                match self.early.take() {
                    Some(_) if taken.batch.manager.is_none() => {}
                    Some(early) if self.order == Order::FactsFirst => taken.batch.kv.push(write_facts(early)),
                    Some(early) => taken.batch.manager = Some(early),
                    _ => {}
                }
                if taken.is_empty() {
                    self.committer.release(taken);
                    return Step::Nothing;
                }
                if self.order == Order::FetchFirst {
                    self.committer.fetch(std::slice::from_ref(&taken.updates));
                }
                self.phase = Phase::Taken(taken);
                Step::Took
            }
            Phase::Taken(mut taken) => {
                if self.order == Order::MonitorsFirst {
                    self.late = taken.batch.manager.take();
                }
                store.apply(&taken.batch);
                self.phase = Phase::Written(taken);
                Step::Wrote
            }
            Phase::Written(taken) => {
                self.durable.push(self.committer.release(taken));
                Step::Released
            }
        }
    }

    /// One step of the work that runs concurrently with the commits: fetches the signer's answers, or acknowledges the
    /// updates of one commit.
    pub fn acknowledge_step(&mut self) -> Step {
        if let Some(updates) = self.fetched.pop_front() {
            self.committer.acknowledge(updates);
            return Step::Acknowledged;
        }
        if self.durable.is_empty() {
            return Step::Nothing;
        }
        self.committer.fetch(&self.durable);
        self.fetched.extend(self.durable.drain(..));
        Step::Fetched
    }

    /// Whether no commit is in progress.
    pub fn is_committed(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.late.is_none()
    }

    /// Whether LDK waits for nothing either.
    pub fn idle(&self) -> bool {
        self.is_committed() && self.durable.is_empty() && self.fetched.is_empty()
    }
}
