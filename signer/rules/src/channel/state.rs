//! The guard's record of one channel.

use std::collections::BTreeMap;

use bitcoin::{OutPoint, Txid, hashes::Hash};
use holdfast_proto::signer::v1;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Closing, Risk, endorsement::Endorsement, secrets::RevealedSecrets, verdict::after};
use crate::{
    bytes::{Digest, Point, TxId},
    ledger::{FundingSpend, Ledger, Side},
    or_default,
    sightings::Sightings,
};

/// The whole record. The default is the record of an unknown channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelState {
    /// More than one only if version 0.8 or earlier has signed a splice.
    pub fundings: Vec<Funding>,
    pub counterparty: Counterparty,
    pub holder: Holder,
    /// A closing transaction was signed.
    pub close_signed: bool,
    /// A newer record was lost, so nobody knows what was signed. The channel can only be closed.
    pub lost: bool,
    /// The channel's money. Empty in records of earlier versions, and after a splice.
    #[serde(deserialize_with = "or_default")]
    pub ledger: Ledger,
    /// The channel's on-chain events.
    #[serde(deserialize_with = "or_default")]
    pub sightings: Sightings,
    /// The data needed to publish our unrevoked commitments without the replicas, by number. Missing in records of
    /// earlier versions until the next commitment is validated.
    #[serde(deserialize_with = "or_default")]
    pub endorsements: BTreeMap<u64, Endorsement>,
    /// Signers without a bound kept this and the next field, until version 0.8. Records are positional, so both stay.
    #[serde(deserialize_with = "or_default")]
    pub penalty_msat: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    pub lost_claims_msat: u64,
    #[serde(deserialize_with = "or_default")]
    pub risk: Risk,
    #[serde(deserialize_with = "or_default")]
    pub closing: Closing,
    /// The part of our push that version 0.6 has signed without counting it. It counts when we fund the channel.
    #[serde(deserialize_with = "or_default")]
    pub unpaid_push_msat: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FundingOutpoint {
    pub txid: TxId,
    pub vout: u16,
}

/// A funding output and its unrevoked commitments, by number. The commitment that the counterparty revoked last stays
/// too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Funding {
    pub outpoint: FundingOutpoint,
    pub parameters: Parameters,
    pub counterparty: BTreeMap<u64, Commitment>,
    pub holder: BTreeMap<u64, Commitment>,
}

impl Funding {
    pub fn output(&self) -> OutPoint {
        OutPoint::new(Txid::from_byte_array(self.outpoint.txid.0), self.outpoint.vout.into())
    }

    /// The registered parameters. The signer has encoded them itself.
    pub fn decoded(&self) -> v1::ChannelParameters {
        v1::ChannelParameters::decode(self.parameters.encoded.as_slice()).unwrap_or_default()
    }
}

/// The registered parameters of a funding output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    /// The registered `ChannelParameters`, encoded.
    pub encoded: Vec<u8>,
    /// A hash of all fields but the funding keys, the value and the parent. Version 0.8 compares it after a rollback.
    pub lasting: Digest,
    /// The funding transaction that was spent, if a splice made this output.
    pub parent: Option<TxId>,
}

/// A commitment: a hash of its content, and its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commitment {
    pub content: Digest,
    pub txid: TxId,
}

/// The counterparty's commitments, of all funding outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counterparty {
    /// Newest number signed.
    pub newest: Option<u64>,
    /// Newest number revoked.
    pub revoked: Option<u64>,
    /// Per-commitment points of the signed and unrevoked numbers, and of the one that was revoked last.
    pub points: BTreeMap<u64, Point>,
    pub secrets: RevealedSecrets,
}

/// Our commitments, of all funding outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Newest number validated.
    pub newest: Option<u64>,
    /// Newest number whose secret was released.
    pub revoked: Option<u64>,
    /// Lowest number signed for broadcast.
    pub signed: Option<u64>,
    /// A commitment that arrived before its funding output was registered. Nothing depends on it yet.
    pub early: Option<Early>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Early {
    pub funding: FundingOutpoint,
    /// The `ValidateHolderCommitmentRequest` with the commitment, encoded.
    pub encoded: Vec<u8>,
}

impl ChannelState {
    pub fn funding(&self, outpoint: FundingOutpoint) -> Option<&Funding> {
        self.fundings.iter().find(|funding| funding.outpoint == outpoint)
    }

    pub(super) fn funding_mut(&mut self, outpoint: FundingOutpoint) -> Option<&mut Funding> {
        self.fundings.iter_mut().find(|funding| funding.outpoint == outpoint)
    }

    /// The commitment with this txid, if it is not revoked.
    pub fn live(&self, txid: TxId) -> Option<(&Funding, FundingSpend)> {
        self.fundings.iter().find_map(|funding| {
            let find = |side, commitments: &BTreeMap<u64, Commitment>, oldest: u64| {
                let mut live = commitments.range(oldest..);
                live.find(|(_, commitment)| commitment.txid == txid)
                    .map(|(number, _)| FundingSpend::Commitment(side, *number))
            };
            let counterparty = || find(Side::Counterparty, &funding.counterparty, after(self.counterparty.revoked));
            find(Side::Holder, &funding.holder, 0).or_else(counterparty).map(|place| (funding, place))
        })
    }

    /// Whether the ledger has every commitment that can be broadcast.
    pub fn is_ledger_complete(&self) -> bool {
        let complete = |side, revoked, newest: Option<u64>| {
            newest.is_none_or(|newest| (after(revoked)..=newest).all(|number| self.ledger.has(side, number)))
        };
        self.ledger.has_ended()
            || complete(Side::Holder, self.holder.revoked, self.holder.newest)
                && complete(Side::Counterparty, self.counterparty.revoked, self.counterparty.newest)
    }

    /// Returns the parameters with which the channel was opened.
    pub fn parameters(&self) -> v1::ChannelParameters {
        self.fundings.first().map(Funding::decoded).unwrap_or_default()
    }

    pub fn has_anchors(&self) -> bool {
        self.parameters().channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc
    }

    /// Whether anything is recorded.
    pub fn known(&self) -> bool {
        *self != Self::default()
    }
}
