//! What the database keeps of an [accepted](super::accepted) payment. Leaders of other versions read it too.

use std::time::Duration;

use holdfast_proto::{
    error::Error,
    node::{Word, v1::FailureReason},
};
use holdfast_requests::clock::since_epoch;
use lightning::routing::router::Path;
use serde::{Deserialize, Serialize};

use super::{budget::Budget, job::Job, parts::Part};

/// All that a leader needs to bring a payment to its end.
#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    pub job: Job,
    pub stage: Stage,
    pub amount_msat: u64,
    pub budget: Budget,
    /// The part of the fee limit that neither its cap nor its token's budget has set aside, because no route has needed it.
    /// Otherwise, a payee could fill both by holding tiny payments with large fee limits.
    #[serde(default)]
    pub spare_msat: u64,
    /// When the budget's timeout began, since the Unix epoch.
    pub since: Duration,
    pub key: Option<String>,
    /// The token of the gateway's client.
    pub token: Option<String>,
    #[serde(default)]
    pub parts: Vec<Part>,
    /// LDK's id for its probes. They all have one hash, so that they take no more of the signers' bound than a payment.
    pub probe: Option<[u8; 32]>,
    /// If it is set, no further part leaves, and the payment fails for this reason when the last one is back.
    pub failure: Option<String>,
    /// The [refusal](stored_refusal) that ends it, kept until LDK reports the failure.
    #[serde(default)]
    pub refusal: Option<String>,
    /// What the pathfinder knows about it, in hex.
    #[serde(default)]
    pub progress: String,
    /// Whether commits that the database has lost may have paid it. Only the signers or an operator can then fail it.
    #[serde(default)]
    pub may_be_paid: bool,
    /// Tells it from other attempts with its id in the signers' journal. Records of version 0.5 have 0.
    #[serde(default)]
    pub attempt: u64,
    /// The fingerprint of the request under its key, in hex.
    #[serde(default)]
    pub request: String,
    /// The hash of the BOLT 12 invoice that it has got in lost commits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_hash: Option<[u8; 32]>,
}

impl Record {
    pub fn new(job: Job, stage: Stage, amount_msat: u64, budget: Budget) -> Self {
        let (since, parts, progress) = (since_epoch(), Vec::new(), String::new());
        Self {
            job,
            stage,
            amount_msat,
            budget,
            spare_msat: 0,
            since,
            key: None,
            token: None,
            parts,
            probe: None,
            failure: None,
            refusal: None,
            progress,
            may_be_paid: false,
            attempt: u64::try_from(since.as_nanos()).unwrap_or(u64::MAX),
            request: String::new(),
            lost_hash: None,
        }
    }

    /// The payment of an offer or a refund has no hash before its invoice.
    pub(super) fn hash(&self, id: [u8; 32]) -> Option<[u8; 32]> {
        self.lost_hash.or(match &self.job {
            Job::Send(transfer) => Some(transfer.hash),
            Job::Routed(_) => Some(id),
            Job::RequestInvoice { .. } | Job::AwaitInvoice => None,
        })
    }

    /// The amount and the fee of its parts.
    pub fn in_flight_msat(&self) -> (u64, u64) {
        let paths = || self.parts.iter().map(|part| &part.path);
        (paths().map(Path::final_value_msat).sum(), paths().map(Path::fee_msat).sum())
    }

    pub fn verdict(&self) -> Option<FailureReason> {
        self.failure.as_deref().map(|word| FailureReason::from_word(word).unwrap_or(FailureReason::Other))
    }

    pub fn age(&self) -> Duration {
        since_epoch().saturating_sub(self.since)
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.budget.timeout.saturating_sub(self.age())
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Has the order of the first call, in hex. The signers see no other.
    Unapproved {
        order: String,
    },
    Approved,
    /// LDK has had it at least once, or a probe for it has failed.
    Begun,
}

/// A refusal as the obstacle of a row: a JSON string, where the router's obstacles are objects.
pub(crate) fn stored_refusal(error: &Error) -> Option<String> {
    matches!(error, Error::Refused { .. } | Error::Misuse { .. })
        .then(|| serde_json::Value::String(error.to_string()).to_string())
}
