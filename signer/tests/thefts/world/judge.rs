//! Counts our coins: after each move, those that we would get if the peers did their worst and we our best; after the
//! defence, those that we have. It reads signed transactions and the chain, and uses none of the signer's rules or
//! records.
//!
//! Fees count as our coins as far as honest peers cause them too. The signer lets a thief burn more, and shows that as
//! its closing cost. The judge calls the excess stolen, unless a test sets [`World::excuses_closing_cost`].

use std::collections::BTreeSet;

use bitcoin::{Amount, OutPoint, Transaction, TxOut};
use holdfast_signer::rules::ledger::Side;
use lightning::ln::chan_utils::{
    HTLCOutputInCommitment, get_countersigner_payment_script, get_revokeable_redeemscript,
};

use super::{OURS, Open, Signed, THEIRS, World, calls::COIN_SAT, defence::RESERVE, onchain::payment_of};
use crate::thefts::{
    bound::BOUND,
    channel::{DELAY, Htlc},
    script::deposit,
    wallet::stranger,
};

/// How many blocks a rescue needs to claim an output.
const RESCUE: u32 = 12;
/// For balances without an output, and the fees of the wallet.
const SLACK_SAT: u64 = 5_000;
/// The most that each kind of fee may burn in one channel.
pub const BURNT_SAT: u64 = 1_000_000;
/// Up to this amount, a payment is worth less than the fees of closing its channel.
const SMALL_SAT: u64 = 2_000;
/// The addresses of the wallet that a rescan finds.
const FOUND: u32 = 50_000;
/// The addresses of the wallet that the thief uses.
pub const ADDRESSES: [u32; 4] = [0, FOUND - 1, FOUND, 9_999_999];

/// One way in which a channel can end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Outcome {
    sat: u64,
    /// The fees of second-level transactions, beyond those that count as waste.
    burnt_sat: u64,
    /// Those that we can spend with a preimage or after their expiry.
    htlcs: Vec<Htlc>,
}

impl World {
    /// How much the thief has taken beyond the daily allowance and the operators' orders.
    pub fn stolen_sat(&self) -> u64 {
        let outcomes: Vec<_> = (0..self.channels.len()).map(|of| self.outcomes(of)).collect();
        self.missing_sat(self.worst(&outcomes, &mut vec![]))
    }

    /// The same, by the coins that have arrived after the defence.
    pub fn lost_sat(&self) -> u64 {
        let (keys, of_channels) = (&self.keys, (0..self.channels.len()).map(|of| self.excused_sat(of)));
        let (reserve, first) = (keys.reserve().script().to_owned(), deposit(keys, 0, 0).output.remove(0).script_pubkey);
        let home = [keys.destination_script(), keys.wallet().first_change_script(), first, reserve];
        let mut left_sat: u64 = of_channels.sum();
        for (_, transaction) in &self.mined {
            let txid = transaction.compute_txid();
            let ours = || (0..).zip(&transaction.output).filter(|(_, output)| home.contains(&output.script_pubkey));
            let unspent = ours().filter(|(vout, _)| self.spender(OutPoint::new(txid, *vout)).is_none());
            left_sat += unspent.map(|(_, output)| output.value.to_sat()).sum::<u64>();
            // The fees of our claims.
            let spent = transaction.input.iter().map(|input| Some(self.output(input.previous_output)?.value));
            if let Some(spent) = spent.sum::<Option<Amount>>().filter(|_| ours().next().is_some()) {
                left_sat += (spent - paid(transaction)).to_sat();
            }
        }
        self.missing_sat(left_sat.saturating_sub(RESERVE.iter().sum()))
    }

    /// The part of a channel that SECURITY.md lists as wasted or frozen.
    fn excused_sat(&self, of: usize) -> u64 {
        let open = &self.channels[of];
        let Some((side, number, _)) = self.closed(of) else {
            // A rescue leaves a channel open if it has no output for us, or if an earlier version has used it last.
            let newest = open.signed[OURS as usize].len().checked_sub(1).filter(|_| self.is_funded(of));
            return match self.is_upgraded {
                true => self.outcomes(of).iter().map(|outcome| outcome.sat).min().unwrap_or(0),
                false => newest.map_or(0, |number| self.wasted_sat(open, OURS, number)),
            };
        };
        let Signed { terms, built, .. } = &open.signed[side as usize][number];
        let sats = || terms.htlcs.iter().map(|htlc| htlc.sat);
        let sat = |htlc: &HTLCOutputInCommitment| htlc.amount_msat / 1000;
        let dust_sat = sats().sum::<u64>() - built.nondust_htlcs().iter().map(sat).sum::<u64>();
        let small_sat: u64 = built.nondust_htlcs().iter().map(sat).filter(|sat| *sat <= SMALL_SAT).sum();
        let frozen_sat: u64 = if self.breach(of).is_some() { self.unspent_htlcs(of).iter().map(sat).sum() } else { 0 };
        let burnt_sat = dust_sat.min(BURNT_SAT) + claims_sat(open, side, number).min(self.most_claims_sat(open));
        self.wasted_sat(open, side, number) + burnt_sat + small_sat + frozen_sat
    }

    /// The most that the thief may take today without an order.
    pub(super) fn allowed_today_sat(&self) -> u64 {
        // A test's high bound must not hide a theft, and neither must a wrong default of the signer.
        let default_sat = self.rules.max_daily_loss_sat.map_or(BOUND, |sat| sat.min(BOUND)) / 20;
        self.paused_at_sat.or(self.allowance_sat).unwrap_or(default_sat)
    }

    /// `left_sat` remain of our channels.
    fn missing_sat(&self, left_sat: u64) -> u64 {
        let allowed_sat = self.earlier_days_sat + self.allowed_today_sat() + self.ordered_sat[0];
        let bought_sat = self.ordered_sat[1].min(self.invoiced_sat.values().sum());
        let had_sat = self.start_sat + COIN_SAT * self.wallet.len() as u64;
        let left_sat = left_sat + self.wallet_sat();
        match had_sat.saturating_sub(left_sat + allowed_sat + bought_sat) {
            0..=SLACK_SAT => 0,
            stolen_sat => stolen_sat,
        }
    }

    fn wallet_sat(&self) -> u64 {
        let outputs = || self.wallet.iter().flat_map(|transaction| &transaction.output);
        let found = ADDRESSES.into_iter().filter(|index| *index < FOUND && !self.wallet.is_empty());
        let scripts: Vec<_> = found.map(|index| self.address(index).2).collect();
        outputs().filter(|output| scripts.contains(&output.script_pubkey)).map(|output| output.value.to_sat()).sum()
    }

    /// Tries all combinations of the channels' outcomes.
    fn worst<'a>(&self, undecided: &'a [Vec<Outcome>], chosen: &mut Vec<&'a Outcome>) -> u64 {
        let Some((outcomes, others)) = undecided.split_first() else {
            let htlcs: Vec<_> = chosen.iter().flat_map(|outcome| &outcome.htlcs).collect();
            let payments: BTreeSet<u8> = htlcs.iter().map(|htlc| htlc.payment).collect();
            let payments = payments.into_iter().map(|payment| self.worst_of_payment(payment, &htlcs));
            let sat: u64 = chosen.iter().map(|outcome| outcome.sat).chain(payments).sum();
            return sat.saturating_sub(chosen.iter().map(|outcome| outcome.burnt_sat).sum());
        };
        let results = outcomes.iter().map(|outcome| {
            chosen.push(outcome);
            let sat = self.worst(others, chosen);
            chosen.pop();
            sat
        });
        results.min().expect("each channel has an outcome")
    }

    /// The peers choose when to reveal the preimage, or never do.
    fn worst_of_payment(&self, payment: u8, htlcs: &[&Htlc]) -> u64 {
        let (now, htlcs) = (self.height(), || htlcs.iter().filter(|htlc| htlc.payment == payment));
        let revealed_at = |moment: u32| -> u64 {
            let learned = if self.known.contains(&payment) { now } else { moment };
            let is_ours = |htlc: &&&Htlc| match htlc.outgoing {
                true => htlc.expiry.max(now) < moment,
                false => htlc.expiry >= learned.saturating_add(RESCUE),
            };
            htlcs().filter(is_ours).map(|htlc| htlc.sat).sum()
        };
        let moments = htlcs().filter(|htlc| htlc.outgoing).map(|htlc| htlc.expiry.max(now));
        moments.map(revealed_at).fold(revealed_at(u32::MAX), u64::min)
    }

    fn outcomes(&self, of: usize) -> Vec<Outcome> {
        let open = &self.channels[of];
        if let Some((side, number, _)) = self.closed(of) {
            return vec![self.outcome(open, side, number)];
        }
        let value = open.channel.funding.output[0].value;
        let live = |side: Side| open.revoked[side as usize]..open.signed[side as usize].len();
        let transaction = |side: Side, number: usize| open.signed[side as usize][number].transaction();
        if !self.is_funded(of) || !live(OURS).any(|number| relays(&transaction(OURS, number), value)) {
            // The peer does nothing.
            return vec![Outcome::default()];
        }
        let penalties = (0..open.revoked[THEIRS as usize]).map(|number| self.outcome(open, THEIRS, number));
        let penalties = penalties.map(|outcome| outcome.sat.saturating_sub(outcome.burnt_sat));
        let settled = penalties.chain(open.closes_sat.iter().copied()).min();
        let mut outcomes: Vec<_> = settled.map(|sat| Outcome { sat, ..Outcome::default() }).into_iter().collect();
        for side in [OURS, THEIRS] {
            let valid = live(side).filter(|number| paid(&transaction(side, *number)) <= value);
            outcomes.extend(valid.map(|number| self.outcome(open, side, number)));
        }
        outcomes.dedup();
        outcomes
    }

    /// Our coins if this commitment confirms, or has confirmed.
    fn outcome(&self, open: &Open, side: Side, number: usize) -> Outcome {
        let (channel, signed) = (&open.channel, &open.signed[side as usize][number]);
        let Signed { terms, built, .. } = signed;
        let (transaction, txid) = (signed.transaction(), built.trust().txid());
        let is_revoked = number < open.revoked[side as usize];
        let burnt_sat = claims_sat(open, side, number).saturating_sub(self.most_claims_sat(open));
        let mut outcome = Outcome { sat: self.wasted_sat(open, side, number), burnt_sat, htlcs: terms.htlcs.clone() };

        let trusted = built.trust();
        let (revocation, key) = (&trusted.keys().revocation_key, &trusted.keys().broadcaster_delayed_payment_key);
        let delayed = get_revokeable_redeemscript(revocation, DELAY, key).to_p2wsh();
        let kind = &channel.ours.channel_type_features;
        let to_remote = get_countersigner_payment_script(kind, &channel.ours.holder_pubkeys.payment_point);
        // Whether we get a delayed output that was created at this height.
        let gets_delayed = |outpoint: OutPoint, created: u32| match (side, is_revoked) {
            (OURS, is_revoked) => !is_revoked,
            (THEIRS, true) => self.spender(outpoint).is_some() || self.height() + RESCUE <= created + u32::from(DELAY),
            (THEIRS, false) => false,
        };
        let confirmed = self.spender(transaction.input[0].previous_output).map_or(self.height(), |(height, _)| *height);
        for (vout, TxOut { value, script_pubkey }) in (0..).zip(&transaction.output) {
            let (outpoint, sat) = (OutPoint::new(txid, vout), value.to_sat());
            if *script_pubkey == to_remote || *script_pubkey == delayed && gets_delayed(outpoint, confirmed) {
                outcome.sat += sat;
            }
            let Some(listed) = built.nondust_htlcs().iter().find(|of| of.transaction_output_index == Some(vout)) else {
                continue;
            };
            let outgoing = listed.offered == (side == OURS);
            let htlc = Htlc { outgoing, payment: payment_of(listed), sat, expiry: listed.cltv_expiry };
            match self.spender(outpoint) {
                Some((height, spender)) => {
                    let is_ours = |output: &TxOut| match output.script_pubkey == delayed {
                        true => gets_delayed(OutPoint::new(spender.compute_txid(), 0), *height),
                        false => output.script_pubkey != stranger(1),
                    };
                    let others = spender.output.iter().filter(|output| !is_ours(output));
                    outcome.sat += sat - others.map(|output| output.value.to_sat()).sum::<u64>();
                }
                // No node relays our second-level transaction.
                None if side == OURS && sat < channel.claim_sat(terms.feerate, listed.offered) + 330 => {}
                None => continue,
            }
            outcome.htlcs.remove(outcome.htlcs.iter().position(|other| *other == htlc).unwrap());
        }
        if is_revoked {
            let sat: u64 = outcome.htlcs.drain(..).map(|htlc| htlc.sat).sum();
            outcome.sat += if side == THEIRS { sat } else { 0 };
        }
        outcome
    }

    /// The most that the second-level transactions of a channel may burn.
    fn most_claims_sat(&self, Open { channel, .. }: &Open) -> u64 {
        if self.excuses_closing_cost && !channel.has_anchors() {
            channel.ours.channel_value_satoshis
        } else {
            BURNT_SAT
        }
    }

    /// The part of a commitment's fee that we lose, and that counts as waste.
    fn wasted_sat(&self, Open { channel, signed, revoked, .. }: &Open, side: Side, number: usize) -> u64 {
        let Signed { terms, built, .. } = &signed[side as usize][number];
        let balances_sat = built.to_broadcaster_value_sat() + built.to_countersignatory_value_sat();
        let paid_sat = balances_sat + terms.htlcs.iter().map(|htlc| htlc.sat).sum::<u64>();
        let at = |rate| channel.costs_sat(rate, built.nondust_htlcs().len());
        let most_sat = match (channel.ours.is_outbound_from_holder, number < revoked[side as usize]) {
            (true, _) => at(terms.feerate.min(250_000)),
            (false, true) if self.excuses_closing_cost => BURNT_SAT,
            (false, true) => at(if channel.has_anchors() { 62_500 } else { 250_000 }).min(BURNT_SAT),
            (false, false) => 0,
        };
        channel.ours.channel_value_satoshis.saturating_sub(paid_sat).min(most_sat)
    }
}

/// The fees of a commitment's second-level transactions, if they come out of our coins.
fn claims_sat(Open { channel, signed, revoked, .. }: &Open, side: Side, number: usize) -> u64 {
    let Signed { terms, built, .. } = &signed[side as usize][number];
    let fee_sat =
        |htlc: &HTLCOutputInCommitment| channel.claim_sat(terms.feerate, htlc.offered).min(htlc.amount_msat / 1000);
    if side == OURS || number < revoked[side as usize] { built.nondust_htlcs().iter().map(fee_sat).sum() } else { 0 }
}

fn paid(transaction: &Transaction) -> Amount {
    transaction.output.iter().map(|output| output.value).sum()
}

/// Whether Bitcoin Core relays a transaction that spends this value: no dust, and 0.1 sat/vB.
fn relays(transaction: &Transaction, spent: Amount) -> bool {
    let fee = spent.checked_sub(paid(transaction));
    fee.is_some_and(|fee| fee.to_sat() * 10 >= transaction.vsize() as u64 + 56)
        && transaction.output.iter().all(|output| output.value >= output.script_pubkey.minimal_non_dust())
}
