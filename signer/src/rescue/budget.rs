//! Keeps the defence inside the bound. A transaction may always pay the defended rate out of money that it brings home, or
//! that we have in its channel. Anything more is an [`ExtraFee`].

use bitcoin::{Amount, FeeRate, Weight};

use super::{
    Rescue, Scope,
    bid::{Bid, fee},
    channel::{Channel, HalfSigned},
    claims::{Claim, Key},
    coins::Funded,
    outlook::{CHILD, CLAIM, COIN},
};
use crate::rules::bound::{
    Bound,
    watch::{ExtraFee, is_in_use},
};

/// A rival that is still unconfirmed so near the deadline is a pin.
const LAST_BLOCKS: u32 = 6;

/// What a transaction may pay.
#[derive(Clone, Copy)]
pub struct Budget {
    pub usual: Amount,
    pub extra: Extra,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extra {
    Never,
    WithRoom,
    /// Waiting would lose the whole output.
    LastChance,
}

impl Rescue<'_> {
    /// A channel can confirm without any check, and its incoming HTLCs may be bait. So only what this very commitment has
    /// of ours pays for it.
    pub(super) fn budget_of_close(&self, channel: &Channel, newest: &HalfSigned, bid: &Bid) -> Budget {
        let offered = newest.commitment.nondust_htlcs().iter().filter(|htlc| htlc.offered);
        let balance = Amount::from_sat(newest.commitment.to_broadcaster_value_sat());
        let ours = offered.map(|htlc| htlc.to_bitcoin_amount()).sum::<Amount>() + balance;
        // The commitment's own fee does not come out of the reserve.
        let most = self.after_sweep(ours) + channel.fee_of(newest.unsigned());
        Budget { usual: self.usual_fee(bid, newest.weight() + CHILD + COIN).min(most), extra: self.extra_for(channel) }
    }

    pub(super) fn budget_of_second_level(&self, channel: &Channel, claim: &Claim, bid: &Bid) -> Budget {
        let usual = self.usual_fee(bid, CLAIM).min(self.after_sweep(claim.output.value));
        Budget { usual, extra: self.extra_for(channel) }
    }

    pub(super) fn budget_of_sweep(&self, claims: &[(&Channel, &Claim)], weight: Weight, bid: &Bid) -> Budget {
        let extra = claims.iter().map(|(channel, claim)| match &claim.key {
            Key::Revoked { htlc: None, .. } if bid.left.is_some_and(|left| left <= LAST_BLOCKS) => Extra::LastChance,
            // If the peer moves an HTLC of a revoked commitment, we take it from there.
            Key::Revoked { .. } => Extra::WithRoom,
            _ => self.extra_for(channel),
        });
        Budget { usual: self.usual_fee(bid, weight), extra: extra.max().unwrap_or(Extra::Never) }
    }

    pub(super) fn extra_for(&self, channel: &Channel) -> Extra {
        let is_asked_for = self.scope != Scope::Deadlines || self.rules.max_daily_loss_sat.is_none();
        match is_asked_for || self.guard.look_first(|draft| is_in_use(draft, &channel.state)) {
            true => Extra::WithRoom,
            false => Extra::Never,
        }
    }

    /// Counts the part of a fee that exceeds the usual one, and returns whether to pay it. Without the guard, the defence
    /// goes on, but outbids a rival only at the last chance.
    pub(super) fn affords(&self, funded: &Funded, Budget { usual, extra }: Budget, has_rival: bool) -> bool {
        let Some(bound) = Bound::of(self.rules).filter(|_| funded.fee > usual) else { return true };
        let fee = ExtraFee {
            output: funded.transaction.input[0].previous_output,
            msat: (funded.fee - usual).to_sat() * 1000,
            is_last_chance: extra == Extra::LastChance,
        };
        let count = || self.guard.decide_first(|draft| Ok(fee.count(draft, bound)));
        extra != Extra::Never && count().unwrap_or(fee.is_last_chance || !has_rival)
    }

    /// The bid without its rise beyond the estimate, if that rise needs room.
    pub(super) fn calm(&self, bid: &Bid) -> Option<Bid> {
        let highest = self.usual_rate(bid);
        (self.rules.max_daily_loss_sat.is_some() && bid.highest > highest).then_some(Bid { highest, ..*bid })
    }

    /// It exceeds the defended rate only as far as the market does. A replica can bring any deadline near.
    fn usual_rate(&self, bid: &Bid) -> FeeRate {
        bid.estimate.max(self.defended_rate())
    }

    fn usual_fee(&self, bid: &Bid, weight: Weight) -> Amount {
        fee(self.usual_rate(bid), weight)
    }

    fn after_sweep(&self, amount: Amount) -> Amount {
        Bound::of(self.rules).map_or(amount, |bound| Amount::from_sat(bound.after_sweep_sat(amount.to_sat())))
    }

    pub(super) fn defended_rate(&self) -> FeeRate {
        FeeRate::from_sat_per_vb_u32(self.rules.defended_fee_rate_sat_per_vb)
    }
}
