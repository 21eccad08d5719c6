//! Reads from LDK's events what a claim is worth, and when it is due.
//!
//! A claim without a deadline bids the estimate for 12 blocks, and waits if that exceeds its limit.
//!
//! | claim | deadline | pays at most |
//! |---|---|---|
//! | our commitment without HTLCs; a sweep | none | 5 % of its value, or 10,000 sat if that is at most half |
//! | our commitment with HTLCs | 6 blocks before its first HTLC's deadline, and at most 30 blocks away | the HTLCs in both sides' commitments, plus the first row's limit for our balance |
//! | an incoming HTLC of our commitment | its expiry | its value |
//! | an outgoing HTLC of our commitment | 36 blocks after its expiry | its value |

use std::{cmp::Reverse, collections::BTreeSet};

use holdfast_chain::{MAX_FEE_RATE, unhurried_budget_sat};
use holdfast_encoding::OfferedHtlc;
use lightning::{
    events::bump_transaction::BumpTransactionEvent, ln::chan_utils::HTLCOutputInCommitment, sign::HTLCDescriptor,
};

use super::{
    rates::{Claim, MAX_FEE_SAT, fee_of},
    weights,
};

/// How long after its expiry a timeout must be confirmed. A forward has at least 48 blocks more on its incoming side, and
/// LDK needs six confirmations before it fails that side.
const TIMEOUT_BLOCKS: u32 = 36;
/// The part of an HTLC's time that its commitment leaves for the second transaction.
const SECOND_STAGE_BLOCKS: u32 = 6;

/// What a closing channel's monitor knows.
#[derive(Clone, Debug, Default)]
pub struct Closing {
    /// Our balance in the commitment, while that is unconfirmed.
    pub balance_sat: u64,
    /// Whether any valid commitment has an HTLC. One that only the peer's has is in no event.
    pub has_htlcs: bool,
    /// Our HTLCs in each of the peer's commitments, if they could be read.
    pub offered: Option<Vec<Vec<OfferedHtlc>>>,
    /// The heights at which our unsettled HTLCs expire.
    pub expiries: BTreeSet<u32>,
}

impl Closing {
    /// What our commitment with these HTLCs is worth. Waiting can lose only HTLCs; the balance merely comes later.
    fn worth_sat(&self, ours: &[&HTLCOutputInCommitment]) -> u64 {
        let known_sat: u64 = ours.iter().map(|htlc| htlc.amount_msat / 1000).sum();
        let Some(offered) = self.offered.as_ref().filter(|_| self.has_htlcs) else {
            return self.balance_sat + known_sat;
        };
        let only_theirs_sat = |theirs: &Vec<([u8; 32], u64)>| {
            let mut left = theirs.clone();
            for htlc in ours.iter().filter(|htlc| htlc.offered) {
                if let Some(at) = left.iter().position(|one| *one == (htlc.payment_hash.0, htlc.amount_msat)) {
                    left.swap_remove(at);
                }
            }
            left.iter().map(|(_, msat)| msat / 1000).sum::<u64>()
        };
        known_sat + offered.iter().map(only_theirs_sat).max().unwrap_or(0) + unhurried_budget_sat(self.balance_sat)
    }
}

/// Describes the claim of an event. Removes the HTLCs from it that should wait; `earlier` is its deadline in the last
/// round, and `rate` about what it will bid.
pub fn claim(
    event: &mut BumpTransactionEvent,
    closing: &Closing,
    earlier: Option<u32>,
    rate: u32,
    height: u32,
) -> Claim {
    match event {
        BumpTransactionEvent::ChannelClose {
            commitment_tx,
            commitment_tx_fee_satoshis,
            anchor_descriptor,
            pending_htlcs,
            ..
        } => {
            // An incoming HTLC that has expired may be one that we never could claim.
            let live = || pending_htlcs.iter().filter(|htlc| htlc.offered || htlc.cltv_expiry > height);
            let known = live().map(|htlc| due(htlc.cltv_expiry, !htlc.offered)).min();
            let unknown = earlier.unwrap_or(height + TIMEOUT_BLOCKS - SECOND_STAGE_BLOCKS);
            let deadline = known.map_or(unknown, |due| due.saturating_sub(SECOND_STAGE_BLOCKS).min(unknown));
            Claim {
                weight: commitment_tx.weight().to_wu() + weights::FRAME + weights::ANCHOR,
                paid_sat: *commitment_tx_fee_satoshis + anchor_descriptor.value.to_sat(),
                worth_sat: closing.worth_sat(&live().collect::<Vec<_>>()),
                deadline: closing.has_htlcs.then_some(deadline),
            }
        }
        BumpTransactionEvent::HTLCResolution { htlc_descriptors: htlcs, .. } => {
            htlcs.sort_by_key(|htlc| (Reverse(htlc.htlc.amount_msat), htlc.outpoint()));
            let sizes: Vec<_> = htlcs.iter().map(|htlc| (value_sat(htlc), weight(htlc))).collect();
            htlcs.truncate(worth_claiming_together(&sizes, rate));
            Claim {
                weight: weights::FRAME + htlcs.iter().map(weight).sum::<u64>(),
                paid_sat: 0,
                worth_sat: htlcs.iter().map(value_sat).sum(),
                deadline: htlcs.iter().map(|htlc| due(htlc.htlc.cltv_expiry, htlc.preimage.is_some())).min(),
            }
        }
    }
}

/// How many of these HTLCs, each a value and a weight and the largest first, go into one transaction. LDK merges all that it
/// can, so small ones could make the claim of a large one too dear. It asks again for those that are left out.
fn worth_claiming_together(htlcs: &[(u64, u64)], rate: u32) -> usize {
    // Leaves room for the bid to rise.
    let risen = rate.saturating_mul(4).min(MAX_FEE_RATE);
    let mut total = weights::FRAME + weights::COIN + weights::CHANGE;
    let fits = |(sat, weight): &&(u64, u64)| {
        total += weight;
        *sat >= fee_of(rate, *weight) && fee_of(risen, total) <= MAX_FEE_SAT
    };
    htlcs.iter().take_while(fits).count().max(1)
}

fn due(expiry: u32, is_incoming: bool) -> u32 {
    if is_incoming { expiry } else { expiry.saturating_add(TIMEOUT_BLOCKS) }
}

fn value_sat(htlc: &HTLCDescriptor) -> u64 {
    htlc.htlc.amount_msat / 1000
}

fn weight(htlc: &HTLCDescriptor) -> u64 {
    weights::htlc(htlc.preimage.is_some())
}

#[cfg(test)]
mod tests {
    use lightning::types::payment::PaymentHash;

    use super::*;

    #[test]
    fn a_commitment_is_worth_the_htlcs_of_both_sides_and_a_twentieth_of_the_balance() {
        let ours = HTLCOutputInCommitment {
            offered: true,
            amount_msat: 2_000_000,
            cltv_expiry: 100,
            payment_hash: PaymentHash([1; 32]),
            transaction_output_index: Some(2),
        };
        let worth = |offered| {
            Closing { balance_sat: 1_000_000, has_htlcs: true, offered, ..Closing::default() }.worth_sat(&[&ours])
        };
        let (same, unanswered) = (([1; 32], 2_000_000), ([2; 32], 700_000_000));
        assert_eq!(worth(Some(vec![vec![same]])), 52_000);
        assert_eq!(worth(Some(vec![vec![same], vec![same, same, unanswered]])), 754_000);
        assert_eq!(worth(None), 1_002_000);
    }

    #[test]
    fn small_htlcs_do_not_weigh_down_a_large_one_in_a_spike() {
        let htlcs = [[(1_000_000, 663)].as_slice(), &[(2000, 663); 49]].concat();
        assert_eq!(worth_claiming_together(&htlcs, 300 * 250), 1);
        assert_eq!(worth_claiming_together(&htlcs, 5 * 250), 50);
        assert_eq!(worth_claiming_together(&htlcs[1..], 300 * 250), 1);
    }

    #[test]
    fn a_claim_stays_within_the_fee_that_the_signers_allow() {
        assert_eq!(worth_claiming_together(&[(1_000_000, 663); 483], 300 * 250), 29);
        assert_eq!(worth_claiming_together(&[(1_000_000, 663); 483], 2 * 250), 483);
    }
}
