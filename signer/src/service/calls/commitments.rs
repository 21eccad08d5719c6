//! A channel's state changes: signs the counterparty's next commitment, validates ours, revokes, and checks
//! revocations.

use std::iter;

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{
    error::Error,
    lightning::{CommitmentFields, MAX_HTLCS, htlcs_to_ldk, parse},
    signer::v1,
};
use lightning::{
    ln::chan_utils::{ChannelTransactionParameters, CommitmentTransaction, HTLCOutputInCommitment},
    types::payment::PaymentPreimage,
};
use prost::Message;

use crate::{
    guard::{Detail, Draft},
    keys::{ChannelKeys, CommitmentSignatures, Secret, secp, verify_holder_commitment},
    rules::{
        Rule, RulesConfig,
        channel::{Bytes, ChannelState, Commitment, Countersigned, Early, Endorsement, Step, decide, relay},
        ledger::{Listed, Money, Side},
        pass::{Pass, Passes},
    },
    service::{
        channels::{recorded_outpoint, recorded_point},
        sequence::{Call, Decision, Parsed},
    },
};

impl<'a> Call<'a> {
    pub fn sign_counterparty_commitment(
        &mut self,
        request: v1::SignCounterpartyCommitmentRequest,
    ) -> Result<Parsed<'a, v1::SignCounterpartyCommitmentResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let fields = self.commitment(&request.commitment)?;
        let trimmed = trimmed(&request.commitment)?;
        let preimages = [
            parse::preimages("inbound_htlc_preimages", &request.inbound_htlc_preimages)?,
            parse::preimages("outbound_htlc_preimages", &request.outbound_htlc_preimages)?,
        ]
        .concat();
        let (channel, parameters) = signer.registered(&of)?;
        let commitment = fields.build(&parameters.as_counterparty_broadcastable(), secp())?;
        let passes = |pass: &Pass| signer.has_pass(pass);
        let money = Money::of(&signer.rules, &passes, Side::Counterparty, &parameters, &fields, &trimmed, &preimages)?;
        let money = Money { settled: settled(Side::Counterparty, &request.commitment)?, ..money };
        let (funding, recorded, point) =
            (recorded_outpoint(&of.funding), record(&commitment)?, fields.per_commitment_point);
        self.subject.detail = Detail::Transaction(recorded.txid.0);
        let step = Step::SignCounterparty {
            funding,
            number: fields.number.get(),
            point: recorded_point(&point),
            commitment: recorded,
            money,
        };
        self.if_repeated = Some(Rule::CommitmentNumber);
        self.step(of.keys_id, step).then(move || {
            let signatures = channel.keys.sign_counterparty_commitment(&parameters, &commitment)?;
            signer.metrics.signed(1 + signatures.htlcs.len());
            Ok(v1::SignCounterpartyCommitmentResponse {
                signature: signatures.commitment.serialize_compact().to_vec(),
                htlc_signatures: signatures.htlcs.iter().map(|htlc| htlc.serialize_compact().to_vec()).collect(),
            })
        })
    }

    pub fn validate_holder_commitment(
        &mut self,
        request: v1::ValidateHolderCommitmentRequest,
    ) -> Result<Parsed<'a, v1::ValidateHolderCommitmentResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let shown = Shown::parse(&request)?;
        let number = shown.fields.number.get();
        self.subject.number = Some(number);
        let funding = recorded_outpoint(&of.funding);
        let answer = || Ok(v1::ValidateHolderCommitmentResponse {});

        let channel = signer.channel(&of.keys_id);
        if let Some(parameters) = signer.parameters(&channel, &of)? {
            let commitment = shown.verify(&signer.rules, &|pass| signer.has_pass(pass), &channel.keys, &parameters)?;
            self.subject.detail = Detail::Transaction(commitment.commitment.txid.0);
            self.if_repeated = Some(Rule::HolderRevoked);
            return self.step(of.keys_id, Step::Validate { funding, commitment }).then(answer);
        }
        check_point(&channel.keys, &shown.fields)?;
        let htlcs = shown.fields.htlcs.len();
        // Without the term and the preimages, so that the next leader's request has the same record.
        let encoded =
            v1::ValidateHolderCommitmentRequest { term: 0, outbound_htlc_preimages: vec![], ..request }.encode_to_vec();
        let early = Early { funding, encoded };
        let step = Step::ValidateEarly { early, number, htlcs, signatures: shown.signatures.htlcs.len() };
        let rules = move |state: &ChannelState| match state.funding(funding) {
            // The funding output was registered meanwhile. The next attempt verifies the commitment at once.
            Some(_) => Err(Error::unavailable("the channel is being registered")),
            None => Ok(decide(&signer.rules, state, &step)?),
        };
        Decision::channel(of.keys_id, rules).then(answer)
    }

    pub fn release_commitment_secret(
        &mut self,
        request: v1::ReleaseCommitmentSecretRequest,
    ) -> Result<Parsed<'a, v1::ReleaseCommitmentSecretResponse>, Error> {
        let keys_id = self.keys_id(&request.channel_keys_id)?;
        let number = self.number("number", request.number)?;
        let channel = self.signer.channel(&keys_id);
        self.step(keys_id, Step::ReleaseSecret { number: number.get() }).then(move || {
            Ok(v1::ReleaseCommitmentSecretResponse { secret: channel.keys.per_commitment_secret(number).to_vec() })
        })
    }

    pub fn validate_counterparty_revocation(
        &mut self,
        request: v1::ValidateCounterpartyRevocationRequest,
    ) -> Result<Parsed<'a, v1::ValidateCounterpartyRevocationResponse>, Error> {
        let keys_id = self.keys_id(&request.channel_keys_id)?;
        let number = self.number("number", request.number)?.get();
        let secret = parse::array("secret", &request.secret)?;
        let key = Secret::new(parse::secret_key("secret", &request.secret)?);
        let point = recorded_point(&key.public_key());
        self.step(keys_id, Step::CounterpartyRevokes { number, secret, point })
            .then(|| Ok(v1::ValidateCounterpartyRevocationResponse {}))
    }

    pub fn sign_holder_commitment(
        &mut self,
        request: v1::SignHolderCommitmentRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let fields = self.commitment(&request.commitment)?;
        let (channel, parameters) = signer.registered(&of)?;
        check_point(&channel.keys, &fields)?;
        let commitment = fields.build(&parameters.as_holder_broadcastable(), secp())?;
        let step = Step::SignHolder {
            funding: recorded_outpoint(&of.funding),
            number: fields.number.get(),
            content: record(&commitment)?.content,
        };
        let sign = self.step(of.keys_id, step);
        let decide = move |draft: &mut Draft<'_>| {
            signer.guard.listening().check_close(draft, &of.keys_id)?;
            sign.apply(draft, false)
        };
        Decision::Several(Box::new(decide))
            .then(move || signer.signature(channel.keys.sign_holder_commitment(&parameters, &commitment)?))
    }

    fn commitment(&mut self, wire: &Option<v1::Commitment>) -> Result<CommitmentFields, Error> {
        let fields = CommitmentFields::from_wire("commitment", parse::required("commitment", wire)?)?;
        self.subject.number = Some(fields.number.get());
        Ok(fields)
    }
}

/// A commitment of ours with the counterparty's signatures.
struct Shown {
    fields: CommitmentFields,
    signatures: CommitmentSignatures,
    trimmed: Vec<HTLCOutputInCommitment>,
    preimages: Vec<PaymentPreimage>,
    settled: Option<Vec<Listed>>,
}

impl Shown {
    fn parse(request: &v1::ValidateHolderCommitmentRequest) -> Result<Self, Error> {
        // The guard stores the whole message if it arrives early, so its size must have a limit.
        if request.counterparty_htlc_signatures.len() > MAX_HTLCS {
            return Err(Error::misuse("counterparty_htlc_signatures", format!("are more than {MAX_HTLCS}")));
        }
        Ok(Self {
            fields: CommitmentFields::from_wire("commitment", parse::required("commitment", &request.commitment)?)?,
            signatures: CommitmentSignatures {
                commitment: parse::signature("counterparty_signature", &request.counterparty_signature)?,
                htlcs: parse::signatures("counterparty_htlc_signatures", &request.counterparty_htlc_signatures)?,
            },
            trimmed: trimmed(&request.commitment)?,
            settled: settled(Side::Holder, &request.commitment)?,
            preimages: parse::preimages("outbound_htlc_preimages", &request.outbound_htlc_preimages)?,
        })
    }

    fn verify(
        &self,
        limits: &RulesConfig,
        passes: Passes<'_>,
        keys: &ChannelKeys,
        parameters: &ChannelTransactionParameters,
    ) -> Result<Countersigned, Error> {
        check_point(keys, &self.fields)?;
        let commitment = self.fields.build(&parameters.as_holder_broadcastable(), secp())?;
        relay::check(passes, parameters, &commitment)?;
        let money = Money::of(limits, passes, Side::Holder, parameters, &self.fields, &self.trimmed, &self.preimages)?;
        let signatures = iter::once(&self.signatures.commitment).chain(&self.signatures.htlcs);
        Ok(Countersigned {
            number: self.fields.number.get(),
            endorsement: Endorsement::new(&self.fields, signatures, &money),
            money: Money { settled: self.settled.clone(), ..money },
            valid: verify_holder_commitment(parameters, &commitment, &self.signatures)?,
            commitment: record(&commitment)?,
        })
    }
}

/// Verifies a commitment that was recorded before its parameters were known.
pub(super) fn early_commitment(
    limits: &RulesConfig,
    keys: &ChannelKeys,
    parameters: &ChannelTransactionParameters,
    encoded: &[u8],
) -> Result<Countersigned, Error> {
    let request = v1::ValidateHolderCommitmentRequest::decode(encoded)
        .map_err(|error| Error::Internal(format!("recorded commitment: {error}")))?;
    // It is the first one of a peer's channel. So it has no HTLCs, the peer pays its fee, and it needs no pass.
    Shown::parse(&request)?.verify(limits, &|_| false, keys, parameters)
}

/// The HTLCs that are too small for an output.
fn trimmed(commitment: &Option<v1::Commitment>) -> Result<Vec<HTLCOutputInCommitment>, Error> {
    htlcs("commitment.trimmed", commitment.as_ref().map_or(&[][..], |commitment| &commitment.trimmed))
}

fn settled(side: Side, commitment: &Option<v1::Commitment>) -> Result<Option<Vec<Listed>>, Error> {
    let Some(outcomes) = commitment.as_ref().and_then(|of| of.outcomes.as_ref()) else { return Ok(None) };
    let settled = htlcs("commitment.outcomes.settled", &outcomes.settled)?;
    Ok(Some(settled.iter().map(|htlc| Listed::of(side, htlc)).collect()))
}

fn htlcs(field: &str, wire: &[v1::Htlc]) -> Result<Vec<HTLCOutputInCommitment>, Error> {
    if wire.len() > MAX_HTLCS {
        return Err(Error::misuse(field, format!("has more than {MAX_HTLCS} entries")));
    }
    htlcs_to_ldk(field, wire)
}

/// Our commitments must have our own points.
fn check_point(keys: &ChannelKeys, fields: &CommitmentFields) -> Result<(), Error> {
    match keys.per_commitment_point(fields.number) == fields.per_commitment_point {
        true => Ok(()),
        false => Err(Error::misuse("commitment.per_commitment_point", "is not this channel's")),
    }
}

/// The guard's record of a commitment: a hash of every field, with the HTLCs in the order of the outputs.
fn record(commitment: &CommitmentTransaction) -> Result<Commitment, Error> {
    let content = CommitmentFields::from_ldk(commitment)?.to_wire().encode_to_vec();
    Ok(Commitment {
        content: Bytes(sha256::Hash::hash(&content).to_byte_array()),
        txid: Bytes(commitment.trust().txid().to_byte_array()),
    })
}
