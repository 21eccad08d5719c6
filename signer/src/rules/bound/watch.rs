//! What a defence costs, by the weights that the watchtower plans with, and what the watchtower has to pay for it.

use bitcoin::{FeeRate, OutPoint, Weight};

use super::{Bound, check, lose, relies_on_reserve};
use crate::rules::{
    ledger::{DUST_SAT, WEIGHT_PER_HTLC, WEIGHT_WITH_ANCHORS},
    orders::{Kind, Order, Purpose},
    spending::{
        Books,
        budget::{REPLACEABLE_MS, note, noted_msat, valid_order},
    },
};

/// The weight of a commitment with anchors, and of each HTLC's output in it (BOLT 3).
pub const COMMITMENT: Weight = Weight::from_wu(WEIGHT_WITH_ANCHORS);
pub const HTLC_OUTPUT: Weight = Weight::from_wu(WEIGHT_PER_HTLC);
/// The weight of a transaction that sweeps one output.
pub const SWEEP: Weight = Weight::from_wu(485);
/// The weight of a second-level transaction.
pub const HTLC: Weight = Weight::from_wu(706);
/// The weight that a coin and its change add to a transaction.
pub const COIN: Weight = Weight::from_wu(400);
/// The weight of a second-level transaction with its coin, and of its part in the split that makes the coin.
pub const CLAIM: Weight = Weight::from_wu(HTLC.to_wu() + 2 * COIN.to_wu());
/// The weight of a transaction that spends an anchor, with a coin and its change.
pub const CHILD: Weight = Weight::from_wu(720);

/// How many HTLCs the node lets a peer offer at a time. They count whether they are there or not.
pub const PEERS_HTLCS: u64 = 50;
/// A watchtower that has been silent for this long defends nothing.
const SILENCE_MS: u64 = 6 * 3600 * 1000;

/// How many more an operator has allowed, according to the keys id. A false number only takes room, or holds the channel.
pub fn more_htlcs(keys_id: &[u8; 32]) -> Option<u64> {
    let htlcs = u16::from_be_bytes(*keys_id[16..].strip_prefix(b"htlcs=")?.first_chunk()?);
    u64::from(htlcs).checked_sub(PEERS_HTLCS)
}

impl Bound {
    pub(super) fn fee_sat(self, weight: Weight) -> u64 {
        self.sat_per_kw.saturating_mul(weight.to_vbytes_ceil()) / 250
    }

    /// The cost of a force-close with so many HTLCs, if its commitment pays `own_sat_per_kw` from our balance.
    pub(super) fn close_sat(self, outgoing: u64, incoming: u64, own_sat_per_kw: u32) -> u64 {
        let weight = |incoming: u64| COMMITMENT + HTLC_OUTPUT * (outgoing + incoming);
        let own_sat = Self { sat_per_kw: own_sat_per_kw.into(), ..self }.fee_sat(weight(incoming));
        let commitment_sat = own_sat.max(self.fee_sat(weight(incoming.max(PEERS_HTLCS))));
        // The anchors, and a balance that is too small to sweep.
        commitment_sat + self.fee_sat(CHILD + COIN + SWEEP) + 3 * DUST_SAT
    }

    /// The most that the claim of an HTLC costs. The watchtower may give up a smaller one.
    pub(super) fn claim_sat(self) -> u64 {
        self.fee_sat(CLAIM + SWEEP) + DUST_SAT
    }

    /// The coins that the watchtower needs for a close and its claims. It spends at most two thirds of them on a close.
    pub(super) fn reserve_sat(self, close_sat: u64, claims: u64) -> u64 {
        (close_sat + claims * self.fee_sat(CLAIM)).max(close_sat * 3 / 2)
    }
}

/// What the watchtower pays beyond the defended rate, to replace another transaction that spends an output.
pub struct Outbid {
    pub output: OutPoint,
    pub msat: u64,
    pub takes_reserve: bool,
    /// Waiting would cost the whole output.
    pub is_last_chance: bool,
}

impl Outbid {
    /// Counts it as a loss, or returns `false` if it has to wait. A higher bid for the same output adds only the difference.
    pub fn count(&self, books: &mut dyn Books) -> bool {
        let counted = Purpose::outbid(&self.output);
        let more_msat = self.msat.saturating_sub(noted_msat(books, &counted));
        if more_msat == 0 || books.bound().is_none() {
            return true;
        }
        let lacks_room = check(books, more_msat).is_err() || self.takes_reserve && relies_on_reserve(books);
        if lacks_room && !self.is_last_chance {
            return false;
        }
        lose(books, more_msat);
        note(books, counted, self.msat, REPLACEABLE_MS);
        true
    }
}

/// What a watchtower has seen in its last round. All signers read it from the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watched {
    pub reserve_sat: u64,
    /// The rate that a transaction needs now.
    pub market: FeeRate,
}

impl Watched {
    /// Both are 0 without a watchtower.
    pub fn of(books: &dyn Books) -> Self {
        let [reserve_sat, sat_per_kw] = notes().map(|note| valid_order(books, &note).map_or(0, |note| note.left_msat));
        Self { reserve_sat, market: FeeRate::from_sat_per_kwu(sat_per_kw) }
    }

    pub fn record(self, books: &mut dyn Books) {
        let until_ms = books.now_ms() + SILENCE_MS;
        for (note, left_msat) in notes().into_iter().zip([self.reserve_sat, self.market.to_sat_per_kwu()]) {
            let is_current = |known: &Order| known.left_msat == left_msat && known.until_ms + SILENCE_MS / 6 > until_ms;
            if !books.order(&note).is_some_and(is_current) {
                books.set_order(note, Some(Order { left_msat, until_ms, kind: Kind::Ordered }));
            }
        }
    }
}

fn notes() -> [Purpose; 2] {
    ["reserve", "market"].map(Purpose::watched)
}
