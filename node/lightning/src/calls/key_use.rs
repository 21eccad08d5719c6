//! Finds out what an idempotency key has been used for. All kinds of calls share one set of keys.

use holdfast_model::{KeyRow, Reader};
use holdfast_proto::error::Error;

use super::{idempotency::fingerprint, pending::PendingSend};
use crate::commit::kv::BufferedKv;

/// The namespace of the withdrawals that have waited for approval. A trigger in the database turns each new state into an
/// event.
pub(crate) const WITHDRAWALS: &str = "withdrawals";

/// The furthest that a request has come under a key.
pub(crate) enum KeyUse {
    Free,
    /// A withdrawal has waited for approval.
    Waited,
    /// A transaction of the wallet is on its way through the signers.
    Pending(Box<PendingSend>),
    /// The request's outcome is committed.
    Done(KeyRow),
}

impl KeyUse {
    pub(super) async fn read(kv: &BufferedKv, reader: &dyn Reader, key: &str) -> Result<Self, Error> {
        // In this order, because the pending record is deleted once its key is committed.
        let pending = PendingSend::get(kv, key)?;
        Ok(match (reader.payment_key(key).await?, pending) {
            (Some(row), _) => Self::Done(row),
            (None, Some(pending)) => Self::Pending(Box::new(pending)),
            (None, None) if kv.get(WITHDRAWALS, &record_name(key)).is_some() => Self::Waited,
            (None, None) => Self::Free,
        })
    }
}

/// The error for a request whose key belongs to another.
pub(crate) fn taken() -> Error {
    Error::misuse("idempotency_key", "was used for another request")
}

/// The name under which the records of this key are stored.
pub(crate) fn record_name(key: &str) -> String {
    hex::encode(fingerprint(&[key.as_bytes()]))
}
