//! Decides who has spent an output of a closed channel, by whom the transaction pays.
//!
//! The txid proves nothing, because a replica chooses the transactions that the signer signs. Nor does the witness: a
//! block's header does not commit to it directly, and leaders leave it out.

use bitcoin::{OutPoint, ScriptBuf, Transaction, TxOut, hashes::Hash};

use super::{block::Block, progress::outpoint};
use crate::{
    channel::{Bytes, ChannelState, Funding, TxId},
    ledger::{FundingSpend, Listed, Side, WEIGHT_OF_CLAIM},
    sightings::{Fate, Output},
};

/// The scripts that pay the node.
pub trait Payees {
    /// Whether an output pays the node's wallet, or one of `rules.destinations`.
    fn pays_home(&self, output: &TxOut) -> bool;
    /// The script of our balance in the peer's commitments.
    fn to_remote(&self, funding: &Funding) -> Option<ScriptBuf>;
    /// The script that the second-level transactions on a commitment of ours pay, and whether the channel has anchors.
    fn second_level(&self, keys_id: &[u8; 32], funding: &Funding, number: u64) -> Option<(ScriptBuf, bool)>;
}

impl Output {
    /// The coin whose spend would change this output's fate. `closing` has closed the channel.
    pub(super) fn watched(&self, closing: TxId) -> Option<OutPoint> {
        match self.fate {
            Fate::Unspent => Some(outpoint(closing, self.index)),
            Fate::Moved { to: (txid, index), spent: None, .. } => Some(outpoint(txid, index)),
            _ => None,
        }
    }
}

/// Notices spends of the outputs of the transaction that closed the channel.
pub(super) fn see(channel: &mut ChannelState, keys_id: &[u8; 32], block: &Block, height: u32, payees: &impl Payees) {
    let Some((_, closing)) = channel.sightings.spent else { return };
    for i in 0..channel.sightings.outputs.len() {
        let mut output = channel.sightings.outputs[i];
        // A second-level transaction and its penalty can be in one block.
        while let Some(spend) = output.watched(closing).and_then(|coin| Spend::of(block, coin)) {
            output.fate = match (output.fate, output.htlc, channel.sightings.on_chain) {
                (Fate::Moved { height: moved, to, .. }, ..) => Fate::Moved { height: moved, to, spent: Some(height) },
                (_, Some(htlc), Some(FundingSpend::Commitment(Side::Holder, number))) => {
                    let is_ours = spend.is_our_second_level(channel, keys_id, number, &htlc, payees);
                    if is_ours { Fate::Ours(height) } else { Fate::Theirs(height) }
                }
                _ if !spend.is_peers_second_level(payees) => Fate::Ours(height),
                (_, Some(_), _) => Fate::Theirs(height),
                (_, None, _) => Fate::Moved { height, to: (spend.txid, spend.input as u32), spent: None },
            };
        }
        channel.sightings.outputs[i] = output;
    }
}

/// An input of a confirmed transaction. A second-level transaction pays each HTLC to the output with the input's index.
struct Spend<'a> {
    txid: TxId,
    transaction: &'a Transaction,
    input: usize,
}

impl<'a> Spend<'a> {
    fn of(block: &'a Block, coin: OutPoint) -> Option<Self> {
        let (txid, transaction) = block.transactions.get_key_value(block.spends.get(&coin)?)?;
        let input = transaction.input.iter().position(|input| input.previous_output == coin)?;
        Some(Self { txid: Bytes(txid.to_byte_array()), transaction, input })
    }

    /// The peer needs our signature to spend an HTLC of its own commitment. That fixes the sequence and the output. All
    /// else that we sign for it pays the node.
    fn is_peers_second_level(&self, payees: &impl Payees) -> bool {
        let is_delayed = |output: &TxOut| output.script_pubkey.is_p2wsh() && !payees.pays_home(output);
        self.transaction.input[self.input].sequence.0 <= 1
            && self.transaction.output.get(self.input).is_some_and(is_delayed)
    }

    /// The peer can spend an HTLC of our commitment with any transaction. So only one that pays us all of it is ours.
    fn is_our_second_level(
        &self,
        channel: &ChannelState,
        keys_id: &[u8; 32],
        number: u64,
        htlc: &Listed,
        payees: &impl Payees,
    ) -> bool {
        let funding = channel.fundings.iter().find(|funding| funding.holder.contains_key(&number));
        let Some((script, anchors)) = funding.and_then(|funding| payees.second_level(keys_id, funding, number)) else {
            return false;
        };
        let Some(output) = self.transaction.output.get(self.input) else { return false };
        // Without anchors, the HTLC pays the fee. Earlier versions did not record its rate.
        let fee_sat = match (anchors, channel.endorsements.get(&number)) {
            (false, _) if self.transaction.output.len() > 1 => return false,
            (false, Some(endorsement)) => u64::from(endorsement.feerate_sat_per_kw) * WEIGHT_OF_CLAIM / 1000,
            (false, None) => u64::MAX,
            (true, _) => 0,
        };
        output.script_pubkey == script && output.value.to_sat().saturating_add(fee_sat) >= htlc.amount_msat / 1000
    }
}
