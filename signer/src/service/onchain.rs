//! `onchain-outputs`: money on the chain stays with the node, goes into its channels, or goes where an operator
//! ordered. The daily allowance pays for the rest. `funding-max`: limits what goes into channels in a day.

use std::collections::BTreeMap;

use bitcoin::{Address, Amount, OutPoint, Psbt, Script, ScriptBuf, Transaction, TxIn, TxOut, Txid, hashes::Hash};
use holdfast_proto::{error::Error, lightning::CommitmentNumber};

use super::{
    channels::recorded_parameters,
    fees,
    settle::{REPLACEABLE_MS, note, noted_msat, now_ms, take_allowance, use_pass, valid_order},
    signer::SignerCore,
};
use crate::{
    guard::Draft,
    keys::{ANCHOR, funding_output, spent_output},
    rules::{
        Refusal, Rule,
        channel::{Bytes, FundingOutpoint},
        ledger::Side,
        orders::{Kind, Order, Purpose},
        pass::Pass,
        wallet::{Coin, Spend, Urgency, check_spend},
    },
};

/// How many others a transaction may pay. The node pays one.
const MOST_PAYEES: usize = 20;

impl SignerCore {
    /// Checks that a transaction only brings money home.
    pub(super) fn check_claim(&self, transaction: &Transaction) -> Result<(), Refusal> {
        match transaction.output.iter().find(|output| !self.is_home(output)) {
            Some(TxOut { value, script_pubkey }) => Rule::OnchainOutputs.refuse(format!(
                "it pays {value} to {}, which is neither the node's own nor in rules.destinations",
                self.payee(script_pubkey)
            )),
            None => Ok(()),
        }
    }

    /// Whether an output is worth nothing, or pays the node itself or one of `rules.destinations`. Asks the wallet
    /// last, because its first search takes a second or two.
    fn is_home(&self, output: &TxOut) -> bool {
        let script = &output.script_pubkey;
        output.value == Amount::ZERO || self.rules.is_destination(script) || self.keys.owns(script)
    }

    /// A script as people know it.
    pub(super) fn payee(&self, script: &Script) -> String {
        let address = Address::from_script(script, self.network);
        address.map_or_else(|_| script.to_hex_string(), |address| address.to_string())
    }
}

/// A transaction that spends the wallet's coins.
pub(super) struct WalletSpend<'a> {
    signer: &'a SignerCore,
    transaction: Transaction,
    /// The sum of all outputs.
    total: Amount,
    /// What the inputs spend, as far as the request proves it.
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
        let total = transaction.output.iter().map(|output| output.value).try_fold(Amount::ZERO, Amount::checked_add);
        let coin = |index: usize| match psbt.inputs[index].non_witness_utxo {
            Some(_) => spent_output(psbt, index, &format!("psbt.inputs[{index}]")).map(Coin::Proven),
            None => Ok(Coin::Unproven),
        };
        let wallet = signer.keys.wallet();
        let is_home = transaction.output.iter().zip(&psbt.outputs).map(|(output, described)| {
            wallet.derives(&output.script_pubkey, &described.bip32_derivation) || signer.is_home(output)
        });
        Ok(Self {
            signer,
            total: total.ok_or_else(|| Error::misuse("psbt", "its outputs exceed 21 million bitcoin"))?,
            coins: (0..psbt.inputs.len()).map(coin).collect::<Result<_, Error>>()?,
            is_home: is_home.collect(),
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
        let fee = check_spend(limits, &Spend { inputs, outputs: self.total, weight })?;
        let urgency = commitment.as_ref().map_or(Urgency::CanWait, |own| own.urgency);
        fees::charge(draft, limits, &self.transaction, fee, urgency)?;

        let leaves = |index: &usize| !self.is_home[*index] && claimed(*index).is_none();
        let leaving: Vec<usize> = (0..self.is_home.len()).filter(leaves).collect();
        if leaving.is_empty() {
            return Ok(());
        }
        draft.check_sound()?;
        draft.node().check_pause()?;
        if leaving.len() > MOST_PAYEES {
            let why = format!("the transaction pays {} others, the limit is {MOST_PAYEES}", leaving.len());
            return Ok(Rule::OnchainOutputs.refuse(why)?);
        }
        let mut payments: BTreeMap<&Script, u64> = BTreeMap::new();
        for index in leaving {
            if self.funds_channel(draft, index)? {
                self.count_funding(draft, index)?;
            } else {
                let TxOut { value, script_pubkey } = &self.transaction.output[index];
                let msat = payments.entry(script_pubkey).or_default();
                *msat = msat.saturating_add(value.to_sat().saturating_mul(1000));
            }
        }
        let now_ms = now_ms();
        for (script, msat) in payments {
            self.pay(draft, script, msat, now_ms)?;
        }
        Ok(())
    }

    /// The commitment of ours that an input spends whose previous transaction is missing.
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

    /// Whether an input spends the anchor or an HTLC. Its sequence tells, because our balance needs a longer one.
    fn spends(&self, commitment: &OwnCommitment, index: usize) -> bool {
        let input = self.coins.get(index).zip(self.transaction.input.get(index));
        let Some((Coin::Unproven, TxIn { previous_output, sequence, .. })) = input else { return false };
        let unlocks_balance = sequence.is_height_locked() && sequence.0 & 0xffff >= u32::from(commitment.delay);
        previous_output.txid == commitment.txid && !unlocks_balance
    }

    /// The value of the HTLC that an input claims. All of it goes to the output with the same index (BOLT 3).
    fn claimed(&self, commitment: &OwnCommitment, index: usize) -> Option<Amount> {
        let output = self.transaction.output.get(index).filter(|_| self.spends(commitment, index))?;
        (commitment.second_level.as_ref() == Some(&output.script_pubkey)).then_some(output.value)
    }

    /// Whether an output funds a channel that we open, and the peer has signed our first commitment. Then we can get
    /// the money back.
    fn funds_channel(&self, draft: &Draft<'_>, index: usize) -> Result<bool, Error> {
        let Ok(vout) = u16::try_from(index) else { return Ok(false) };
        let outpoint = FundingOutpoint { txid: Bytes(self.transaction.compute_txid().to_byte_array()), vout };
        for (_, channel) in draft.channels().filter(|(_, channel)| !channel.lost) {
            let countersigned = channel.funding(outpoint).filter(|funding| !funding.holder.is_empty());
            let Some(funding) = countersigned else { continue };
            let parameters = recorded_parameters(funding)?;
            if parameters.is_outbound_from_holder && funding_output(&parameters)? == self.transaction.output[index] {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds a funding output to today's. Money in a channel can be locked for weeks, and pays the channel's fees.
    fn count_funding(&self, draft: &mut Draft<'_>, index: usize) -> Result<(), Refusal> {
        let (now_ms, sat) = (now_ms(), self.transaction.output[index].value.to_sat());
        let funded = Purpose::funded(&OutPoint::new(self.transaction.compute_txid(), index as u32));
        if valid_order(draft, &funded, now_ms).is_some() {
            return Ok(());
        }
        let pass = Pass { purpose: Purpose::funding(sat), msat: sat.saturating_mul(1000) };
        if !use_pass(draft, &pass) {
            let (mut today, limit) = (draft.spending().on(now_ms), self.signer.rules.daily_funding_sat);
            today.funded_msat = today.funded_msat.saturating_add(pass.msat);
            if today.funded_msat / 1000 > limit {
                let why = format!("today's new channels would exceed {limit} sat (rules.daily_funding_sat)");
                return pass.refuse(Rule::FundingMax, why);
            }
            draft.set_spending(today);
        }
        note(draft, funded, 0, REPLACEABLE_MS, now_ms);
        Ok(())
    }

    /// Lets an operator's order pay, and the daily allowance what is missing.
    fn pay(&self, draft: &mut Draft<'_>, script: &Script, msat: u64, now_ms: u64) -> Result<(), Refusal> {
        // Only one transaction can spend a coin. So the same payment costs nothing more with a higher fee, or when it
        // is signed again.
        let coins: Vec<Purpose> =
            self.transaction.input.iter().map(|input| Purpose::paid(&input.previous_output, script)).collect();
        let paid = coins.iter().filter_map(|coin| valid_order(draft, coin, now_ms));
        let paid_msat = paid.fold(0, |sum: u64, paid| sum.saturating_add(paid.left_msat));
        let more_msat = msat.saturating_sub(paid_msat);
        let Some(first) = coins.first().filter(|_| more_msat > 0) else { return Ok(()) };

        let payout = Purpose::payout(script);
        let order = valid_order(draft, &payout, now_ms).filter(|order| order.kind == Kind::Ordered);
        let ordered_msat = order.map_or(0, |order| order.left_msat.min(more_msat));
        if let Some(order) = order {
            let left_msat = order.left_msat - ordered_msat;
            draft.set_order(payout, Some(Order { left_msat, ..order }), now_ms);
        }
        take_allowance(draft, more_msat - ordered_msat, now_ms).or_else(|shortfall| {
            let why = format!("the payment to {} {shortfall}", self.signer.payee(script));
            Pass { purpose: payout, msat: more_msat }.refuse(Rule::OnchainOutputs, why)
        })?;
        let total_msat = noted_msat(draft, first, now_ms).saturating_add(more_msat);
        note(draft, *first, total_msat, REPLACEABLE_MS, now_ms);
        Ok(())
    }
}
