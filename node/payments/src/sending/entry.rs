//! An [accepted](super::accepted) payment in the leader's memory: its record, and when it takes its next step.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use holdfast_proto::node::{Word, v1::FailureReason};
use holdfast_requests::{
    calls::backlog::{BacklogPermit, Lane},
    clock::since_epoch,
};
use lightning::routing::router::Path;

use super::{
    job::Job,
    record::{Record, Stage},
    state::{LONGEST_PAUSE, OLDEST, State, Wait},
};

/// How long a payee has for its invoice if an outage has used up the payment's time.
const LEAST_WAIT: Duration = Duration::from_secs(1);

/// A record, and what only this leader knows about it.
#[derive(Clone)]
pub struct Entry {
    pub record: Record,
    /// When to take the next step. `None` while LDK has it, or the call that brought it.
    due: Option<Instant>,
    /// Whether it is from an earlier leader, and the driver has not adopted it yet.
    is_inherited: bool,
    /// The probes that wait for the signers' approval.
    probes: Vec<Path>,
    /// The lower `spare_msat` that a dear route needs, while it waits for the signers' approval.
    next_spare_msat: Option<u64>,
    /// Whether its last search has found no route.
    lacks_route: bool,
    /// The commit that accepts it.
    commit: u64,
    /// Held until the first round.
    permit: Option<Arc<BacklogPermit>>,
    pub(super) arrived: Arrived,
}

/// Gets the paths of a payment with its preimage. Their rows follow only when the HTLCs have gone, a round trip later.
pub(super) type Arrived = Arc<OnceLock<Vec<Path>>>;

impl Entry {
    pub fn new(record: Record) -> Self {
        Self {
            record,
            due: None,
            is_inherited: false,
            probes: Vec::new(),
            next_spare_msat: None,
            lacks_route: false,
            commit: 0,
            permit: None,
            arrived: Arrived::default(),
        }
    }

    /// Makes the entry for a record of an earlier leader.
    pub(super) fn inherited(record: Record) -> Self {
        Self { is_inherited: true, ..Self::new(record) }.due_now()
    }

    /// Lets the driver continue an inherited payment.
    pub(super) fn adopted(self) -> Self {
        Self { is_inherited: false, ..self }
    }

    pub(super) fn with_commit(self, commit: u64) -> Self {
        Self { commit, ..self }
    }

    pub(super) fn with_permit(self, permit: Arc<BacklogPermit>) -> Self {
        Self { permit: Some(permit), ..self }
    }

    pub(super) fn with_due(self, due: Option<Instant>) -> Self {
        Self { due, ..self }
    }

    pub(super) fn due_now(self) -> Self {
        self.with_due(Some(Instant::now()))
    }

    pub(super) fn state(&self) -> State {
        State::of(&self.record, self.is_inherited, &self.probes)
    }

    pub(super) fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Returns the number of the commit that accepts it.
    pub(super) fn commit(&self) -> u64 {
        self.commit
    }

    /// Returns when to take its next step, unless LDK or a call has it.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Whether it still waits for the same step as this earlier copy.
    pub(super) fn is_due_like(&self, earlier: &Self) -> bool {
        self.due.is_some() && self.due == earlier.due
    }

    pub(super) fn lacks_route(&self) -> bool {
        self.lacks_route
    }

    pub(super) fn note_search(&mut self, has_route: bool) {
        self.lacks_route = !has_route;
    }

    pub(super) fn take_probes(&mut self) -> Vec<Path> {
        std::mem::take(&mut self.probes)
    }

    pub(super) fn take_next_spare_msat(&mut self) -> Option<u64> {
        self.next_spare_msat.take()
    }

    pub(super) fn needs_signers(&self) -> bool {
        !self.probes.is_empty() || self.next_spare_msat.is_some()
    }

    /// Moves its permit, if it has one. Returns false if that lane is full.
    pub(super) fn move_to(&mut self, lane: &Lane) -> bool {
        self.permit.as_mut().is_none_or(|permit| lane.take_over(permit))
    }

    /// Schedules its next step. Before a long wait, it releases its permit, so that other payments can start.
    pub(super) fn wait_for(&mut self, wait: Wait) {
        let pause = match wait {
            Wait::Pause(pause) | Wait::FullChannel(pause) => Some(pause),
            Wait::Ldk => {
                self.record.stage = Stage::Begun;
                self.permit = None;
                // LDK would wait for an offer's invoice by a clock of its own.
                matches!(self.record.job, Job::RequestInvoice { .. }).then(|| self.record.time_left().max(LEAST_WAIT))
            }
            Wait::Approvers => {
                if self.record.age() < OLDEST {
                    self.record.since = since_epoch();
                }
                self.permit = None;
                Some(LONGEST_PAUSE)
            }
            Wait::Network => {
                self.permit = None;
                Some(LONGEST_PAUSE)
            }
            Wait::ProbeApproval(probes) => {
                self.probes = probes;
                Some(Duration::ZERO)
            }
            Wait::Grant { fee_msat } => {
                let needed_msat = fee_msat.saturating_add(self.record.in_flight_msat().1);
                self.next_spare_msat = Some(self.record.budget.max_fee_msat.saturating_sub(needed_msat));
                Some(Duration::ZERO)
            }
        };
        self.due = pause.map(|pause| Instant::now() + pause);
    }

    /// Notes that it is given up, and fails when LDK reports its last part.
    pub(super) fn abandoned(&mut self, reason: FailureReason) {
        self.record.stage = Stage::Begun;
        self.record.failure = Some(reason.word());
        self.due = None;
    }
}
