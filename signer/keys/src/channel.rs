//! A channel's keys, and every signature that LDK can request with them.
//!
//! Each function builds what its signature commits to from the channel's parameters, and the whole transaction if
//! possible. The signer's rules have decided beforehand that the signature is allowed.

use std::{cell::LazyCell, sync::Arc};

use bitcoin::{
    Amount, ScriptBuf, Transaction, TxOut, Txid,
    hashes::{Hash, sha256, sha256d},
    secp256k1::{Message, PublicKey, Scalar, ecdsa::Signature},
};
use holdfast_proto::{error::Error, lightning::CommitmentNumber};
use lightning::{
    ln::{
        chan_utils::{
            BuiltCommitmentTransaction, ChannelPublicKeys, ChannelTransactionParameters, ClosingTransaction,
            CommitmentTransaction, CounterpartyChannelTransactionParameters, DirectedChannelTransactionParameters,
            HTLCOutputInCommitment, TxCreationKeys, build_commitment_secret, build_htlc_transaction,
            derive_private_key, derive_private_revocation_key, get_commitment_transaction_number_obscure_factor,
            get_htlc_redeemscript, get_keyed_anchor_redeemscript, get_revokeable_redeemscript, htlc_success_tx_weight,
            htlc_timeout_tx_weight, make_funding_redeemscript,
        },
        channel_keys::{DelayedPaymentBasepoint, HtlcBasepoint, RevocationBasepoint},
        msgs::UnsignedChannelAnnouncement,
    },
    sign::compute_funding_key_tweak,
    util::ser::Writeable,
};
use zeroize::Zeroizing;

use super::{
    base::{BaseKeys, ChannelSecrets},
    secp::secp,
    secret::Secret,
    sign::{p2wsh_sighash, sign, sign_p2wsh},
    verify::{CommitmentSignatures, second_level_sighash},
};

/// Value of an anchor output (BOLT 3).
pub const ANCHOR: Amount = Amount::from_sat(330);

/// One channel's keys. The secret ones are derived for each use and then overwritten, so that memory never holds those
/// of an idle channel.
pub struct ChannelKeys {
    secrets: Arc<ChannelSecrets>,
    id: [u8; 32],
    public: ChannelPublicKeys,
}

/// A request to sign a second-level HTLC transaction on a holder commitment.
pub struct HolderHtlc<'a> {
    pub transaction: &'a Transaction,
    pub input: usize,
    pub number: CommitmentNumber,
    pub commitment_txid: Txid,
    pub feerate_sat_per_kw: u32,
    pub htlc: HTLCOutputInCommitment,
}

/// A second-level HTLC transaction that was checked and may be signed.
pub struct SecondLevel {
    point: PublicKey,
    sighash: Message,
}

impl ChannelKeys {
    pub(super) fn new(secrets: Arc<ChannelSecrets>, id: [u8; 32]) -> Self {
        let base = secrets.derive(&id);
        let public = ChannelPublicKeys {
            funding_pubkey: base.funding.public_key(),
            revocation_basepoint: RevocationBasepoint(base.revocation.public_key()),
            payment_point: base.payment.public_key(),
            delayed_payment_basepoint: DelayedPaymentBasepoint(base.delayed_payment.public_key()),
            htlc_basepoint: HtlcBasepoint(base.htlc.public_key()),
        };
        Self { secrets, id, public }
    }

    fn base(&self) -> Box<BaseKeys> {
        self.secrets.derive(&self.id)
    }

    /// The channel's public keys, or those after a splice of `splice_parent`.
    pub fn public_keys(&self, splice_parent: Option<Txid>) -> ChannelPublicKeys {
        match splice_parent {
            None => self.public.clone(),
            Some(_) => {
                ChannelPublicKeys { funding_pubkey: self.funding(splice_parent).public_key(), ..self.public.clone() }
            }
        }
    }

    /// Whether these public keys are this channel's, with either form of the payment key.
    pub fn owns(&self, public: &ChannelPublicKeys, splice_parent: Option<Txid>) -> bool {
        let ours = self.public_keys(splice_parent);
        *public == ours || *public == ChannelPublicKeys { payment_point: self.base().payment_v1.public_key(), ..ours }
    }

    /// Both forms of the payment key, the newer first.
    pub(super) fn payment_keys(&self) -> [Secret; 2] {
        let base = self.base();
        [&base.payment, &base.payment_v1].map(|key| Secret::new(*key.expose()))
    }

    pub(super) fn delayed_payment_key(&self, point: &PublicKey) -> Secret {
        Secret::new(derive_private_key(secp(), point, self.base().delayed_payment.expose()))
    }

    fn htlc_key(&self, point: &PublicKey) -> Secret {
        // BOLT 3. LDK's function would compute the basepoint again.
        let tweak = sha256::Hash::hash(&[point.serialize(), self.public.htlc_basepoint.0.serialize()].concat());
        let tweak = Scalar::from_be_bytes(tweak.to_byte_array()).expect("a hash is a scalar");
        Secret::new(self.base().htlc.expose().add_tweak(&tweak).expect("the tweak is not the key's inverse"))
    }

    fn funding(&self, splice_parent: Option<Txid>) -> Secret {
        let keys = self.base();
        let base = keys.funding.expose();
        match splice_parent {
            None => Secret::new(*base),
            // The tweak is a hash, and equals the key's inverse with a probability of 2^-256.
            Some(txid) => Secret::new(
                base.add_tweak(&compute_funding_key_tweak(base, &txid)).expect("the tweak is not the key's inverse"),
            ),
        }
    }

    /// The secret that revokes the holder commitment `number`.
    pub fn per_commitment_secret(&self, number: CommitmentNumber) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(build_commitment_secret(&self.base().commitment_seed, number.to_ldk()))
    }

    pub fn per_commitment_point(&self, number: CommitmentNumber) -> PublicKey {
        let secret = self.per_commitment_secret(number);
        let key = bitcoin::secp256k1::SecretKey::from_slice(secret.as_slice());
        // A hash is not a valid key with a probability of 2^-127. LDK would panic as well.
        Secret::new(key.expect("a hash is a key")).public_key()
    }

    pub fn sign_counterparty_commitment(
        &self,
        parameters: &ChannelTransactionParameters,
        commitment: &CommitmentTransaction,
    ) -> Result<CommitmentSignatures, Error> {
        let trusted = commitment.trust();
        let key = LazyCell::new(|| self.htlc_key(&commitment.per_commitment_point()));
        let public = trusted.keys().countersignatory_htlc_key.to_public_key();
        let htlcs = commitment
            .nondust_htlcs()
            .iter()
            .map(|htlc| {
                let directed = parameters.as_counterparty_broadcastable();
                sign(&second_level_sighash(&directed, commitment, htlc)?, &key, &public)
            })
            .collect::<Result<_, _>>()?;
        Ok(CommitmentSignatures { commitment: self.sign_commitment(parameters, trusted.built_transaction())?, htlcs })
    }

    pub fn sign_holder_commitment(
        &self,
        parameters: &ChannelTransactionParameters,
        commitment: &CommitmentTransaction,
    ) -> Result<Signature, Error> {
        self.sign_commitment(parameters, commitment.trust().built_transaction())
    }

    fn sign_commitment(
        &self,
        parameters: &ChannelTransactionParameters,
        built: &BuiltCommitmentTransaction,
    ) -> Result<Signature, Error> {
        self.sign_funding_input(parameters, &built.transaction, 0)
    }

    pub fn sign_closing(
        &self,
        parameters: &ChannelTransactionParameters,
        closing: &ClosingTransaction,
    ) -> Result<Signature, Error> {
        self.sign_funding_input(parameters, closing.trust().built_transaction(), 0)
    }

    fn sign_funding_input(
        &self,
        parameters: &ChannelTransactionParameters,
        transaction: &Transaction,
        input: usize,
    ) -> Result<Signature, Error> {
        let key = self.funding(parameters.splice_parent_funding_txid);
        let public = self.public_keys(parameters.splice_parent_funding_txid).funding_pubkey;
        let script = make_funding_redeemscript(&public, &counterparty(parameters)?.pubkeys.funding_pubkey);
        let value = Amount::from_sat(parameters.channel_value_satoshis);
        sign(&p2wsh_sighash(transaction, input, &script, value)?, &key, &public)
    }

    /// Checks that the transaction claims an HTLC of ours as BOLT 3 prescribes. With zero-fee anchors, it may have more
    /// inputs and outputs than the pair that the counterparty signed.
    pub fn second_level(
        &self,
        parameters: &ChannelTransactionParameters,
        request: &HolderHtlc,
    ) -> Result<SecondLevel, Error> {
        let HolderHtlc { transaction, input, .. } = *request;
        let point = self.per_commitment_point(request.number);
        let (keys, delay) = holder_keys(parameters, &point)?;
        let channel_type = &parameters.channel_type_features;
        let anchors = channel_type.supports_anchors_zero_fee_htlc_tx();

        let spent = transaction.input[input].previous_output;
        if spent.txid != request.commitment_txid {
            return Err(Error::misuse("input_index", "the input does not spend the commitment named"));
        }
        let htlc = HTLCOutputInCommitment { transaction_output_index: Some(spent.vout), ..request.htlc.clone() };
        let weight =
            if htlc.offered { htlc_timeout_tx_weight(channel_type) } else { htlc_success_tx_weight(channel_type) };
        let feerate = if anchors { 0 } else { request.feerate_sat_per_kw };
        if htlc.to_bitcoin_amount().to_sat() < u64::from(feerate) * weight / 1000 {
            return Err(Error::misuse("htlc.amount_msat", "does not pay for its own second-level transaction"));
        }
        let expected = build_htlc_transaction(
            &request.commitment_txid,
            feerate,
            delay,
            &htlc,
            channel_type,
            &keys.broadcaster_delayed_payment_key,
            &keys.revocation_key,
        );
        let same = if anchors {
            let sequence = transaction.input[input].sequence;
            transaction.version == expected.version
                && sequence == expected.input[0].sequence
                && transaction.output.get(input) == expected.output.first()
        } else {
            *transaction == expected
        };
        if !same {
            return Err(Error::misuse("transaction", "is not the second-level transaction of this HTLC"));
        }
        let script = get_htlc_redeemscript(&htlc, channel_type, &keys);
        Ok(SecondLevel { point, sighash: p2wsh_sighash(transaction, input, &script, htlc.to_bitcoin_amount())? })
    }

    /// The script that each second-level transaction on our commitment `number` pays to.
    pub fn second_level_script(
        &self,
        parameters: &ChannelTransactionParameters,
        number: CommitmentNumber,
    ) -> Result<ScriptBuf, Error> {
        let (keys, delay) = holder_keys(parameters, &self.per_commitment_point(number))?;
        let script = get_revokeable_redeemscript(&keys.revocation_key, delay, &keys.broadcaster_delayed_payment_key);
        Ok(script.to_p2wsh())
    }

    pub fn sign_second_level(&self, of: &SecondLevel) -> Result<Signature, Error> {
        let key = self.htlc_key(&of.point);
        sign(&of.sighash, &key, &key.public_key())
    }

    /// Signs a claim on an HTLC output of the counterparty's commitment, with the preimage or after its timeout.
    pub fn sign_counterparty_htlc(
        &self,
        parameters: &ChannelTransactionParameters,
        transaction: &Transaction,
        input: usize,
        amount: Amount,
        point: &PublicKey,
        htlc: &HTLCOutputInCommitment,
    ) -> Result<Signature, Error> {
        let keys = counterparty_keys(parameters, point)?;
        let script = get_htlc_redeemscript(htlc, &parameters.channel_type_features, &keys);
        sign_p2wsh(transaction, input, &script, amount, &self.htlc_key(point))
    }

    /// Signs a claim on an output of a counterparty commitment that `secret` revokes: the HTLC if one is given, or else
    /// the delayed output (of the commitment, or of a second-level transaction on it).
    pub fn sign_justice(
        &self,
        parameters: &ChannelTransactionParameters,
        transaction: &Transaction,
        input: usize,
        amount: Amount,
        secret: &Secret,
        htlc: Option<&HTLCOutputInCommitment>,
    ) -> Result<Signature, Error> {
        let keys = counterparty_keys(parameters, &secret.public_key())?;
        let script = match htlc {
            Some(htlc) => get_htlc_redeemscript(htlc, &parameters.channel_type_features, &keys),
            None => get_revokeable_redeemscript(
                &keys.revocation_key,
                parameters.holder_selected_contest_delay,
                &keys.broadcaster_delayed_payment_key,
            ),
        };
        let key = Secret::new(derive_private_revocation_key(secp(), secret.expose(), self.base().revocation.expose()));
        sign_p2wsh(transaction, input, &script, amount, &key)
    }

    /// Signs an input that spends our anchor on our commitment.
    pub fn sign_anchor(
        &self,
        parameters: &ChannelTransactionParameters,
        transaction: &Transaction,
        input: usize,
    ) -> Result<Signature, Error> {
        let key = self.funding(parameters.splice_parent_funding_txid);
        let script = get_keyed_anchor_redeemscript(&key.public_key());
        sign_p2wsh(transaction, input, &script, ANCHOR, &key)
    }

    /// Signs a `channel_announcement` with the funding key (BOLT 7).
    pub fn sign_announcement(
        &self,
        parameters: &ChannelTransactionParameters,
        announcement: &UnsignedChannelAnnouncement,
    ) -> Result<Signature, Error> {
        let key = self.funding(parameters.splice_parent_funding_txid);
        let digest = sha256d::Hash::hash(&announcement.encode());
        sign(&Message::from_digest(digest.to_byte_array()), &key, &key.public_key())
    }
}

/// The output that funds a channel with these parameters: exactly the 2-of-2 of both funding keys, exactly its value.
pub fn funding_output(parameters: &ChannelTransactionParameters) -> Result<TxOut, Error> {
    let keys = (&parameters.holder_pubkeys.funding_pubkey, &counterparty(parameters)?.pubkeys.funding_pubkey);
    Ok(TxOut {
        value: Amount::from_sat(parameters.channel_value_satoshis),
        script_pubkey: make_funding_redeemscript(keys.0, keys.1).to_p2wsh(),
    })
}

/// Reads the number of the commitment that spends the channel's funding. Returns `None` for a cooperative close.
pub fn commitment_number(parameters: &ChannelTransactionParameters, transaction: &Transaction) -> Option<u64> {
    let (sequence, lock_time) = (transaction.input.first()?.sequence.0, transaction.lock_time.to_consensus_u32());
    if (sequence >> 24, lock_time >> 24) != (0x80, 0x20) {
        return None;
    }
    let obscured = u64::from(sequence & 0xff_ffff) << 24 | u64::from(lock_time & 0xff_ffff);
    let factor = get_commitment_transaction_number_obscure_factor(
        &parameters.holder_pubkeys.payment_point,
        &parameters.counterparty_parameters.as_ref()?.pubkeys.payment_point,
        parameters.is_outbound_from_holder,
    );
    Some(obscured ^ factor)
}

/// The scripts of the outputs that HTLCs have in the commitment with this point.
pub fn htlc_scripts(
    parameters: &DirectedChannelTransactionParameters,
    point: &PublicKey,
    htlcs: impl Iterator<Item = HTLCOutputInCommitment>,
) -> Vec<ScriptBuf> {
    let (broadcaster, other) = (parameters.broadcaster_pubkeys(), parameters.countersignatory_pubkeys());
    let keys = TxCreationKeys::from_channel_static_keys(point, broadcaster, other, secp());
    htlcs.map(|htlc| get_htlc_redeemscript(&htlc, parameters.channel_type_features(), &keys).to_p2wsh()).collect()
}

fn counterparty(parameters: &ChannelTransactionParameters) -> Result<&CounterpartyChannelTransactionParameters, Error> {
    parameters.counterparty_parameters.as_ref().ok_or_else(|| Error::misuse("parameters", "lack the counterparty's"))
}

/// The keys of a commitment of ours, and how long we wait for its delayed outputs.
fn holder_keys(parameters: &ChannelTransactionParameters, point: &PublicKey) -> Result<(TxCreationKeys, u16), Error> {
    let counterparty = counterparty(parameters)?;
    let (ours, theirs) = (&parameters.holder_pubkeys, &counterparty.pubkeys);
    let keys = TxCreationKeys::from_channel_static_keys(point, ours, theirs, secp());
    Ok((keys, counterparty.selected_contest_delay))
}

/// The keys of a counterparty commitment.
fn counterparty_keys(parameters: &ChannelTransactionParameters, point: &PublicKey) -> Result<TxCreationKeys, Error> {
    let counterparty = &counterparty(parameters)?.pubkeys;
    Ok(TxCreationKeys::from_channel_static_keys(point, counterparty, &parameters.holder_pubkeys, secp()))
}
