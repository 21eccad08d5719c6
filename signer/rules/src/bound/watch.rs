//! What a defence costs, by the weights that the watchtower plans with, and whether a watchtower can pay for it.
//!
//! Once the day's fees for deadlines are used up, the signers leave claims to the watchtower. They rely on that only
//! while a watchtower has worked in the last 15 minutes, and its reserve covers its need. Otherwise, the leader's
//! claims count against the daily allowance, as far as that lasts.

use bitcoin::Weight;
use holdfast_proto::closing::weight;

use super::Bound;
use crate::{channel::ChannelState, ledger::DUST_SAT, notes::Note, orders::Purpose, spending::Books};

pub const COMMITMENT: Weight = Weight::from_wu(weight::COMMITMENT);
pub const HTLC_OUTPUT: Weight = Weight::from_wu(weight::HTLC_OUTPUT);
pub const SWEEP: Weight = Weight::from_wu(weight::SWEEP);
pub const HTLC: Weight = Weight::from_wu(weight::HTLC);
pub const COIN: Weight = Weight::from_wu(weight::COIN);
pub const CLAIM: Weight = Weight::from_wu(weight::CLAIM);
pub const CHILD: Weight = Weight::from_wu(weight::CHILD);

impl Bound {
    /// The most that the claim of an HTLC costs. The watchtower may give up a smaller one.
    pub fn claim_sat(self) -> u64 {
        self.prices.claim_sat()
    }

    /// What is sure to be left of an output that still needs a sweep.
    pub(crate) fn after_sweep_sat(self, sat: u64) -> u64 {
        sat.saturating_sub(self.prices.fee_sat(weight::SWEEP) + DUST_SAT)
    }
}

/// All HTLCs of an honest channel have expired this long after its last commitment.
const IN_USE_DAYS: u64 = 60;

/// Whether the watchtower may pay extra fees for this channel's HTLCs. No hijack may outlast their renewal.
pub fn is_in_use(books: &dyn Books, channel: &ChannelState) -> bool {
    channel.ledger.changed_on + IN_USE_DAYS >= books.today().day
}

/// A watchtower's report counts for this long. It has a round each minute.
const READY_MS: u64 = 15 * 60 * 1000;

/// Whether a watchtower has lately reported that it works, and that its reserve covers its need.
pub fn is_ready(books: &dyn Books) -> bool {
    ready().get(books).is_some()
}

/// Records a watchtower's report for all signers. Most reports change nothing, and so need no commit.
pub fn note_readiness(books: &mut dyn Books, is_ready: bool) {
    let until_ms = books.now_ms() + READY_MS;
    if !is_ready {
        ready().remove(books);
    } else if ready().until_ms(books) + READY_MS / 3 <= until_ms {
        ready().set(books, (), until_ms);
    }
}

fn ready() -> Note<()> {
    Note::at(Purpose::of(b"watchtower", b"ready"))
}
