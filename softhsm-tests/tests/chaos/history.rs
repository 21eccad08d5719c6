//! What happened in a run, as plain data. Times count from its start.

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

use holdfast_local::{books::Books, load::Sent};
use serde_json::Value;

use crate::chaos::{faults::Fault, finals::States};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The fixed faults of `make test-rest`, which must also pass on a loaded machine.
    Short,
    /// Faults on an otherwise idle machine, where pauses must meet P10's deadline.
    Timed,
    /// No faults, on a machine with any load.
    Calm,
}

#[derive(Clone)]
pub struct History {
    pub mode: Mode,
    pub began: Instant,
    /// When the payers were told to stop.
    pub ended: Duration,
    pub strikes: Vec<Strike>,
    /// Each program that has ended by itself.
    pub restarts: Vec<(Duration, String)>,
    /// The payer and the payee of each lane.
    pub lanes: Vec<(String, String)>,
    pub sent: Vec<Sent>,
    /// From question to answer, each time that the node claimed to be well. The run asks during outages.
    pub claims: Vec<Range<Duration>>,
    pub states: States,
    /// What kept the run from going on, or from reading the records.
    pub errors: Vec<String>,
    pub records: Option<Records>,
}

#[derive(Clone)]
pub struct Strike {
    pub fault: Fault,
    pub victims: String,
    /// Until the repair.
    pub time: Range<Duration>,
}

/// What the parts have recorded, read after the run.
#[derive(Clone)]
pub struct Records {
    pub books: Books,
    /// The funding outputs that bitcoind knows to be spent, in a block or in its mempool.
    pub spent_fundings: Vec<String>,
    /// The term and the sequence number of each commit, in Postgres' order.
    pub commits: Vec<(u64, u64)>,
    pub journal: Vec<Value>,
    pub panics: Vec<String>,
}

impl History {
    /// For each lane, the times between one success and the next. The run's start and end count as successes.
    pub fn gaps(&self) -> BTreeMap<&(String, String), Vec<Range<Duration>>> {
        let of_lane = |(from, to): &(String, String)| {
            let own = self.sent.iter().filter(|sent| sent.from == *from && sent.to == *to && sent.outcome.is_success());
            let mut times: Vec<_> =
                own.map(|sent| sent.ended - self.began).chain([Duration::ZERO, self.ended]).collect();
            times.sort();
            times.windows(2).map(|pair| pair[0]..pair[1]).collect()
        };
        self.lanes.iter().map(|lane| (lane, of_lane(lane))).collect()
    }

    /// The part of a gap in which enough parts were healthy.
    pub fn unexcused(&self, gap: &Range<Duration>) -> Duration {
        let outages = self.strikes.iter().filter(|strike| !strike.fault.is_survivable());
        let repaired = outages.filter(|strike| strike.time.start < gap.end).map(|strike| strike.time.end).max();
        gap.end.saturating_sub(repaired.unwrap_or_default().max(gap.start))
    }

    /// The longest gap of any lane that overlaps `time`.
    pub fn longest_pause(&self, time: &Range<Duration>) -> Duration {
        let during = self.gaps().into_values().flatten().filter(|gap| overlap(gap, time));
        during.map(|gap| gap.end - gap.start).max().unwrap_or_default()
    }

    pub fn totals(&self) -> String {
        let succeeded = self.sent.iter().filter(|sent| sent.outcome.is_success()).count();
        let longest = self.gaps().values().flatten().map(|gap| self.unexcused(gap)).max().unwrap_or_default();
        format!(
            "{} faults in {:.0?}; {succeeded} payments succeeded and {} failed; with enough healthy parts, a lane waited at \
             most {longest:.1?}",
            self.strikes.len(),
            self.ended,
            self.sent.len() - succeeded,
        )
    }
}

pub fn overlap(one: &Range<Duration>, other: &Range<Duration>) -> bool {
    one.start < other.end && other.start < one.end
}
