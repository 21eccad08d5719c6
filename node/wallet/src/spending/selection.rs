//! Chooses coins by waste, and works out fee and change. Plain functions over plain data, so a quote equals its payment.
//!
//! Waste is what a choice costs beyond spending the same coins on a usual day: dearer inputs, and either the change or the
//! surplus that goes to miners. `bdk_coin_select` computes it. Its own search copies all coins at each step. Ours weigh
//! about the same, so a few passes over the sorted coins find the choices worth comparing.
//!
//! The result is the fewest coins that cover the payment, or one more if that avoids change and is cheaper in the long
//! run. For that comparison, a coin costs up to 10 sat/vB to spend later. Coins that cost more to spend than they are
//! worth stay, even when the caller sends everything.

use bdk_coin_select::{Candidate, ChangePolicy, CoinSelector, DrainWeights, Replace, Target, TargetFee, TargetOutputs};
use bdk_wallet::{coin_selection::InsufficientFunds, error::CreateTxError};
use bitcoin::{Amount, FeeRate, ScriptBuf, TxOut, Weight, policy::MAX_STANDARD_TX_WEIGHT};

use crate::{
    addresses::scripts::Form,
    spending::reserve::{Usable, sum},
    wallet::WalletError,
};

/// An input of the wallet, a lighter one with taproot, and an output.
const INPUT: Weight = Weight::from_wu(272);
const TAPROOT_INPUT: Weight = Weight::from_wu(230);
const OUTPUT: Weight = Weight::from_wu(124);
pub(crate) const DUST: Amount = Amount::from_sat(294);
/// The rate of a usual day, as Bitcoin Core assumes it.
const LONG_TERM: FeeRate = FeeRate::from_sat_per_vb_u32(10);
/// Change of this size is still worth spending in a spike.
const USEFUL_CHANGE: Amount = Amount::from_sat(50_000);

/// A transaction without its coins.
#[derive(Clone, Copy)]
pub(crate) struct Draft<'a> {
    pub payments: &'a [TxOut],
    /// An output for the reserve.
    pub kept: Option<Amount>,
    /// Receives the rest instead of the wallet.
    pub rest_to: Option<&'a ScriptBuf>,
    pub feerate: FeeRate,
    /// The fees of the transactions that it evicts from the mempool, which it must exceed.
    pub outbids: Option<Amount>,
}

/// A draft with its coins.
pub(crate) struct Plan<'a> {
    pub draft: Draft<'a>,
    pub coins: Vec<Usable>,
    /// `None` if it is too small for an output.
    pub rest: Option<Amount>,
    pub fee: Amount,
    waste: f32,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(feerate: FeeRate) -> Self {
        Self { payments: &[], kept: None, rest_to: None, feerate, outbids: None }
    }

    /// Pays with the choice that wastes least. It has at most one coin more than it needs. `coins` are sorted by value.
    pub(crate) fn choose(self, coins: &[Usable]) -> Result<Plan<'a>, WalletError> {
        let (input_fee, target) = (input_fee(self.feerate), self.target());
        let coins = &coins[coins.partition_point(|coin| coin.value <= input_fee)..];
        let mut total = Amount::ZERO;
        let fewest = (1..=coins.len()).find(|count| {
            total += coins[coins.len() - count].value;
            missing(target, *count, total) == Amount::ZERO
        });
        let Some(fewest) = fewest else { return self.with(coins.to_vec()) };

        // Each choice completes the largest coins with one or two others.
        let with_one = |change: Amount| {
            let (others, largest) = coins.split_at(coins.len() - (fewest - 1));
            let wanted = missing(target, fewest, sum(largest)) + change;
            let last = others.get(others.partition_point(|coin| coin.value < wanted)).or(others.last())?;
            Some([largest, &[*last]].concat())
        };
        let with_two = |count: usize| {
            let (others, largest) = coins.split_at(coins.len() - count.checked_sub(2)?);
            let pair = closest_pair(others, missing(target, count, sum(largest)))?;
            Some([largest, &pair].concat())
        };
        let usual = self.with(with_one(USEFUL_CHANGE).unwrap_or_default())?;
        let close = [with_one(Amount::ZERO), with_two(fewest), with_two(fewest + 1)];
        let plans = close.into_iter().flatten().filter_map(|coins| self.with(coins).ok());
        Ok(plans.fold(usual, |best, plan| if plan.waste < best.waste { plan } else { best }))
    }

    /// Pays with exactly these coins.
    pub(crate) fn with(self, coins: Vec<Usable>) -> Result<Plan<'a>, WalletError> {
        let is_dust = |payment: &TxOut| payment.value < payment.script_pubkey.minimal_non_dust();
        if let Some(index) = self.payments.iter().position(is_dust) {
            return Err(CreateTxError::OutputBelowDustLimit(index).into());
        }
        // A cheap day is no reason to take more coins. Consolidation is the operator's decision.
        let long_term = self.feerate.min(LONG_TERM);
        let (least, weight) = match self.rest_to {
            Some(script) => (script.minimal_non_dust(), TxOut::minimal_non_dust(script.clone()).weight()),
            None => (DUST.max(input_fee(long_term)), OUTPUT),
        };
        let weights = DrainWeights { output_weight: weight.to_wu(), spend_weight: INPUT.to_wu(), n_outputs: 1 };
        let (target, available) = (self.target(), sum(&coins));
        let weight = coins.iter().map(|coin| input_weight(coin.form).to_wu()).sum();
        let inputs = [Candidate { weight, ..inputs(coins.len(), available) }];
        let selector = selected(&inputs);
        let drain = selector.drain(target, ChangePolicy::min_value(weights, least.to_sat().saturating_sub(1)));
        let needed = match self.payments.is_empty() {
            true => least + Amount::from_sat(target.value() + selector.implied_fee(target, weights)),
            false => available + Amount::from_sat(selector.missing(target)),
        };
        if needed > available {
            return Err(too_little(needed, available));
        }
        must_be_relayed(Weight::from_wu(selector.weight(target.outputs, drain.weights)), coins.len())?;
        Ok(Plan {
            draft: self,
            rest: drain.is_some().then(|| Amount::from_sat(drain.value)),
            fee: available - Amount::from_sat(target.value() + drain.value),
            waste: selector.waste(target, rate(long_term), drain, 1.0),
            coins,
        })
    }

    fn target(&self) -> Target {
        let payments = self.payments.iter().map(|payment| (payment.weight(), payment.value));
        let outputs = payments.chain(self.kept.map(|kept| (OUTPUT, kept)));
        Target {
            fee: TargetFee { rate: rate(self.feerate), replace: self.outbids.map(|fee| Replace::new(fee.to_sat())) },
            outputs: TargetOutputs::fund_outputs(outputs.map(|(weight, value)| (weight.to_wu(), value.to_sat()))),
        }
    }
}

pub(crate) fn too_little(needed: Amount, available: Amount) -> WalletError {
    CreateTxError::CoinSelection(InsufficientFunds { needed, available }).into()
}

pub(crate) fn input_weight(form: Form) -> Weight {
    match form {
        Form::P2wpkh => INPUT,
        Form::Taproot => TAPROOT_INPUT,
    }
}

/// The most that it costs to spend a coin.
pub(crate) fn input_fee(feerate: FeeRate) -> Amount {
    feerate.fee_wu(INPUT).unwrap_or(Amount::MAX_MONEY)
}

pub(crate) fn must_be_relayed(weight: Weight, coins: usize) -> Result<(), WalletError> {
    if weight.to_wu() <= u64::from(MAX_STANDARD_TX_WEIGHT) { Ok(()) } else { Err(WalletError::TooLarge { coins }) }
}

/// The two coins with the smallest sum that reaches `wanted`.
fn closest_pair(mut coins: &[Usable], wanted: Amount) -> Option<[Usable; 2]> {
    let (mut best, mut best_sum) = (None, Amount::MAX);
    while let [small, .., large] = coins {
        let both = small.value + large.value;
        if both < wanted {
            coins = &coins[1..];
            continue;
        }
        if both < best_sum {
            (best, best_sum) = (Some([*small, *large]), both);
        }
        coins = &coins[..coins.len() - 1];
    }
    best
}

/// What `count` coins of this total value lack for a transaction without change.
fn missing(target: Target, count: usize, value: Amount) -> Amount {
    Amount::from_sat(selected(&[inputs(count, value)]).missing(target))
}

fn inputs(count: usize, value: Amount) -> Candidate {
    Candidate { value: value.to_sat(), weight: INPUT.to_wu() * count as u64, input_count: count, is_segwit: true }
}

fn selected(inputs: &[Candidate]) -> CoinSelector<'_> {
    let mut selector = CoinSelector::new(inputs);
    selector.select_all();
    selector
}

fn rate(feerate: FeeRate) -> bdk_coin_select::FeeRate {
    bdk_coin_select::FeeRate::from_wu(feerate.to_sat_per_kwu(), 1000)
}

#[cfg(test)]
mod tests;
