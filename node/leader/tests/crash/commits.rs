//! The product's commit loop over the harness's store, one step at a time.

use std::{collections::VecDeque, mem, sync::Arc};

use holdfast_commit::committer::{Machine, Taken, Updates, write_facts};
use holdfast_leader::NodeCommitter;
use holdfast_model::{Batch, Effect};
use lightning::util::ser::Writeable;

use crate::store::Memory;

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
    /// Peers connect before LDK has finished the monitor updates of its last life.
    PeersFirst,
}

pub struct Commits {
    committer: Arc<NodeCommitter>,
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

impl Commits {
    pub fn new(committer: Arc<NodeCommitter>, order: Order) -> Self {
        Self {
            committer,
            order,
            phase: Phase::Idle,
            durable: vec![],
            fetched: VecDeque::new(),
            early: None,
            late: None,
        }
    }

    /// The transactions of the commit that was just taken.
    pub fn taken_transactions(&self) -> Vec<bitcoin::Transaction> {
        let Phase::Taken(taken) = &self.phase else { return vec![] };
        let decode = |effect: &Effect| match effect {
            Effect::Broadcast { raw, .. } => bitcoin::consensus::deserialize(raw).ok(),
            _ => None,
        };
        taken.batch.effects.iter().filter_map(decode).collect()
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
                    Order::EncodeFirst => Some(self.committer.machine().manager.encode()),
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
                    let updates = self.committer.release(taken);
                    if self.idle() {
                        self.committer.acknowledge(updates);
                    }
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
            Phase::Written(mut taken) => {
                taken.snapshots.drain(..).for_each(|snapshot| store.compact(snapshot));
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
