//! LDK's signer for one channel: a handle to the remote signer.

use std::sync::{Arc, OnceLock, atomic::Ordering};

use bitcoin::{
    Transaction, Txid,
    hashes::Hash,
    secp256k1::{All, PublicKey, Secp256k1, SecretKey, ecdsa::Signature},
};
use holdfast_proto::{
    Message, call_digest,
    error::Error,
    lightning::public_keys_to_ldk,
    lightning::{ChannelRef, CommitmentFields, CommitmentNumber, htlc_to_wire, parameters_to_wire, parse},
    signer::v1::{self, step::Call, step_answer::Answer},
};
use lightning::{
    chain::transaction::OutPoint,
    ln::{
        chan_utils::{
            ChannelPublicKeys, ChannelTransactionParameters, ClosingTransaction, CommitmentTransaction,
            HTLCOutputInCommitment, HolderCommitmentTransaction,
        },
        msgs::UnsignedChannelAnnouncement,
    },
    sign::{ChannelSigner, HTLCDescriptor, ecdsa::EcdsaChannelSigner},
    types::payment::PaymentPreimage,
    util::ser::Writeable,
};

use crate::{
    points::Known,
    session::{Refused, Session, not_ours},
    steps::Steps,
    transport::Transport,
    wire::{signature, without_witnesses},
};

/// Signs for one channel, identified by its `channel_keys_id`.
///
/// `Err` always means that a rule of the signer refused. For calls that cannot fail in LDK (points, public keys,
/// splices), a refusal ends the process instead.
#[derive(Clone)]
pub struct RemoteChannelSigner {
    /// Empty while its keys are [pending](crate::PendingKeys).
    pub(crate) bound: Arc<OnceLock<Bound>>,
    pub(crate) keys_id: [u8; 32],
}

/// A channel's connection to the signer, in one term.
#[derive(Clone)]
pub(crate) struct Bound {
    session: Arc<Session>,
    steps: Arc<Steps>,
    known: Arc<Known>,
}

/// How many points to fetch at once. A payment uses two.
const BATCH: u64 = 16;

impl RemoteChannelSigner {
    pub(crate) fn new(session: Arc<Session>, steps: Arc<Steps>, keys_id: [u8; 32]) -> Self {
        let known = steps.channels.of(keys_id);
        Self { bound: Arc::new(Bound { session, steps, known }.into()), keys_id }
    }

    pub(crate) fn bound(&self) -> &Bound {
        self.bound.get().expect("a channel uses its signer only after `PendingKeys::bind`")
    }

    fn ask<T>(&self, call: &'static str, attempt: impl Fn(&dyn Transport) -> Result<T, Error>) -> Result<T, ()> {
        self.bound().steps.tell(self.keys_id);
        self.bound().session.ask(call, attempt).map_err(|Refused| ())
    }

    /// Makes a call that can share its round trip with others.
    fn step<T>(&self, call: Call, parse: impl Fn(Answer) -> Result<T, Error>) -> Result<T, ()> {
        self.bound().steps.call(self.keys_id, &self.bound().known, call, parse).map_err(|Refused| ())
    }

    /// Tells the signer what LDK has verified, now or before the next call about this channel.
    fn tell(&self, fact: Call) -> Result<(), ()> {
        match self.bound().steps.queue(self.keys_id, &fact) {
            true => Ok(()),
            false => self.step(fact, |_| Ok(())),
        }
    }

    /// Like [`Self::ask`], but remembers the signature.
    fn sign_once<R: Clone + Message>(
        &self,
        call: &'static str,
        request: R,
        attempt: impl Fn(&dyn Transport, R) -> Result<v1::SignatureResponse, Error>,
    ) -> Result<Signature, ()> {
        let digest = call_digest(call, &request);
        if let Some(signature) = self.bound().session.signed.get(&digest) {
            return Ok(signature);
        }
        let signature = self.ask(call, |signer| signature(attempt(signer, request.clone())?))?;
        self.bound().session.signed.keep(digest, signature);
        Ok(signature)
    }

    /// Registers the channel's parameters with the signer, once for each funding output.
    fn registered(&self, parameters: &ChannelTransactionParameters) -> Result<v1::ChannelRef, ()> {
        let (funding, wire) = understood("register_funding", parameters_to_wire(parameters))?;
        let channel = self.channel(funding);
        if self.bound().steps.channels.registered(&funding).is_none_or(|(keys_id, _)| keys_id != self.keys_id) {
            let request = v1::RegisterFundingRequest {
                term: self.bound().session.term,
                channel: Some(channel.clone()),
                parameters: Some(wire),
            };
            // Before the facts: with the parameters, the signer can verify the first commitment at once.
            let register = |signer: &dyn Transport| signer.register_funding(request.clone());
            self.bound().session.ask("register_funding", register).map_err(|Refused| ())?;
            self.bound().steps.channels.set_registered(funding, self.keys_id);
        }
        Ok(channel)
    }

    fn channel(&self, funding: OutPoint) -> v1::ChannelRef {
        ChannelRef { keys_id: self.keys_id, funding }.to_wire()
    }

    fn justice(
        &self,
        parameters: &ChannelTransactionParameters,
        transaction: &Transaction,
        input: usize,
        amount_sat: u64,
        secret: &SecretKey,
        htlc: Option<&HTLCOutputInCommitment>,
    ) -> Result<Signature, ()> {
        let request = v1::SignJusticeRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(parameters)?),
            per_commitment_secret: secret.secret_bytes().to_vec(),
            amount_sat,
            htlc: htlc.map(htlc_to_wire),
            transaction: without_witnesses(transaction),
            input_index: index(input)?,
        };
        self.sign_once("sign_justice", request, |signer, request| signer.sign_justice(request))
    }
}

impl ChannelSigner for RemoteChannelSigner {
    fn get_per_commitment_point(&self, idx: u64, _secp: &Secp256k1<All>) -> Result<PublicKey, ()> {
        let number = understood("get_per_commitment_points", CommitmentNumber::from_ldk(idx))?;
        if let Some(point) = self.bound().known.point(number) {
            return Ok(point);
        }
        let count = BATCH.min(CommitmentNumber::MAX.get() - number.get() + 1);
        let request = v1::GetPerCommitmentPointsRequest {
            term: self.bound().session.term,
            channel_keys_id: self.keys_id.to_vec(),
            first_number: number.get(),
            // At most BATCH.
            count: count as u32,
        };
        let points = self.bound().session.demand("get_per_commitment_points", |signer| {
            let answer = signer.get_per_commitment_points(request.clone())?;
            if answer.points.len() as u64 != count {
                return Err(Error::Internal(format!("{} points instead of {count}", answer.points.len())));
            }
            let point = |bytes: &Vec<u8>| parse::public_key("points", bytes).map_err(not_ours);
            answer.points.iter().map(point).collect::<Result<Vec<_>, _>>()
        });
        self.bound().known.keep_points(number, &points);
        Ok(points[0])
    }

    fn release_commitment_secret(&self, idx: u64) -> Result<[u8; 32], ()> {
        let number = understood("release_commitment_secret", CommitmentNumber::from_ldk(idx))?;
        let request = v1::ReleaseCommitmentSecretRequest {
            term: self.bound().session.term,
            channel_keys_id: self.keys_id.to_vec(),
            number: number.get(),
        };
        self.step(Call::ReleaseCommitmentSecret(request), |answer| match answer {
            Answer::ReleaseCommitmentSecret(answer) => parse::array("secret", &answer.secret).map_err(not_ours),
            _ => Err(other_answer()),
        })
    }

    fn validate_holder_commitment(
        &self,
        holder_tx: &HolderCommitmentTransaction,
        outbound_htlc_preimages: Vec<PaymentPreimage>,
    ) -> Result<(), ()> {
        let call = "validate_holder_commitment";
        // LDK passes no parameters here, but the transaction spends the funding output.
        let spent = holder_tx.trust().built_transaction().transaction.input[0].previous_output;
        let index = u16::try_from(spent.vout).map_err(|_| Error::misuse("channel.funding_outpoint", "beyond 65535"));
        let funding = OutPoint { txid: spent.txid, index: understood(call, index)? };
        let request = v1::ValidateHolderCommitmentRequest {
            term: self.bound().session.term,
            channel: Some(self.channel(funding)),
            commitment: Some(v1::Commitment {
                outcomes: self.bound().steps.outcomes(funding),
                ..commitment(call, holder_tx)?
            }),
            counterparty_signature: holder_tx.counterparty_sig.serialize_compact().to_vec(),
            counterparty_htlc_signatures: holder_tx
                .counterparty_htlc_sigs
                .iter()
                .map(|signature| signature.serialize_compact().to_vec())
                .collect(),
            outbound_htlc_preimages: preimages(outbound_htlc_preimages),
        };
        self.tell(Call::ValidateHolderCommitment(request))
    }

    fn validate_counterparty_revocation(&self, idx: u64, secret: &SecretKey) -> Result<(), ()> {
        let call = "validate_counterparty_revocation";
        let request = v1::ValidateCounterpartyRevocationRequest {
            term: self.bound().session.term,
            channel_keys_id: self.keys_id.to_vec(),
            number: understood(call, CommitmentNumber::from_ldk(idx))?.get(),
            secret: secret.secret_bytes().to_vec(),
        };
        self.tell(Call::ValidateCounterpartyRevocation(request))
    }

    fn pubkeys(&self, _secp: &Secp256k1<All>) -> ChannelPublicKeys {
        self.bound().known.public_keys(|| {
            let request = v1::GetChannelPublicKeysRequest {
                term: self.bound().session.term,
                channel_keys_id: self.keys_id.to_vec(),
                splice_parent_funding_txid: None,
            };
            self.bound().session.demand("get_channel_public_keys", |signer| {
                let answer = signer.get_channel_public_keys(request.clone())?;
                public_keys_to_ldk("public_keys", &answer).map_err(not_ours)
            })
        })
    }

    fn new_funding_pubkey(&self, splice_parent_funding_txid: Txid, _secp: &Secp256k1<All>) -> PublicKey {
        self.bound().known.splice_key(splice_parent_funding_txid, || {
            let request = v1::GetChannelPublicKeysRequest {
                term: self.bound().session.term,
                channel_keys_id: self.keys_id.to_vec(),
                splice_parent_funding_txid: Some(splice_parent_funding_txid.to_byte_array().to_vec()),
            };
            self.bound().session.demand("get_channel_public_keys", |signer| {
                let answer = signer.get_channel_public_keys(request.clone())?;
                parse::public_key("funding_pubkey", &answer.funding_pubkey).map_err(not_ours)
            })
        })
    }

    fn channel_keys_id(&self) -> [u8; 32] {
        self.keys_id
    }
}

impl EcdsaChannelSigner for RemoteChannelSigner {
    fn sign_counterparty_commitment(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        commitment_tx: &CommitmentTransaction,
        inbound_htlc_preimages: Vec<PaymentPreimage>,
        outbound_htlc_preimages: Vec<PaymentPreimage>,
        _secp: &Secp256k1<All>,
    ) -> Result<(Signature, Vec<Signature>), ()> {
        let call = "sign_counterparty_commitment";
        let htlcs = commitment_tx.nondust_htlcs().len();
        let details = self.bound().steps.details(commitment_tx);
        let request = v1::SignCounterpartyCommitmentRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            commitment: Some(v1::Commitment {
                trimmed: details.trimmed,
                outcomes: details.outcomes,
                ..commitment(call, commitment_tx)?
            }),
            inbound_htlc_preimages: preimages(inbound_htlc_preimages),
            outbound_htlc_preimages: preimages(outbound_htlc_preimages),
        };
        let signed = self.step(Call::SignCounterpartyCommitment(request), |answer| {
            let Answer::SignCounterpartyCommitment(answer) = answer else { return Err(other_answer()) };
            if answer.htlc_signatures.len() != htlcs {
                let got = answer.htlc_signatures.len();
                return Err(Error::Internal(format!("{got} HTLC signatures instead of {htlcs}")));
            }
            let htlc_signatures = parse::signatures("htlc_signatures", &answer.htlc_signatures).map_err(not_ours)?;
            Ok((parse::signature("signature", &answer.signature).map_err(not_ours)?, htlc_signatures))
        });
        signed.inspect(|_| self.bound().steps.signed(commitment_tx))
    }

    fn sign_holder_commitment(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        commitment_tx: &HolderCommitmentTransaction,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let call = "sign_holder_commitment";
        if self.bound().session.awaits_peers.load(Ordering::Relaxed) {
            self.bound().session.defer(call, "the peers may yet prove that this commitment is revoked");
            return Err(());
        }
        let number = understood(call, CommitmentNumber::from_ldk(commitment_tx.commitment_number()))?;
        self.bound().steps.hurry(&self.keys_id, number.get());
        let request = v1::SignHolderCommitmentRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            commitment: Some(commitment(call, commitment_tx)?),
        };
        self.sign_once(call, request, |signer, request| signer.sign_holder_commitment(request))
    }

    /// LDK's tests sign old states on purpose. The signer refuses those here too.
    #[cfg(feature = "_test_utils")]
    fn unsafe_sign_holder_commitment(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        commitment_tx: &HolderCommitmentTransaction,
        secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.sign_holder_commitment(channel_parameters, commitment_tx, secp)
    }

    fn sign_justice_revoked_output(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        justice_tx: &Transaction,
        input: usize,
        amount: u64,
        per_commitment_key: &SecretKey,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.justice(channel_parameters, justice_tx, input, amount, per_commitment_key, None)
    }

    fn sign_justice_revoked_htlc(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        justice_tx: &Transaction,
        input: usize,
        amount: u64,
        per_commitment_key: &SecretKey,
        htlc: &HTLCOutputInCommitment,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        self.justice(channel_parameters, justice_tx, input, amount, per_commitment_key, Some(htlc))
    }

    fn sign_holder_htlc_transaction(
        &self,
        htlc_tx: &Transaction,
        input: usize,
        htlc_descriptor: &HTLCDescriptor,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let call = "sign_holder_htlc";
        let parameters = &htlc_descriptor.channel_derivation_parameters.transaction_parameters;
        let number = CommitmentNumber::from_ldk(htlc_descriptor.per_commitment_number);
        let request = v1::SignHolderHtlcRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(parameters)?),
            commitment_number: understood(call, number)?.get(),
            commitment_txid: htlc_descriptor.commitment_txid.to_byte_array().to_vec(),
            feerate_sat_per_kw: htlc_descriptor.feerate_per_kw,
            htlc: Some(htlc_to_wire(&htlc_descriptor.htlc)),
            preimage: htlc_descriptor.preimage.map(|preimage| preimage.0.to_vec()),
            transaction: without_witnesses(htlc_tx),
            input_index: index(input)?,
        };
        self.sign_once(call, request, |signer, request| signer.sign_holder_htlc(request))
    }

    fn sign_counterparty_htlc_transaction(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        htlc_tx: &Transaction,
        input: usize,
        amount: u64,
        per_commitment_point: &PublicKey,
        htlc: &HTLCOutputInCommitment,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let request = v1::SignCounterpartyHtlcRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            per_commitment_point: per_commitment_point.serialize().to_vec(),
            htlc: Some(htlc_to_wire(htlc)),
            amount_sat: amount,
            transaction: without_witnesses(htlc_tx),
            input_index: index(input)?,
        };
        self.sign_once("sign_counterparty_htlc", request, |signer, request| signer.sign_counterparty_htlc(request))
    }

    fn sign_closing_transaction(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        closing_tx: &ClosingTransaction,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let request = v1::SignClosingRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            to_holder_sat: closing_tx.to_holder_value_sat(),
            to_counterparty_sat: closing_tx.to_counterparty_value_sat(),
            to_holder_script: closing_tx.to_holder_script().to_bytes(),
            to_counterparty_script: closing_tx.to_counterparty_script().to_bytes(),
        };
        let call = "sign_closing";
        self.ask(call, |signer| {
            let signed = signer.sign_closing(request.clone());
            self.bound()
                .known
                .decided(call, signed.as_ref().err().filter(|error| matches!(error, Error::Refused { .. })));
            signature(signed?)
        })
    }

    fn sign_holder_keyed_anchor_input(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        anchor_tx: &Transaction,
        input: usize,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let request = v1::SignHolderAnchorRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            transaction: without_witnesses(anchor_tx),
            input_index: index(input)?,
        };
        self.sign_once("sign_holder_anchor", request, |signer, request| signer.sign_holder_anchor(request))
    }

    fn sign_channel_announcement_with_funding_key(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        msg: &UnsignedChannelAnnouncement,
        _secp: &Secp256k1<All>,
    ) -> Result<Signature, ()> {
        let request = v1::SignChannelAnnouncementRequest {
            term: self.bound().session.term,
            channel: Some(self.registered(channel_parameters)?),
            channel_announcement: msg.encode(),
        };
        self.ask("sign_channel_announcement", |signer| signature(signer.sign_channel_announcement(request.clone())?))
    }

    fn sign_splice_shared_input(
        &self,
        channel_parameters: &ChannelTransactionParameters,
        tx: &Transaction,
        input_index: usize,
        _secp: &Secp256k1<All>,
    ) -> Signature {
        let call = "sign_splice_input";
        let request = || {
            Ok(v1::SignSpliceInputRequest {
                term: self.bound().session.term,
                channel: Some(self.registered(channel_parameters)?),
                transaction: without_witnesses(tx),
                input_index: index(input_index)?,
            })
        };
        match request() {
            Ok(request) => {
                self.bound().session.demand(call, |signer| signature(signer.sign_splice_input(request.clone())?))
            }
            Err(()) => self.bound().session.end(crate::Fatal::Refused { call, why: "see the log".into() }),
        }
    }
}

fn commitment(call: &'static str, commitment: &CommitmentTransaction) -> Result<v1::Commitment, ()> {
    understood(call, CommitmentFields::from_ldk(commitment)).map(|fields| fields.to_wire())
}

fn other_answer() -> Error {
    Error::Internal("the signer answered another call".into())
}

fn preimages(list: Vec<PaymentPreimage>) -> Vec<Vec<u8>> {
    list.into_iter().map(|preimage| preimage.0.to_vec()).collect()
}

fn index(input: usize) -> Result<u32, ()> {
    understood("input_index", u32::try_from(input).map_err(|e| Error::misuse("input_index", e.to_string())))
}

/// Logs why a value from LDK cannot be encoded, and refuses it: the signer would refuse it too.
fn understood<T>(call: &'static str, translated: Result<T, Error>) -> Result<T, ()> {
    translated.map_err(|error| tracing::error!(call, %error, "cannot encode a request to the signer"))
}
