//! The steps of a channel's life, as plain data.

use super::{
    close::Payee,
    endorsement::Endorsement,
    state::{Commitment, Early, FundingOutpoint, Parameters},
};
use crate::{
    bytes::{Digest, Point, TxId},
    ledger::Money,
};

/// A requested change of a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Register a funding output with its parameters, and the commitment that arrived early for it, if there is one.
    /// `paid_msat` is our part of its value.
    Register {
        funding: FundingOutpoint,
        parameters: Parameters,
        delays: Delays,
        paid_msat: u64,
        early: Option<Countersigned>,
    },
    /// Sign the counterparty's next commitment.
    SignCounterparty { funding: FundingOutpoint, number: u64, point: Point, commitment: Commitment, money: Money },
    /// Record that the counterparty has revoked commitment `number` with `secret`, whose point is `point`.
    CounterpartyRevokes { number: u64, secret: [u8; 32], point: Point },
    /// Claim an HTLC of the counterparty commitment `txid`, whose per-commitment point is `point`.
    SignCounterpartyHtlc { funding: FundingOutpoint, txid: TxId, point: Point },
    /// Accept a countersigned commitment of ours.
    Validate { funding: FundingOutpoint, commitment: Countersigned },
    /// Store a commitment of ours until its funding output is registered.
    ValidateEarly { early: Early, number: u64, htlcs: usize, signatures: usize },
    /// Revoke commitment `number` of ours.
    ReleaseSecret { number: u64 },
    /// Sign a commitment of ours for broadcast.
    SignHolder { funding: FundingOutpoint, number: u64, content: Digest },
    /// Sign a second-level transaction on our commitment `txid`.
    SignHolderHtlc { funding: FundingOutpoint, number: u64, txid: TxId },
    /// Spend the anchor of our commitment `txid`.
    SignAnchor { funding: FundingOutpoint, txid: TxId },
    /// Sign a cooperative close.
    SignClose { funding: FundingOutpoint, payee: Payee, money: Money },
}

/// The `to_self_delay` that each side imposes on the other, in blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delays {
    pub for_counterparty: u16,
    pub for_holder: u16,
}

/// A commitment of ours, and whether the counterparty's signatures on it and on its HTLCs are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Countersigned {
    pub number: u64,
    pub commitment: Commitment,
    pub endorsement: Endorsement,
    pub money: Money,
    pub valid: Result<(), String>,
}
