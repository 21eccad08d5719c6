//! Finds out what an idempotency key has been used for. All kinds of calls share one set of keys.
//!
//! A client takes a refusal or "not found" to mean that nothing was paid under its key, and refunds. So a key under which
//! money has moved, or still can, gets neither answer, even if the request differs or the client uses the wrong lookup.

use bitcoin::{Txid, hashes::Hash};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_model::{Direction, KeyRow, PaymentRow, PaymentStatus, Reader};
use holdfast_proto::{error::Error, node::v1::OwnedKind, rule::Rule, scope::Scope};
use serde::{Deserialize, Serialize};

use super::{
    idempotency::fingerprint,
    pending::{self, PendingSend},
};

/// The namespace of the withdrawals that have waited for approval. A trigger in the database turns each new state into an
/// event.
pub const WITHDRAWALS: &str = "withdrawals";
/// The namespace of the withdrawals whose key the database has lost, and whose transaction a repeated request has found.
pub const FOUND_WITHDRAWALS: &str = "found-withdrawals";

/// The furthest that a request has come under a key.
pub enum KeyUse {
    Free,
    /// A withdrawal has waited for approval.
    Waited,
    /// The database has lost the key, and a repeated request has found its transaction.
    Found(FoundWithdrawal),
    /// A transaction of the wallet is on its way through the signers.
    Pending(Box<PendingSend>),
    /// The request's outcome is committed.
    Done(KeyRow),
}

/// A record of [`FOUND_WITHDRAWALS`].
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundWithdrawal {
    /// The hash of the request that the key belongs to.
    pub request: [u8; 32],
    pub txid: Txid,
}

impl FoundWithdrawal {
    pub fn put(&self, kv: &BufferedKv, key: &str) {
        // Cannot fail: it has only a text and numbers.
        kv.put(FOUND_WITHDRAWALS, &record_name(key), serde_json::to_vec(self).expect("it is valid JSON"));
    }
}

impl KeyUse {
    pub(super) async fn read(kv: &BufferedKv, reader: &dyn Reader, key: &str) -> Result<Self, Error> {
        // In this order, because the pending record is deleted once its key is committed.
        let pending = PendingSend::get(kv, key)?;
        Ok(match (reader.payment_key(key).await?, pending) {
            (Some(row), _) => Self::Done(row),
            (None, Some(pending)) => Self::Pending(Box::new(pending)),
            (None, None) => match stored::read(kv, FOUND_WITHDRAWALS, &record_name(key), stored::json)? {
                Some(found) => Self::Found(found),
                None if kv.get(WITHDRAWALS, &record_name(key)).is_some() => Self::Waited,
                None => Self::Free,
            },
        })
    }

    /// Returns the error for a request that would spend under this key, which belongs to another request.
    ///
    /// It may be the same payment in another form, such as a batch in another order. It may also be for another payee, so
    /// the caller never gets the earlier success.
    pub async fn conflict(&self, reader: &dyn Reader, key: &str) -> Result<Error, Error> {
        let earlier = match self {
            Self::Free => return Ok(Error::unavailable("the use of this key has just changed: repeat the call")),
            Self::Waited => "a withdrawal that has waited for approval".to_owned(),
            Self::Found(found) => format!("transaction {}", found.txid),
            Self::Pending(pending) => format!("transaction {}", pending.tx.compute_txid()),
            Self::Done(row) => match KeyResult::read(reader, key, row).await? {
                KeyResult::Payment(payment) if payment.status == PaymentStatus::Failed => return Ok(taken()),
                KeyResult::FailedWithdrawal | KeyResult::NoSpending => return Ok(taken()),
                KeyResult::Payment(payment) => format!("payment {}", hex::encode(payment.payment_id)),
                KeyResult::Transaction(txid) => format!("transaction {txid}"),
                KeyResult::Channel => format!("the opening of channel {}", hex::encode(&row.payment_id[..16])),
            },
        };
        Ok(in_use(format!(
            "this idempotency key was used for another request, which has begun {earlier}. Nothing more is paid: look \
             that one up before you refund, or pay under a new key"
        )))
    }
}

/// What a committed key stands for.
pub enum KeyResult {
    /// The attempt to pay over Lightning that began under the key.
    Payment(Box<PaymentRow>),
    /// The first version of a transaction from the wallet.
    Transaction(Txid),
    Channel,
    /// A withdrawal has waited for approval, and has failed.
    FailedWithdrawal,
    /// An invoice, an offer, an address, or the claim of a refund.
    NoSpending,
}

impl KeyResult {
    /// The row does not say which call has written it, so this goes by what its id names.
    pub async fn read(reader: &dyn Reader, key: &str, row: &KeyRow) -> Result<Self, Error> {
        let id = row.payment_id;
        // The index of an address, and the user id of a channel, are padded with zeros.
        let is_padded = |from: usize| id[from..].iter().all(|byte| *byte == 0);
        Ok(if row.request == id {
            Self::FailedWithdrawal
        } else if let Some(payment) = reader.attempt(key).await? {
            Self::Payment(Box::new(payment))
        } else if is_padded(4) {
            Self::NoSpending
        } else if is_padded(16) {
            Self::Channel
        } else if reader.payment_in(id, Direction::Inbound).await?.is_some() || reader.offer(id).await?.is_some() {
            Self::NoSpending
        } else {
            Self::Transaction(Txid::from_byte_array(id))
        })
    }
}

/// Fails if an on-chain withdrawal has this key. Call it before you answer that no Lightning payment has it.
///
/// It reads only committed records, so any replica can call it.
pub async fn must_not_be_withdrawal(reader: &dyn Reader, key: &str) -> Result<(), Error> {
    let key = Scope::as_kind(key, OwnedKind::Transaction);
    let mut is_withdrawal = false;
    // These come first, because the pending record is deleted once its key is committed.
    for namespace in [WITHDRAWALS, FOUND_WITHDRAWALS, pending::NAMESPACE] {
        is_withdrawal |= reader.has_record(namespace, &record_name(&key)).await?;
    }
    if let Some(row) = reader.payment_key(&key).await? {
        let result = KeyResult::read(reader, &key, &row).await?;
        is_withdrawal |= matches!(result, KeyResult::Transaction(_) | KeyResult::FailedWithdrawal);
    }
    if is_withdrawal {
        return Err(in_use(
            "this idempotency key belongs to an on-chain withdrawal: look it up with GetWithdrawal, or \
             `holdfast wallet withdrawal`",
        ));
    }
    Ok(())
}

/// Fails if a Lightning payment has this key. Call it before you answer that no withdrawal has it.
pub async fn must_not_be_payment(reader: &dyn Reader, key: &str) -> Result<(), Error> {
    match reader.attempt(&Scope::as_kind(key, OwnedKind::Spend)).await? {
        Some(_) => Err(in_use(
            "this idempotency key belongs to a Lightning payment: look it up with GetPayment, or \
             `holdfast payment show --idempotency-key`",
        )),
        None => Ok(()),
    }
}

/// Returns what a gateway makes of a scope's key if its client pays in the other way: on chain instead of over Lightning, or
/// the reverse. A key without a scope has only one spelling.
fn on_other_rail(key: &str) -> Option<String> {
    let scope = Scope::of_key(key)?;
    let rails = [(OwnedKind::Spend, OwnedKind::Transaction), (OwnedKind::Transaction, OwnedKind::Spend)];
    let (_, other) = rails.into_iter().find(|(own, _)| key.starts_with(&scope.prefix(*own)))?;
    Some(Scope::as_kind(key, other))
}

/// Even a failure on the other rail allows no refund: version 0.9 may have paid this request after it, in lost commits.
pub(super) async fn conflict_on_other_rail(
    kv: &BufferedKv,
    reader: &dyn Reader,
    key: &str,
) -> Result<Option<Error>, Error> {
    let Some(other) = on_other_rail(key) else { return Ok(None) };
    let why = "this idempotency key was used for another request, which pays in the other way: over Lightning or on \
               chain. Nothing more is paid: look that one up, and pay under a new key only if it has failed";
    Ok((!matches!(KeyUse::read(kv, reader, &other).await?, KeyUse::Free)).then(|| in_use(why)))
}

/// The name under which calls with this key take turns. It is the same for both rails.
pub(super) fn turn_name(key: &str) -> String {
    Scope::as_kind(key, OwnedKind::Transaction)
}

/// The error for a request whose key belongs to another, under which nothing is paid.
pub fn taken() -> Error {
    Error::misuse("idempotency_key", "was used for another request")
}

/// The error for a call whose key belongs to another request, which may have paid.
pub fn in_use(why: impl Into<String>) -> Error {
    Error::may_be_done(Rule::KeyInUse, why)
}

/// The name under which the records of this key are stored.
pub fn record_name(key: &str) -> String {
    hex::encode(fingerprint(&[key.as_bytes()]))
}
