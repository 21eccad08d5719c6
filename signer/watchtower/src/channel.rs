//! One channel, as the guard knows it, and our newest commitment, rebuilt from that.

use std::sync::Arc;

use bitcoin::{
    Amount, OutPoint, Transaction, Weight,
    ecdsa::Signature as WithSighash,
    hashes::Hash,
    secp256k1::{PublicKey, ecdsa::Signature},
};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentFields, CommitmentNumber},
};
use holdfast_signer_keys::{ChannelKeys, NodeKeys, secp};
use holdfast_signer_rules::{
    channel::{Bytes, ChannelState, Funding},
    ledger::{FundingSpend, Listed, Side},
};
use lightning::{
    ln::chan_utils::{
        ChannelTransactionParameters, CommitmentTransaction, CounterpartyChannelTransactionParameters,
        FUNDING_TRANSACTION_WITNESS_WEIGHT, HTLCOutputInCommitment, TxCreationKeys, get_keyed_anchor_redeemscript,
        make_funding_redeemscript,
    },
    types::payment::PaymentHash,
};

use super::bid::Bid;
use crate::recorded_parameters;

/// A channel with a single funding output.
pub struct Channel {
    pub id: [u8; 32],
    pub outpoint: OutPoint,
    pub keys: ChannelKeys,
    pub parameters: ChannelTransactionParameters,
    pub peer: CounterpartyChannelTransactionParameters,
    pub funding: Funding,
    pub state: Arc<ChannelState>,
}

/// Our newest commitment, with the peer's signature and without ours.
pub struct HalfSigned {
    pub number: CommitmentNumber,
    pub commitment: CommitmentTransaction,
    pub signature: Signature,
}

impl HalfSigned {
    pub fn unsigned(&self) -> &Transaction {
        &self.commitment.trust().built_transaction().transaction
    }

    /// The commitment's weight with all signatures.
    pub fn weight(&self) -> Weight {
        // The marker and the flag of segwit weigh 2.
        self.unsigned().weight() + Weight::from_wu(FUNDING_TRANSACTION_WITNESS_WEIGHT + 2)
    }
}

impl Channel {
    pub fn new(node: &NodeKeys, id: [u8; 32], state: Arc<ChannelState>) -> Result<Self, Error> {
        let [funding] = &state.fundings[..] else {
            return Err(Error::Internal("the channel must have one funding output".into()));
        };
        let (funding, parameters) = (funding.clone(), recorded_parameters(funding)?);
        let (Some(outpoint), Some(peer)) = (parameters.funding_outpoint, parameters.counterparty_parameters.clone())
        else {
            return Err(Error::Internal("recorded parameters: are incomplete".into()));
        };
        let (outpoint, keys) = (outpoint.into_bitcoin_outpoint(), node.channel(&id));
        Ok(Self { id, outpoint, keys, parameters, peer, funding, state })
    }

    pub fn has_anchors(&self) -> bool {
        self.parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx()
    }

    /// The error says why there is none that we could publish.
    pub fn newest_commitment(&self) -> Result<HalfSigned, String> {
        let newest = self.state.endorsements.last_key_value();
        let (number, endorsement) = newest.ok_or("it was last used before the signer kept the peer's signatures")?;
        let htlcs = endorsement.with_output(self.state.ledger.pending(FundingSpend::Commitment(Side::Holder, *number)));
        let number = CommitmentNumber::new("number", *number).map_err(|error| error.to_string())?;
        let fields = CommitmentFields {
            number,
            per_commitment_point: self.keys.per_commitment_point(number),
            to_broadcaster_sat: endorsement.to_holder_sat,
            to_countersignatory_sat: endorsement.to_counterparty_sat,
            feerate_sat_per_kw: endorsement.feerate_sat_per_kw,
            htlcs: htlcs.iter().map(|listed| htlc(listed, Side::Holder)).collect(),
        };
        let commitment = fields.build(&self.parameters.as_holder_broadcastable(), secp());
        let commitment = commitment.map_err(|error| error.to_string())?;
        let recorded = self.funding.holder.get(&number.get()).map(|recorded| recorded.txid);
        let signature = endorsement.signatures.first().and_then(|bytes| Signature::from_compact(&bytes.0).ok());
        match signature {
            Some(signature) if recorded == Some(Bytes(commitment.trust().txid().to_byte_array())) => {
                Ok(HalfSigned { number, commitment, signature })
            }
            _ => Err("its record does not match the commitment that the peer has signed".into()),
        }
    }

    /// Our commitment with both signatures.
    pub fn publishable(&self, half_signed: &HalfSigned, ours: Signature) -> Transaction {
        let mut transaction = half_signed.unsigned().clone();
        let keys = [self.parameters.holder_pubkeys.funding_pubkey, self.peer.pubkeys.funding_pubkey];
        let mut signatures = [(keys[0].serialize(), ours), (keys[1].serialize(), half_signed.signature)];
        signatures.sort_by_key(|(key, _)| *key);
        let witness = &mut transaction.input[0].witness;
        // OP_CHECKMULTISIG pops one extra element.
        witness.push(b"");
        signatures.iter().for_each(|(_, of)| witness.push_ecdsa_signature(&WithSighash::sighash_all(*of)));
        witness.push(make_funding_redeemscript(&keys[0], &keys[1]));
        transaction
    }

    /// Our anchor, if the commitment has one.
    pub fn anchor(&self, newest: &HalfSigned) -> Option<OutPoint> {
        let script = get_keyed_anchor_redeemscript(&self.parameters.holder_pubkeys.funding_pubkey).to_p2wsh();
        let (vout, _) = (0..).zip(&newest.unsigned().output).find(|(_, output)| output.script_pubkey == script)?;
        Some(OutPoint { txid: newest.commitment.trust().txid(), vout })
    }

    /// Whether our commitment pays less than the bid, and a child can add to that.
    pub fn needs_child(&self, newest: &HalfSigned, bid: &Bid) -> bool {
        self.has_anchors() && bid.fee(newest.weight()) > self.fee_of(newest.unsigned())
    }

    /// The fee of a transaction that spends the funding output.
    pub fn fee_of(&self, closing: &Transaction) -> Amount {
        let paid = closing.output.iter().map(|output| output.value).sum();
        Amount::from_sat(self.parameters.channel_value_satoshis).checked_sub(paid).unwrap_or(Amount::ZERO)
    }

    /// The keys of a commitment of this side.
    pub fn keys_of(&self, side: Side, point: &PublicKey) -> TxCreationKeys {
        let (ours, theirs) = (&self.parameters.holder_pubkeys, &self.peer.pubkeys);
        let (broadcaster, other) = if side == Side::Holder { (ours, theirs) } else { (theirs, ours) };
        TxCreationKeys::from_channel_static_keys(point, broadcaster, other, secp())
    }
}

/// An HTLC as the commitments of this side list it.
pub(super) fn htlc(listed: &Listed, side: Side) -> HTLCOutputInCommitment {
    HTLCOutputInCommitment {
        offered: listed.outgoing == (side == Side::Holder),
        amount_msat: listed.amount_msat,
        cltv_expiry: listed.expiry,
        payment_hash: PaymentHash(listed.hash.0),
        transaction_output_index: None,
    }
}
