//! The records of withdrawals that have waited for approval.

use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use holdfast_model::{Effect, KeyKind};
use holdfast_proto::{
    Message,
    error::Error,
    node::{timestamp, v1},
    rule::Rule,
};
use holdfast_requests::{
    calls::{
        idempotency::fingerprint,
        key_use::{WITHDRAWALS, record_name},
    },
    restore::may_be_done,
};
use serde::{Deserialize, Serialize};

const NAMESPACE: &str = "waiting-withdrawals";
/// The number of deleted records, so that no sequence number is used twice.
const PRUNED: (&str, &str) = ("pruned", "withdrawals");

/// Once it is sent or has failed, its idempotency key keeps that outcome without it.
#[derive(Default, Serialize, Deserialize)]
pub struct Withdrawal {
    pub key: String,
    /// The hash of the request that the key belongs to, in hex.
    pub request: String,
    pub sequence: i64,
    pub created_ms: u64,
    pub token: Option<String>,
    pub address: String,
    pub payee_count: i32,
    pub amount_sat: i64,
    pub label: String,
    pub state: Status,
    pub rule: String,
    pub reason: String,
    pub txid: String,
    pub fee_sat: i64,
}

impl Withdrawal {
    pub fn get(kv: &BufferedKv, key: &str) -> Result<Option<Self>, Error> {
        Self::read(kv, &record_name(key)).transpose()
    }

    pub fn all(kv: &BufferedKv) -> Result<Vec<Self>, Error> {
        kv.names(WITHDRAWALS).iter().filter_map(|name| Self::read(kv, name)).collect()
    }

    /// Those without an outcome, oldest first.
    pub fn open(kv: &BufferedKv) -> Result<Vec<Self>, Error> {
        Ok(Self::unfinished(kv)?.into_iter().filter(Self::is_open).collect())
    }

    /// The same, and the failed ones whose orders the signers have yet to drop.
    pub fn unfinished(kv: &BufferedKv) -> Result<Vec<Self>, Error> {
        let mut all: Vec<Self> =
            kv.names(NAMESPACE).iter().filter_map(|name| Self::read(kv, name)).collect::<Result<_, _>>()?;
        all.sort_by_key(|it| it.sequence);
        Ok(all)
    }

    /// Waits until one is [unfinished](Self::unfinished).
    pub async fn until_unfinished(kv: &BufferedKv) {
        kv.until_any(NAMESPACE, |_| true).await;
    }

    /// Includes the deleted ones.
    pub fn count(kv: &BufferedKv) -> usize {
        kv.names(WITHDRAWALS).len() + pruned(kv)
    }

    /// Deletes the record, unless it is unfinished.
    pub fn prune(&self, _: &CommitLock<'_>, kv: &BufferedKv) {
        if kv.get(NAMESPACE, &record_name(&self.key)).is_none() {
            kv.delete(WITHDRAWALS, &record_name(&self.key));
            kv.put(PRUNED.0, PRUNED.1, (pruned(kv) + 1).to_string().into_bytes());
        }
    }

    /// Uses up the key of a failed one, so that a repeat is still refused after its record has been deleted.
    pub(crate) fn close_key(&self) -> Effect {
        let mark = failure_mark(&self.request);
        Effect::PaymentKey { key: self.key.clone(), request: mark, payment_id: mark, kind: KeyKind::FailedWithdrawal }
    }

    pub fn is_open(&self) -> bool {
        matches!(self.state, Status::Waiting | Status::Approved)
    }

    pub fn may_be_sent(&self) -> bool {
        self.is_open() && self.rule.is_empty()
    }

    /// Whether it is stopped, but clients must not refund it yet.
    pub(crate) fn is_failing(&self) -> bool {
        self.is_open() && !self.may_be_sent()
    }

    /// Stops it for good. Its state changes only once the signers would notice a database that lacks this.
    pub fn fail(&mut self, rule: Rule, reason: &str) {
        // The reason can quote bitcoind, and Postgres has no NUL.
        (self.rule, self.reason) = (rule.to_string(), reason.replace('\0', ""));
    }

    /// For a caller who gets no transaction. Only a failure is an error on which they may refund.
    pub fn error(&self) -> Error {
        match self.state {
            Status::Failed => Error::refused(self.rule.as_str(), &self.reason),
            Status::Unknown if self.rule.is_empty() => may_be_done(&self.reason),
            Status::Unknown => Error::may_be_done(self.rule.as_str(), &self.reason),
            _ => Error::unavailable("a withdrawal waits under this key: repeat the call with send_when_approved"),
        }
    }

    pub fn put(&self, _: &CommitLock<'_>, kv: &BufferedKv) {
        // Cannot fail: it has only texts and numbers.
        let (name, bytes) = (record_name(&self.key), serde_json::to_vec(self).expect("a withdrawal is valid JSON"));
        if kv.get(WITHDRAWALS, &name).as_ref() != Some(&bytes) {
            kv.put(WITHDRAWALS, &name, bytes);
        }
    }

    fn read(kv: &BufferedKv, name: &str) -> Option<Result<Self, Error>> {
        stored::read(kv, WITHDRAWALS, name, stored::json).map_err(Error::from).transpose()
    }
}

impl From<Withdrawal> for v1::Withdrawal {
    fn from(mut it: Withdrawal) -> Self {
        if it.is_failing() {
            (it.rule, it.reason) = (String::new(), "the withdrawal waits for the signers".into());
        }
        let state = match it.state {
            Status::Waiting => v1::WithdrawalState::Waiting,
            Status::Approved => v1::WithdrawalState::Approved,
            Status::Sent => v1::WithdrawalState::Sent,
            Status::Failed => v1::WithdrawalState::Failed,
            Status::Unknown => v1::WithdrawalState::Unknown,
        };
        Self {
            idempotency_key: it.key,
            state: state.into(),
            address: it.address,
            payee_count: it.payee_count,
            amount_sat: it.amount_sat,
            label: it.label,
            token_id: it.token.unwrap_or_default(),
            rule: it.rule,
            reason: it.reason,
            txid: it.txid,
            fee_sat: it.fee_sat,
            create_time: Some(timestamp(it.created_ms)),
            sequence: it.sequence,
            ..Self::default()
        }
    }
}

/// The stage of the wait that clients see in lists and events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    #[default]
    Waiting,
    Approved,
    Sent,
    Failed,
    Unknown,
}

/// The request of an unfinished [`Withdrawal`]. It is stored apart, because its orders can take megabytes.
pub struct WaitingWithdrawal {
    pub request: v1::SendCoinsRequest,
    /// The index of the first order that waits. Asking about it is enough, however many payees there are.
    pub awaited: u32,
    /// What it would have paid when it came.
    pub amount_sat: u64,
}

impl WaitingWithdrawal {
    pub fn get(kv: &BufferedKv, key: &str) -> Result<Option<Self>, Error> {
        Ok(stored::read(kv, NAMESPACE, &record_name(key), Self::decode)?)
    }

    pub fn put(&self, _: &CommitLock<'_>, kv: &BufferedKv) {
        let request = self.request.encode_to_vec();
        let bytes = [&self.awaited.to_be_bytes()[..], &self.amount_sat.to_be_bytes()[..], &request[..]].concat();
        kv.put(NAMESPACE, &record_name(&self.request.idempotency_key), bytes);
    }

    pub fn delete(_: &CommitLock<'_>, kv: &BufferedKv, key: &str) {
        kv.delete(NAMESPACE, &record_name(key));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (awaited, rest) = bytes.split_first_chunk()?;
        let (amount_sat, request) = rest.split_first_chunk()?;
        let request = v1::SendCoinsRequest::decode(request).ok()?;
        Some(Self { request, awaited: u32::from_be_bytes(*awaited), amount_sat: u64::from_be_bytes(*amount_sat) })
    }
}

/// Both the request and the result under the key of a failed withdrawal. `request` is the record's.
pub fn failure_mark(request: &str) -> [u8; 32] {
    fingerprint(&[b"failed withdrawal".as_slice(), request.as_bytes()])
}

fn pruned(kv: &BufferedKv) -> usize {
    stored::read_or_skip(kv, PRUNED.0, PRUNED.1, stored::text).unwrap_or(0)
}
