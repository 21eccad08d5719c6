//! Finds out who owns a transaction's inputs and outputs, and lets [`outputs`] and [`fees`] decide.

use std::collections::BTreeMap;

use bitcoin::{Amount, Psbt, Script, ScriptBuf, Transaction, TxIn, TxOut, Txid, hashes::Hash};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentNumber, attached_creators},
};
use lightning::ln::chan_utils::get_countersigner_payment_script;

use super::signer::SignerCore;
use crate::{
    guard::Draft,
    keys::{ANCHOR, Branches, funding_output, spent_output},
    rescue::recorded_parameters,
    rules::{
        Refusal,
        chain::Payees,
        channel::{Bytes, Funding, FundingOutpoint},
        ledger::Side,
        spending::{Books, exclusion::Exclusion, fees, life, outputs},
        wallet::{Coin, Spend, Urgency, check_spend},
    },
};

/// A decision holds the guard while it looks up a note for each creator and payee.
const MOST_CREATORS: usize = 2000;

/// The wallet's addresses that may get money without an order. An exchange credits whatever a receive address gets to its
/// customer, who may be the thief.
const FREE_BRANCHES: Branches = Branches::Change;

impl SignerCore {
    /// Checks that a transaction pays only the node itself or `rules.destinations`. Returns whether its coin needs a sweep.
    pub(super) fn check_claim(&self, transaction: &Transaction) -> Result<bool, Refusal> {
        // Imported channels pay their one output there.
        let is_free = |output: &TxOut| transaction.output.len() == 1 || !self.needs_sweep(&output.script_pubkey);
        outputs::check_claim(self.network, transaction, |output| is_free(output) && self.is_home(output))?;
        Ok(transaction.output.iter().any(|output| self.needs_sweep(&output.script_pubkey)))
    }

    /// Whether a coin with this script would cost more to spend than the bound counts.
    fn needs_sweep(&self, script: &Script) -> bool {
        self.keys.is_imported(script)
    }

    /// Whether an output is worth nothing, or pays the node itself or one of `rules.destinations`.
    pub(super) fn is_home(&self, output: &TxOut) -> bool {
        self.is_home_with(output, |script| self.keys.owns_in(script, FREE_BRANCHES))
    }

    /// Calls `is_own` last, because a search of the wallet can take seconds.
    fn is_home_with(&self, output: &TxOut, is_own: impl FnOnce(&Script) -> bool) -> bool {
        let script = &output.script_pubkey;
        output.value == Amount::ZERO || self.rules.is_destination(script) || is_own(script)
    }
}

impl Payees for SignerCore {
    fn pays_home(&self, output: &TxOut) -> bool {
        output.value > Amount::ZERO && self.is_home(output)
    }

    fn to_remote(&self, funding: &Funding) -> Option<ScriptBuf> {
        let parameters = recorded_parameters(funding).ok()?;
        let (kind, key) = (&parameters.channel_type_features, &parameters.holder_pubkeys.payment_point);
        Some(get_countersigner_payment_script(kind, key))
    }

    fn second_level(&self, keys_id: &[u8; 32], funding: &Funding, number: u64) -> Option<(ScriptBuf, bool)> {
        let (parameters, number) = (recorded_parameters(funding).ok()?, CommitmentNumber::new("number", number).ok()?);
        let script = self.channel(keys_id).keys.second_level_script(&parameters, number).ok()?;
        Some((script, parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx()))
    }
}

/// A transaction that spends the wallet's coins.
pub(super) struct WalletSpend<'a> {
    signer: &'a SignerCore,
    transaction: Transaction,
    exclusion: Exclusion,
    /// The sum of all outputs.
    total: Amount,
    /// The outputs that the inputs spend, as far as the request proves them.
    coins: Vec<Coin>,
    /// Whether each output pays the node itself or a configured destination.
    is_home: Vec<bool>,
}

/// A commitment of ours whose fee the wallet pays.
struct OwnCommitment {
    txid: Txid,
    /// For how many blocks our balance is locked.
    delay: u16,
    /// The script of its second-level transactions. `None` while the commitment can be revoked, because the peer could
    /// take that money then.
    second_level: Option<ScriptBuf>,
    urgency: Urgency,
}

impl<'a> WalletSpend<'a> {
    pub(super) fn new(signer: &'a SignerCore, psbt: &Psbt) -> Result<Self, Error> {
        let transaction = psbt.unsigned_tx.clone();
        let creators = attached_creators(psbt)?;
        if creators.len() > MOST_CREATORS {
            return Err(Error::misuse("psbt", format!("replaces more than {MOST_CREATORS} transactions")));
        }
        let total = transaction.output.iter().map(|output| output.value).try_fold(Amount::ZERO, Amount::checked_add);
        let coin = |index: usize| match psbt.inputs[index].non_witness_utxo {
            Some(_) => spent_output(psbt, index, &format!("psbt.inputs[{index}]")).map(Coin::Proven),
            None => Ok(Coin::Unproven),
        };
        let coins: Vec<Coin> = (0..psbt.inputs.len()).map(coin).collect::<Result<_, Error>>()?;
        // LDK's claims do not name the key of their change, and pay no strangers. All other transactions name it, and a
        // search for their payees would derive every address.
        let (keys, is_claim) = (&signer.keys, coins.contains(&Coin::Unproven));
        let is_home = transaction.output.iter().zip(&psbt.outputs).map(|(output, described)| {
            signer.is_home_with(output, |script| {
                let search = || {
                    if is_claim { keys.owns_in(script, FREE_BRANCHES) } else { keys.owns_first(script, FREE_BRANCHES) }
                };
                let named = keys.wallet().owns_named(script, FREE_BRANCHES, &described.bip32_derivation);
                !signer.needs_sweep(script) && named.unwrap_or_else(search)
            })
        });
        Ok(Self {
            signer,
            total: total.ok_or_else(|| Error::misuse("psbt", "its outputs exceed 21 million bitcoin"))?,
            coins,
            is_home: is_home.collect(),
            exclusion: Exclusion::new(&transaction, &creators),
            transaction,
        })
    }

    /// Decides by the guard's records, and notes there what is paid.
    pub(super) fn decide(&self, draft: &mut Draft<'_>) -> Result<(), Error> {
        let commitment = self.commitment(draft)?;
        let claimed = |index: usize| commitment.as_ref().and_then(|own| self.claimed(own, index));
        let coin = |(index, coin): (usize, &Coin)| match &commitment {
            Some(own) if self.spends(own, index) => Coin::OfCommitment(claimed(index).unwrap_or(ANCHOR)),
            _ => coin.clone(),
        };
        let inputs: Vec<Coin> = self.coins.iter().enumerate().map(coin).collect();
        if inputs.contains(&Coin::Unproven) {
            // The records may lack the commitment that it spends.
            draft.check_sound()?;
        }
        let (limits, weight) = (&self.signer.rules, self.transaction.weight());
        let kept = self.transaction.output.iter().zip(&self.is_home).filter(|(_, is_home)| **is_home);
        let kept = kept.map(|(output, _)| output.clone()).collect();
        let fee = check_spend(limits, &Spend { inputs, outputs: self.total, kept, weight })?;
        let urgency = commitment.as_ref().map_or(Urgency::CanWait, |own| own.urgency);
        let leaves = |index: &usize| !self.is_home[*index] && claimed(*index).is_none();
        // The outputs come first, because their orders pay for the fee.
        self.pay_outputs(draft, (0..self.is_home.len()).filter(leaves).collect())?;
        Ok(fees::charge(draft, limits, &self.transaction.output, &self.exclusion, fee, urgency)?)
    }

    fn pay_outputs(&self, draft: &mut Draft<'_>, leaving: Vec<usize>) -> Result<(), Error> {
        let limits = &self.signer.rules;
        let txid = self.transaction.compute_txid();
        if draft.check_sound().is_ok() {
            // A withdrawal to a cold wallet needs no order, but carries one out.
            for (script, msat) in self.sums_msat((0..self.is_home.len()).filter(|index| self.is_home[*index])) {
                life::onchain::pay(draft, &self.exclusion, script, msat);
            }
        }
        if leaving.is_empty() {
            return Ok(());
        }
        outputs::check_payees(draft, leaving.len())?;
        let mut payments = vec![];
        for index in leaving {
            if let Some(keys_id) = funded_channel(draft, &self.transaction, txid, index)? {
                outputs::fund_channel(draft, limits, &self.transaction, index, &keys_id)?;
            } else {
                payments.push(index);
            }
        }
        for (script, msat) in self.sums_msat(payments) {
            self.signer.guard.listening().check(draft)?;
            outputs::pay(draft, self.signer.network, &self.exclusion, script, msat)?;
        }
        Ok(())
    }

    /// Returns how much these outputs pay to each script.
    fn sums_msat(&self, indexes: impl IntoIterator<Item = usize>) -> BTreeMap<&Script, u64> {
        let mut sums = BTreeMap::<&Script, u64>::new();
        for index in indexes {
            let TxOut { value, script_pubkey } = &self.transaction.output[index];
            let msat = sums.entry(script_pubkey).or_default();
            *msat = msat.saturating_add(value.to_sat().saturating_mul(1000));
        }
        sums
    }

    /// Finds our commitment that an input spends, if the request lacks that input's previous transaction.
    fn commitment(&self, draft: &Draft<'_>) -> Result<Option<OwnCommitment>, Error> {
        let Some(index) = self.coins.iter().position(|coin| *coin == Coin::Unproven) else { return Ok(None) };
        let txid = self.transaction.input[index].previous_output.txid;
        let spent = Bytes(txid.to_byte_array());
        for (keys_id, channel) in draft.channels() {
            for funding in &channel.fundings {
                let found = funding.holder.iter().find(|(_, commitment)| commitment.txid == spent);
                let Some((number, _)) = found else { continue };
                let parameters = recorded_parameters(funding)?;
                if !parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx() {
                    return Ok(None);
                }
                let second_level = match channel.holder.signed.is_some_and(|signed| signed <= *number) {
                    true => {
                        let own = self.signer.channel(&keys_id);
                        Some(own.keys.second_level_script(&parameters, CommitmentNumber::new("number", *number)?)?)
                    }
                    false => None,
                };
                let delay = parameters.as_holder_broadcastable().contest_delay();
                let is_known = !channel.lost && channel.ledger.has(Side::Holder, *number);
                let urgency =
                    if is_known && channel.ledger.is_settled() { Urgency::CanWait } else { Urgency::Deadline };
                return Ok(Some(OwnCommitment { txid, delay, second_level, urgency }));
            }
        }
        Ok(None)
    }

    /// Whether an input spends the anchor or an HTLC. Its sequence shows this, because spending our balance needs a
    /// longer delay.
    fn spends(&self, commitment: &OwnCommitment, index: usize) -> bool {
        let input = self.coins.get(index).zip(self.transaction.input.get(index));
        let Some((Coin::Unproven, TxIn { previous_output, sequence, .. })) = input else { return false };
        let unlocks_balance = sequence.is_height_locked() && sequence.0 & 0xffff >= u32::from(commitment.delay);
        // An HTLC's sequence is 1, and so may the delay be. No sweep of our balance is signed with such an output.
        let pays_second_level = self.transaction.output.get(index).is_some_and(|output| {
            !self.is_home[index] && commitment.second_level.as_ref() == Some(&output.script_pubkey)
        });
        previous_output.txid == commitment.txid && (!unlocks_balance || pays_second_level)
    }

    /// The value of the HTLC that an input claims. All of it goes to the output with the same index (BOLT 3).
    fn claimed(&self, commitment: &OwnCommitment, index: usize) -> Option<Amount> {
        let output = self.transaction.output.get(index).filter(|_| self.spends(commitment, index))?;
        (commitment.second_level.as_ref() == Some(&output.script_pubkey)).then_some(output.value)
    }
}

/// The channel that an output funds, if we open it and the peer has signed our first commitment. Then we can get
/// the money back.
pub(super) fn funded_channel(
    draft: &Draft<'_>,
    transaction: &Transaction,
    txid: Txid,
    index: usize,
) -> Result<Option<[u8; 32]>, Error> {
    let Ok(vout) = u16::try_from(index) else { return Ok(None) };
    let outpoint = FundingOutpoint { txid: Bytes(txid.to_byte_array()), vout };
    for keys_id in draft.channels_on(outpoint) {
        let channel = draft.channel(&keys_id);
        let countersigned = channel.funding(outpoint).filter(|funding| !channel.lost && !funding.holder.is_empty());
        let Some(funding) = countersigned else { continue };
        let parameters = recorded_parameters(funding)?;
        if parameters.is_outbound_from_holder && funding_output(&parameters)? == transaction.output[index] {
            return Ok(Some(keys_id));
        }
    }
    Ok(None)
}
