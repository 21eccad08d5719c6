//! The records of the wallet's transactions that the signers may have signed, and that are not durably sent yet.

use bitcoin::{OutPoint, ScriptBuf, Transaction, Txid};
use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use holdfast_proto::error::Error;
use serde::{Deserialize, Serialize};

use super::{idempotency::Key, key_use::record_name};

pub(super) const NAMESPACE: &str = "pending-sends";

/// An unsigned transaction, with all that any leader needs to send it.
#[derive(Serialize, Deserialize)]
pub struct PendingSend {
    pub tx: Transaction,
    /// The coins that the wallet has promised to the transaction.
    pub coins: Vec<OutPoint>,
    pub details: SendDetails,
    /// Whether the wallet has the signed transaction. The record stays until that is committed, so a repeated request
    /// always finds either the record or its idempotency key.
    pub is_signed: bool,
}

/// What the node records about a transaction when it sends it.
#[derive(Default, Serialize, Deserialize)]
pub struct SendDetails {
    pub key: Option<Key>,
    pub label: String,
    /// A parent whose fee this transaction also pays.
    pub parent: Option<Txid>,
    pub replaces: Vec<Txid>,
    /// The prefixes of the idempotency keys of the scopes that own the bumped transactions.
    pub owners: Vec<String>,
    /// The script that receives the surplus if there is no change.
    pub drains: Option<ScriptBuf>,
    pub withdrawal: Option<WithdrawalDetails>,
}

#[derive(Serialize, Deserialize)]
pub struct WithdrawalDetails {
    pub token: Option<String>,
    /// The first payee's signed order, in hex. One signature uses all orders of a batch, so this one tells about all.
    pub order: String,
    pub amount_sat: i64,
    pub fee_sat: i64,
    /// Whether the signers have signed another transaction for this order, which the node lacks.
    pub has_rival: bool,
}

impl PendingSend {
    pub fn exists(kv: &BufferedKv, key: &str) -> bool {
        kv.get(NAMESPACE, &record_name(key)).is_some()
    }

    /// Leaves out damaged records, so that they stop no other withdrawal. Requests under their keys report them.
    pub fn all(kv: &BufferedKv) -> Vec<Self> {
        kv.names(NAMESPACE).iter().filter_map(|name| stored::read(kv, NAMESPACE, name, stored::json).ok()?).collect()
    }

    /// Waits until there is one.
    pub async fn until_any(kv: &BufferedKv) {
        kv.until_any(NAMESPACE, |_| true).await;
    }

    /// Like [`Self::all`], but fails if a record is damaged.
    pub(crate) fn try_all(kv: &BufferedKv) -> Result<Vec<Self>, stored::Damaged> {
        let read = |name: &String| stored::read(kv, NAMESPACE, name, stored::json::<Self>).transpose();
        kv.names(NAMESPACE).iter().filter_map(read).collect()
    }

    pub fn put(&self, _: &CommitLock<'_>, kv: &BufferedKv) {
        // Cannot fail: it has only texts, numbers and lists.
        kv.put(NAMESPACE, &self.name(), serde_json::to_vec(self).expect("it is valid JSON"));
    }

    pub fn delete(&self, kv: &BufferedKv) {
        kv.delete(NAMESPACE, &self.name());
    }

    pub fn is_stored(&self, kv: &BufferedKv) -> bool {
        kv.get(NAMESPACE, &self.name()).is_some()
    }

    /// The request's idempotency key, or an empty text.
    pub fn key(&self) -> &str {
        self.details.key.as_ref().map_or("", |key| &key.key)
    }

    /// Whether the transaction is for the request that this key belongs to.
    pub fn serves(&self, key: &Key) -> bool {
        self.details.key.as_ref().is_some_and(|own| key.matches(own.request))
    }

    /// Tells a caller that the outcome is open, so they must not refund.
    pub fn error(&self) -> Error {
        let remedy = match self.details.key {
            Some(_) => "repeat the call with the same idempotency key",
            None => "do not repeat the call, but look for it in the wallet's transactions",
        };
        Error::unavailable(format!("transaction {} is pending at the signers: {remedy}", self.tx.compute_txid()))
    }

    fn name(&self) -> String {
        self.details.key.as_ref().map_or_else(|| self.tx.compute_txid().to_string(), |key| record_name(&key.key))
    }
}
