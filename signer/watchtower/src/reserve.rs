//! The watchtower's fee reserve: which coins it has, how large it should be, and how to empty it.

use std::collections::BTreeMap;

use bitcoin::{
    Address, Amount, FeeRate, Network, OutPoint, Script, ScriptBuf, Transaction, TxOut, Weight, absolute::LockTime,
    transaction::Version,
};
use holdfast_proto::error::Error;
use holdfast_signer_keys::Reserve;
use holdfast_signer_rules::{
    bound::watch::{COMMITMENT, HTLC_OUTPUT},
    channel::ChannelState,
};

use super::{
    bid::fee,
    coins::{LEAST_CHANGE, input},
    deadlines::pending,
    outlook::{CHILD, CLAIM, COIN},
};
use crate::{bitcoind::Bitcoind, recorded_parameters};

/// The reserve should last through a spike to this rate.
pub(super) const SPIKE: FeeRate = FeeRate::from_sat_per_vb_u32(300);
/// For how many blocks a reorganisation could bring a spent coin back.
const REMEMBERED: u32 = 144;
/// So many coins fit into a standard transaction.
const MOST_INPUTS: usize = 1400;

/// Outputs that pay the reserve, each with the last height at which it was known to be unspent.
#[derive(Default)]
pub struct Coins {
    known: BTreeMap<OutPoint, u32>,
    /// Whether a search has added the older ones.
    pub(super) is_complete: bool,
}

impl Coins {
    /// Adds the result of [`search`]. The blocks that a rescue reads add all later coins.
    pub fn add(&mut self, found: Vec<OutPoint>, height: u32) {
        self.is_complete = true;
        self.known.extend(found.into_iter().map(|outpoint| (outpoint, height)));
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn see(&mut self, transaction: &Transaction, reserve: &Script, height: u32) {
        for (vout, output) in (0..).zip(&transaction.output) {
            if *output.script_pubkey == *reserve && output.value >= LEAST_CHANGE {
                self.known.insert(OutPoint::new(transaction.compute_txid(), vout), height);
            }
        }
    }

    pub(super) fn unspent(&mut self, bitcoind: &Bitcoind, height: u32) -> Result<Vec<(OutPoint, TxOut)>, Error> {
        let unspent = unspent(bitcoind, self.known.keys().copied().collect())?;
        self.known.extend(unspent.iter().map(|(outpoint, _)| (*outpoint, height)));
        self.known.retain(|_, seen| *seen + REMEMBERED >= height);
        Ok(unspent)
    }
}

pub fn address(reserve: &Reserve, network: Network) -> String {
    Address::from_script(reserve.script(), network).map(|address| address.to_string()).unwrap_or_default()
}

/// Searches all unspent outputs for those of [`Reserve::descriptor`], which can take minutes.
pub fn search(bitcoind: &Bitcoind, descriptor: String) -> Result<Vec<OutPoint>, Error> {
    Ok(bitcoind.scan(&[descriptor], 1)?.into_iter().map(|found| found.outpoint).collect())
}

/// A signed transaction that pays the reserve's coins to `to`. `None` if they are worth less than the fee.
pub fn withdrawal(
    reserve: &Reserve,
    bitcoind: &Bitcoind,
    to: ScriptBuf,
    feerate: FeeRate,
) -> Result<Option<Transaction>, Error> {
    let mut coins = unspent(bitcoind, search(bitcoind, reserve.descriptor())?)?;
    // It must not replace a claim that the watchtower has paid for.
    let busy = bitcoind.spenders(&coins.iter().map(|(outpoint, _)| *outpoint).collect::<Vec<_>>())?;
    let cost = fee(feerate, input(OutPoint::null()).segwit_weight());
    coins.retain(|(outpoint, output)| !busy.contains_key(outpoint) && output.value > cost);
    coins.truncate(MOST_INPUTS);
    let total: Amount = coins.iter().map(|(_, output)| output.value).sum();
    let mut transaction = Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: coins.iter().map(|(outpoint, _)| input(*outpoint)).collect(),
        output: vec![TxOut { value: total, script_pubkey: to }],
    };
    let value = total.checked_sub(fee(feerate, transaction.weight())).filter(|value| *value >= LEAST_CHANGE);
    let Some(value) = value else { return Ok(None) };
    transaction.output[0].value = value;
    for (index, (_, output)) in coins.iter().enumerate() {
        transaction.input[index].witness = reserve.sign(&transaction, index, output.value)?;
    }
    Ok(Some(transaction))
}

/// The fees for closing all open anchor channels with payments in flight, and claiming those, during a spike. At least
/// those for one channel with one payment, because a coin that is sent when the payment begins may come too late.
pub(super) fn needed<'a>(open: impl Iterator<Item = &'a ChannelState>) -> Amount {
    let has_anchors = |state: &&ChannelState| {
        let parameters = state.fundings.first().and_then(|funding| recorded_parameters(funding).ok());
        parameters.is_some_and(|parameters| parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx())
    };
    let weight = |payments: usize| COMMITMENT + CHILD + COIN + (HTLC_OUTPUT + CLAIM) * payments as u64;
    let payments: Vec<usize> = open.filter(has_anchors).map(|state| pending(state).len()).collect();
    let busy: Weight = payments.iter().filter(|payments| **payments > 0).map(|payments| weight(*payments)).sum();
    fee(SPIKE, if payments.is_empty() { Weight::ZERO } else { busy.max(weight(1)) })
}

fn unspent(bitcoind: &Bitcoind, outpoints: Vec<OutPoint>) -> Result<Vec<(OutPoint, TxOut)>, Error> {
    let outputs = bitcoind.unspent(&outpoints)?;
    Ok(outpoints.into_iter().zip(outputs).filter_map(|(outpoint, output)| Some((outpoint, output?))).collect())
}
