//! Limits each fee that the watchtower or a rescue chooses.
//!
//! To replace a rival in the mempool, the watchtower must outbid it and all its descendants. An attacker can make that cost a
//! whole output, and pays nothing if the watchtower wins. They can also leave behind many nearly empty channels, whose
//! closes would burn the reserve.
//!
//! A transaction may always pay its *usual fee*: the defended rate, or the market's if that is higher. Only the excess
//! draws on the watchtower's budget. A thief can choose which outputs share a sweep, so each input adds only its own usual
//! fee, and never more than its value. A revoked balance adds its whole value once the peer is about to get it.
//!
//! For example, a sweep spends an HTLC of 5,000,000 sat, and a revoked balance of 999 sat whose delay ends. At 100 sat/vB,
//! it may pay 14,000 sat for the first, 999 sat for the second, and what is left of the budget.
//!
//! The budget is zero while the guard is down. A channel that has been idle for 60 days gets nothing from it, except
//! for penalties. In the last six blocks of its delay, a revoked balance may pay with its whole value, because waiting
//! would lose all of it.
//!
//! The check trusts the heights and the fee estimate of the signer's bitcoind.

use bitcoin::{Amount, FeeRate, OutPoint, Weight};

use super::{Bound, watch::CLAIM};
use crate::{
    RulesConfig,
    notes::Tally,
    orders::Purpose,
    spending::{
        Books,
        approval::DAY_MS,
        budget::{REPLACEABLE_MS, draw, note, noted_msat},
    },
};

/// A rival that is still unconfirmed in so many last blocks of a delay is a pin.
const LAST_BLOCKS: u32 = 6;
/// The budget renews this long after its last use. A daily one would pay for channels that a hijacked replica has left
/// behind, and that fall due one after the other.
const RENEWED_MS: u64 = 90 * DAY_MS;

/// The fee of one transaction, or of a commitment together with its child.
pub struct Fee {
    pub amount: Amount,
    /// The market's rate, or the one that the operator of a rescue has chosen.
    pub estimate: FeeRate,
    pub spend: Spend,
}

impl Fee {
    /// Returns how much of `budget` the fee takes, or `None` if it must not be paid.
    pub fn check(&self, rules: &RulesConfig, budget: Amount) -> Option<Amount> {
        let usual = |weight| fee(usual_rate(rules, self.estimate), weight);
        let after_sweep = |value: Amount| Amount::from_sat(Bound::of(rules).after_sweep_sat(value.to_sat()));
        let free = match &self.spend {
            Spend::Sweep { inputs, height } => {
                let own_part = |input: &Input| match input.is_last_chance(*height) {
                    true => input.value,
                    false => input.value.min(usual(input.weight)),
                };
                inputs.iter().map(own_part).sum::<Amount>()
            }
            Spend::Close { weight, ours, own_fee } => usual(*weight).min(after_sweep(*ours) + *own_fee),
            Spend::SecondLevel { value } => usual(CLAIM).min(after_sweep(*value)),
            Spend::Split { weight } => usual(*weight),
        };
        let excess = self.amount.checked_sub(free).unwrap_or(Amount::ZERO);
        (excess <= budget).then_some(excess)
    }
}

/// The kinds of transactions, with the facts that limit their fees.
pub enum Spend {
    /// These outputs pay their own fee. `height` is that of the newest block.
    Sweep { inputs: Vec<Input>, height: u32 },
    /// A child pays for our commitment. Incoming HTLCs may be bait, so `ours` has only our balance and our own HTLCs. The
    /// commitment's `own_fee` does not come out of the reserve.
    Close { weight: Weight, ours: Amount, own_fee: Amount },
    /// The reserve pays for the claim of an HTLC in our commitment.
    SecondLevel { value: Amount },
    /// The reserve becomes one coin for each claim.
    Split { weight: Weight },
}

/// One input of a sweep.
#[derive(Clone, Copy)]
pub struct Input {
    pub value: Amount,
    /// The weight of a transaction that sweeps only this input.
    pub weight: Weight,
    /// If this is a revoked balance: the first block in which the peer can spend it.
    pub matures_at: Option<u32>,
}

impl Input {
    /// Whether the block after `height` is one of the last before the peer can take this output, or a later one.
    pub fn is_last_chance(&self, height: u32) -> bool {
        self.matures_at.is_some_and(|matures_at| matures_at <= height + 1 + LAST_BLOCKS)
    }

    /// Whether this input pays for itself at this rate. The other inputs of a sweep would have to pay for it otherwise.
    pub fn may_join(&self, feerate: FeeRate) -> bool {
        self.value >= fee(feerate, self.weight)
    }
}

/// A part of the budget that is set aside until bitcoind has answered, so that no other signer can bid it too.
#[must_use]
pub struct Reservation {
    output: OutPoint,
    excess_msat: u64,
    reserved_msat: u64,
}

impl Reservation {
    /// Returns `None` if the budget is too small. Only one of the transactions that spend `output` can confirm, so a higher
    /// bid for it needs only the difference.
    pub fn new(books: &mut dyn Books, rules: &RulesConfig, fee: &Fee, output: OutPoint) -> Option<Self> {
        let used_msat = noted_msat(books, &Tally::extra_fees());
        let charged_msat = noted_msat(books, &Tally::extra_fee(&output));
        let left_msat = budget_msat(books, Bound::of(rules)).saturating_sub(used_msat).saturating_add(charged_msat);
        let excess_msat = fee.check(rules, Amount::from_sat(left_msat / 1000))?.to_sat() * 1000;
        let reserved_msat = excess_msat.saturating_sub(charged_msat);
        // A bid that bitcoind refuses must not postpone the renewal.
        add_use(books, reserved_msat, if used_msat == 0 { RENEWED_MS } else { 0 });
        Some(Self { output, excess_msat, reserved_msat })
    }

    /// Returns the amount to the budget, because the transaction is not published.
    pub fn release(&self, books: &mut dyn Books) {
        draw(books, Tally::extra_fees(), self.reserved_msat);
    }

    /// Charges the budget, as far as no other signer has done so for the same output meanwhile.
    pub fn charge(&self, books: &mut dyn Books) {
        self.release(books);
        let charged = Tally::extra_fee(&self.output);
        let more_msat = self.excess_msat.saturating_sub(noted_msat(books, &charged));
        add_use(books, more_msat, RENEWED_MS);
        note(books, charged, self.excess_msat, REPLACEABLE_MS);
    }
}

fn add_use(books: &mut dyn Books, msat: u64, for_ms: u64) {
    if msat > 0 {
        let used_msat = noted_msat(books, &Tally::extra_fees()).saturating_add(msat);
        note(books, Tally::extra_fees(), used_msat, for_ms);
    }
}

/// Returns the watchtower's whole budget: its part of the bound, and any pass that raises the bound.
pub fn budget_msat(books: &dyn Books, bound: Bound) -> u64 {
    bound.budgets().watchtower_sat.saturating_mul(1000).saturating_add(noted_msat(books, &Purpose::bound()))
}

/// Returns the rate of the usual fee. No deadline raises it, because a replica can bring any deadline near.
pub fn usual_rate(rules: &RulesConfig, estimate: FeeRate) -> FeeRate {
    estimate.max(FeeRate::from_sat_per_vb_u32(rules.defended_fee_rate_sat_per_vb))
}

/// Returns the fee for this weight. bitcoind counts whole virtual bytes.
pub fn fee(feerate: FeeRate, weight: Weight) -> Amount {
    feerate.fee_vb(weight.to_vbytes_ceil()).map_or(Amount::MAX_MONEY, |fee| fee.min(Amount::MAX_MONEY))
}
