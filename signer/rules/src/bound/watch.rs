//! What a defence costs, by the weights that the watchtower plans with, and what the watchtower may pay beyond that.

use bitcoin::{OutPoint, Weight};
use holdfast_proto::closing::weight;

use super::Bound;
use crate::{
    channel::ChannelState,
    ledger::DUST_SAT,
    notes::Tally,
    orders::Purpose,
    spending::{
        Books,
        approval::DAY_MS,
        budget::{REPLACEABLE_MS, note, noted_msat},
    },
};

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
    pub fn after_sweep_sat(self, sat: u64) -> u64 {
        sat.saturating_sub(self.prices.fee_sat(weight::SWEEP) + DUST_SAT)
    }
}

/// The part of a fee of the watchtower that is more than the usual cost of a close or a claim. The bound keeps a share for all
/// of these together.
///
/// That share does not renew each day, because a hijacked replica can leave channels behind that fall due one after the other.
pub struct ExtraFee {
    /// Of all transactions that spend it, only one can confirm.
    pub output: OutPoint,
    pub msat: u64,
    /// It comes out of a penalty that waiting would lose altogether.
    pub is_last_chance: bool,
}

/// The share renews this long after its last use.
const RENEWED_MS: u64 = 90 * DAY_MS;
/// All HTLCs of an honest channel have expired this long after its last commitment.
const IN_USE_DAYS: u64 = 60;

impl ExtraFee {
    pub fn most_msat(books: &dyn Books, bound: Bound) -> u64 {
        bound.budgets().watchtower_sat.saturating_mul(1000).saturating_add(noted_msat(books, &Purpose::bound()))
    }

    /// Returns `false` if it has no room. A higher bid for the same output adds only the difference.
    pub fn count(&self, books: &mut dyn Books, bound: Bound) -> bool {
        let counted = Tally::extra_fee(&self.output);
        let more_msat = self.msat.saturating_sub(noted_msat(books, &counted));
        if more_msat == 0 {
            return true;
        }
        let total_msat = noted_msat(books, &Tally::extra_fees()).saturating_add(more_msat);
        if total_msat > Self::most_msat(books, bound) && !self.is_last_chance {
            return false;
        }
        note(books, Tally::extra_fees(), total_msat, RENEWED_MS);
        note(books, counted, self.msat, REPLACEABLE_MS);
        true
    }
}

/// Whether the watchtower may pay extra fees for this channel's HTLCs. No hijack may outlast their renewal.
pub fn is_in_use(books: &dyn Books, channel: &ChannelState) -> bool {
    channel.ledger.changed_on + IN_USE_DAYS >= books.today().day
}
