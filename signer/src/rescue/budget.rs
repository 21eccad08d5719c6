//! Keeps the defence inside the bound. A transaction may always pay what the bound has counted for it, or what it is sure
//! to bring in. Anything more counts when it is published, and needs room.

use bitcoin::{Amount, FeeRate, Weight};

use super::{
    Rescue,
    bid::{Bid, fee},
    channel::{Channel, HalfSigned},
    claims::{Claim, Key, OurHtlc},
    coins::Funded,
    outlook::{CHILD, CLAIM, COIN, SWEEP},
};
use crate::rules::{
    bound::{self, watch::ExtraFee},
    ledger::DUST_SAT,
};

/// A rival that is still unconfirmed so near the deadline is a pin.
const LAST_BLOCKS: u32 = 6;

/// The fees that a transaction may pay without room in the bound.
#[derive(Clone, Copy)]
pub struct Budget {
    usual: Amount,
    /// Up to this much, because waiting would lose it anyway.
    last_chance: Amount,
}

impl Budget {
    pub const NONE: Self = Self { usual: Amount::ZERO, last_chance: Amount::ZERO };
}

impl Rescue<'_> {
    /// Peers can open channels that the bound has no room for. Those are closed only with the money that we have in them.
    pub(super) fn budget_of_close(&self, channel: &Channel, newest: &HalfSigned, bid: &Bid) -> Budget {
        let has_room = self.guard.look_first(|draft| bound::check(draft, 0).is_ok());
        let counted = Amount::from_sat(if has_room { channel.state.risk.close_sat } else { 0 });
        let owned_sat = (channel.state.ledger.owned_msat() / 1000).max(newest.commitment.to_broadcaster_value_sat());
        let most = counted.max(self.after_sweep(Amount::from_sat(owned_sat)));
        Budget { usual: self.usual_fee(bid, newest.weight() + CHILD + COIN).min(most), ..Budget::NONE }
    }

    pub(super) fn budget_of_second_level(&self, claim: &Claim, payment: &OurHtlc, bid: &Bid) -> Budget {
        let most = self.after_sweep(claim.output.value);
        let last_chance = if is_late(bid) && !payment.htlc.offered { most } else { Amount::ZERO };
        Budget { usual: self.usual_fee(bid, CLAIM).min(most), last_chance }
    }

    pub(super) fn budget_of_sweep(&self, claims: &[(&Channel, &Claim)], weight: Weight, bid: &Bid) -> Budget {
        // If the peer moves an HTLC of a revoked commitment, we take it from there.
        let is_lost_soon = |claim: &&Claim| match &claim.key {
            Key::Revoked { htlc, .. } => htlc.is_none(),
            Key::TheirHtlc { htlc, .. } => htlc.offered,
            Key::Balance(_) | Key::OurHtlc(_) => false,
        };
        let late = claims.iter().map(|(_, claim)| *claim).filter(|claim| is_late(bid) && is_lost_soon(claim));
        Budget { usual: self.usual_fee(bid, weight), last_chance: late.map(|claim| claim.output.value).sum() }
    }

    /// Counts the part of a fee that exceeds its budget, and returns whether to pay it. Without the guard, the defence
    /// goes on, but outbids a rival only at the last chance.
    pub(super) fn affords(&self, funded: &Funded, budget: Budget, has_rival: bool) -> bool {
        if funded.fee <= budget.usual || self.rules.max_daily_loss_sat.is_none() {
            return true;
        }
        let extra = ExtraFee {
            output: funded.transaction.input[0].previous_output,
            msat: (funded.fee - budget.usual).to_sat() * 1000,
            is_last_chance: funded.fee <= budget.last_chance,
        };
        self.guard.decide_first(|draft| Ok(extra.count(draft))).unwrap_or(extra.is_last_chance || !has_rival)
    }

    /// The bid exceeds the defended rate only if the market does.
    fn usual_fee(&self, bid: &Bid, weight: Weight) -> Amount {
        Bid { rival: None, ..*bid }.fee(weight).max(fee(self.defended_rate(), weight))
    }

    fn after_sweep(&self, amount: Amount) -> Amount {
        amount.checked_sub(fee(self.defended_rate(), SWEEP) + Amount::from_sat(DUST_SAT)).unwrap_or(Amount::ZERO)
    }

    pub(super) fn defended_rate(&self) -> FeeRate {
        FeeRate::from_sat_per_vb_u32(self.rules.defended_fee_rate_sat_per_vb)
    }
}

fn is_late(bid: &Bid) -> bool {
    bid.left.is_some_and(|left| left <= LAST_BLOCKS)
}
