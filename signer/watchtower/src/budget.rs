//! Describes each transaction to [the rules' check of fees](holdfast_signer_rules::bound::bids), and publishes only what passes it.

use bitcoin::{Amount, FeeRate};
use holdfast_proto::error::Error;
use holdfast_signer_rules::{
    bound::{
        Bound,
        bids::{Fee, Input, Reservation, Spend, budget_msat, usual_rate},
        watch::is_in_use,
    },
    notes::Tally,
    spending::budget::noted_msat,
};

use super::{
    Rescue, Scope,
    bid::{Bid, INCREMENT, fee},
    channel::{Channel, HalfSigned},
    claims::{Claim, Key, sweep},
    coins::Funded,
    outlook::{CHILD, COIN, Outlook},
};
use crate::bitcoind::Sent;

/// The facts that decide what a transaction may pay.
pub struct Terms {
    pub spend: Spend,
    pub may_use_budget: bool,
}

impl Rescue<'_> {
    /// Calls `publish` if the rules allow the fee, and returns `None` otherwise. Only a published fee uses up the budget.
    pub(super) fn pay(
        &self,
        funded: &mut Funded,
        estimate: FeeRate,
        Terms { spend, may_use_budget }: Terms,
        publish: impl FnOnce(&mut Funded) -> Result<Sent, Error>,
    ) -> Result<Option<Sent>, Error> {
        let fee = Fee { amount: funded.fee, estimate, spend };
        if fee.check(self.rules, Amount::ZERO).is_some() {
            return publish(funded).map(Some);
        }
        if !may_use_budget {
            return Ok(None);
        }
        let output = funded.transaction.input[0].previous_output;
        let reserved = self.guard.decide_first(|draft| Ok(Reservation::new(draft, self.rules, &fee, output)));
        // Without the guard, the budget is zero.
        let Ok(Some(reservation)) = reserved else { return Ok(None) };
        let sent = publish(funded);
        let settled = self.guard.decide_first(|draft| {
            match &sent {
                // A bitcoind that has not answered may have taken the transaction.
                Ok(Sent::Accepted) | Err(Error::Unavailable { .. }) => reservation.charge(draft),
                Ok(Sent::Rejected(_)) | Err(_) => reservation.release(draft),
            }
            Ok(())
        });
        if let Err(error) = settled {
            tracing::warn!(%error, %output, "cannot record the outcome of a bid, so it counts against the budget");
        }
        sent.map(Some)
    }

    /// Returns how many of the first `claims` a sweep needs, so that the rules let it outbid `rival_fees`. Returns `None` if
    /// all are too few.
    pub(super) fn fewest_payers(
        &self,
        claims: &[(&Channel, &Claim)],
        rival_fees: Amount,
        estimate: FeeRate,
        outlook: &Outlook,
    ) -> Option<usize> {
        let bound = Bound::of(self.rules);
        let left_msat = self
            .guard
            .look_first(|draft| budget_msat(draft, bound).saturating_sub(noted_msat(draft, &Tally::extra_fees())));
        let (mut inputs, mut amount, mut budget) = (vec![], rival_fees, Amount::ZERO);
        for &(channel, claim) in claims {
            if !outlook.is_guard_away && self.may_sweep_with_budget(channel, claim) {
                budget = Amount::from_sat(left_msat / 1000);
            }
            let input = self.input(channel, claim);
            amount += fee(INCREMENT, input.weight);
            inputs.push(input);
            let spend = Spend::Sweep { inputs: inputs.clone(), height: outlook.height };
            let replacement = Fee { amount, estimate, spend };
            if replacement.check(self.rules, budget).is_some() {
                return Some(inputs.len());
            }
        }
        None
    }

    pub(super) fn terms_of_close(&self, channel: &Channel, newest: &HalfSigned) -> Terms {
        let offered = newest.commitment.nondust_htlcs().iter().filter(|htlc| htlc.offered);
        let balance = Amount::from_sat(newest.commitment.to_broadcaster_value_sat());
        let spend = Spend::Close {
            weight: newest.weight() + CHILD + COIN,
            ours: offered.map(|htlc| htlc.to_bitcoin_amount()).sum::<Amount>() + balance,
            own_fee: channel.fee_of(newest.unsigned()),
        };
        Terms { spend, may_use_budget: self.may_use_budget(channel) }
    }

    pub(super) fn terms_of_second_level(&self, channel: &Channel, claim: &Claim) -> Terms {
        Terms { spend: Spend::SecondLevel { value: claim.output.value }, may_use_budget: self.may_use_budget(channel) }
    }

    pub(super) fn terms_of_sweep(&self, claims: &[(&Channel, &Claim)], height: u32) -> Terms {
        let inputs = claims.iter().map(|(channel, claim)| self.input(channel, claim)).collect();
        let may_use_budget = claims.iter().any(|(channel, claim)| self.may_sweep_with_budget(channel, claim));
        Terms { spend: Spend::Sweep { inputs, height }, may_use_budget }
    }

    pub(super) fn input(&self, channel: &Channel, claim: &Claim) -> Input {
        // A revoked HTLC never matures: if the peer moves it, we take it from there.
        let is_balance = matches!(claim.key, Key::Revoked { htlc: None, .. });
        let delay = u32::from(channel.parameters.holder_selected_contest_delay);
        Input {
            value: claim.output.value,
            weight: sweep(&[claim], &self.home).weight(),
            matures_at: is_balance.then(|| claim.from + delay),
        }
    }

    fn may_sweep_with_budget(&self, channel: &Channel, claim: &Claim) -> bool {
        matches!(claim.key, Key::Revoked { .. }) || self.may_use_budget(channel)
    }

    pub(super) fn may_use_budget(&self, channel: &Channel) -> bool {
        self.scope != Scope::Deadlines || self.guard.look_first(|draft| is_in_use(draft, &channel.state))
    }

    /// The bid without its rise beyond the estimate, if that rise needs room.
    pub(super) fn calm(&self, bid: &Bid) -> Option<Bid> {
        let highest = usual_rate(self.rules, bid.estimate);
        (bid.highest > highest).then_some(Bid { highest, ..*bid })
    }

    pub(super) fn defended_rate(&self) -> FeeRate {
        FeeRate::from_sat_per_vb_u32(self.rules.defended_fee_rate_sat_per_vb)
    }
}
