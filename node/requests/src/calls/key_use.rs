//! Says what has become of an idempotency key. All kinds of calls share one set of keys.
//!
//! A client takes a refusal, "failed" or "not found" to mean that nothing was paid under its key, and refunds. So a key under
//! which money has moved, or still can, gets none of these answers, even if the request differs, the key is spelled in
//! another way, or the client uses the wrong lookup. Only [`KeyUse::not_found`] says that a key is unknown.

use bitcoin::{Txid, hashes::Hash};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_model::{KeyKind, KeyRow, PaymentRow, PaymentStatus, Reader};
use holdfast_proto::{
    client_key::{ClientKey, FIELD, Rail},
    error::Error,
    rule::Rule,
};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use super::{
    idempotency::fingerprint,
    pending::{self, PendingSend},
};
use crate::restore::View;

/// The namespace of the withdrawals that have waited for approval. A trigger in the database turns each new state into an
/// event.
pub const WITHDRAWALS: &str = "withdrawals";
/// The namespace of the withdrawals whose key the database has lost, and whose transaction a repeated request has found.
pub const FOUND_WITHDRAWALS: &str = "found-withdrawals";

/// All that is known about a key.
pub struct KeyUse {
    /// What this very spelling stands for. Only a request with the same spelling can be a repeat.
    pub stored: Stored,
    attempt: Option<Box<PaymentRow>>,
    own: Option<Begun>,
    /// What has begun under another spelling. That may be another client's key: `rené` and `renè` arrive alike in Latin-1.
    other: Option<Begun>,
}

impl KeyUse {
    /// Without `kv`, this reads only committed records, so any replica can call it.
    pub async fn of(key: &str, kv: Option<&BufferedKv>, reader: &dyn Reader) -> Result<Self, Error> {
        let key = ClientKey::parse(key)?;
        // Each caller would copy these large futures, which would fill the stack of a debug build.
        let (own, other) =
            tokio::join!(Box::pin(read(key.as_str(), kv, reader)), Box::pin(read_others(key, kv, reader)));
        let own = own?;
        Ok(Self { other: other?, ..own })
    }

    /// Notes that the key's transaction can no longer confirm, which only the wallet knows.
    pub fn note_double_spent(&mut self) {
        self.own = self.own.take().map(|own| Begun { may_pay: false, ..own });
    }

    /// Returns the error for a request that would spend under this key, and is no repeat. `None` if it may begin.
    ///
    /// It may be the same payment in another form, such as a batch in another order. Even a failure under another spelling
    /// allows no refund: version 0.9 may have paid this request after it, in lost commits.
    pub fn conflict(&self) -> Option<Error> {
        match self.other.as_ref().or(self.own.as_ref().filter(|own| own.may_pay)) {
            Some(earlier) => Some(earlier.error()),
            None => (!matches!(self.stored, Stored::Unused)).then(taken),
        }
    }

    /// Call it before you answer "failed". Version 0.9 may have paid under another spelling too, such as the other rail's.
    pub fn must_allow_refund(&self) -> Result<(), Error> {
        self.other.as_ref().filter(|other| other.may_pay).map_or(Ok(()), |other| Err(other.error()))
    }

    /// Returns the attempt to pay over Lightning that began under this key, unless its failure would mislead the client.
    pub fn attempt(&self) -> Result<Option<&PaymentRow>, Error> {
        match self.attempt.as_deref() {
            Some(failed) if failed.status == PaymentStatus::Failed => self.must_allow_refund().map(|()| Some(failed)),
            attempt => Ok(attempt),
        }
    }

    /// Answers a lookup that has found nothing on its rail. That is `NotFound` only if the client may refund.
    pub fn not_found(&self, rail: Rail, view: &View) -> Error {
        let wanted = if rail == Rail::Lightning { "payment" } else { "withdrawal" };
        let doubt = self.own.as_ref().or(self.other.as_ref()).map(Begun::error).or(view.may_deny(rail).err());
        doubt.unwrap_or_else(|| Error::NotFound(format!("no {wanted} has this idempotency key")))
    }
}

/// The furthest that a request has come under one spelling of a key.
pub enum Stored {
    Unused,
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

/// A request that spends. One that may pay is greater than one that has failed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Begun {
    may_pay: bool,
    what: String,
}

impl Begun {
    fn of(stored: &Stored, attempt: Option<&PaymentRow>) -> Option<Self> {
        let (may_pay, what) = match stored {
            Stored::Unused => return None,
            Stored::Waited => (true, "a withdrawal that has waited for approval".to_owned()),
            Stored::Found(found) => (true, format!("transaction {}", found.txid)),
            Stored::Pending(pending) => (true, format!("transaction {}", pending.tx.compute_txid())),
            Stored::Done(KeyRow { kind, payment_id: id, .. }) => match kind {
                // A key whose payment has no row is unexplained, and so allows no refund.
                KeyKind::Attempt => (
                    attempt.is_none_or(|it| it.status != PaymentStatus::Failed),
                    format!("payment {}", hex::encode(id)),
                ),
                KeyKind::Transaction => (true, format!("transaction {}", Txid::from_byte_array(*id))),
                KeyKind::FailedWithdrawal => (false, "a withdrawal that has failed".to_owned()),
                KeyKind::Channel => (true, format!("the opening of channel {}", hex::encode(&id[..16]))),
                KeyKind::Invoice | KeyKind::Offer | KeyKind::Address | KeyKind::Owner => return None,
            },
        };
        Some(Self { may_pay, what })
    }

    fn error(&self) -> Error {
        let remedy = "look that one up, with GetPayment or GetWithdrawal, before you refund or pay under a new key";
        let why = format!("this idempotency key was used for another request, which has begun {}", self.what);
        Error::may_be_done(Rule::KeyInUse, format!("{why}. Nothing more is paid: {remedy}"))
    }
}

async fn read(key: &str, kv: Option<&BufferedKv>, reader: &dyn Reader) -> Result<KeyUse, Error> {
    // In this order, because the pending record is deleted once its key is committed.
    let pending = record(pending::NAMESPACE, key, kv, reader).await?;
    let stored = match (reader.payment_key(key).await?, pending) {
        (Some(row), _) => Stored::Done(row),
        (None, Some(pending)) => Stored::Pending(pending),
        (None, None) => match record(FOUND_WITHDRAWALS, key, kv, reader).await? {
            Some(found) => Stored::Found(found),
            None => {
                record::<IgnoredAny>(WITHDRAWALS, key, kv, reader).await?.map_or(Stored::Unused, |_| Stored::Waited)
            }
        },
    };
    let is_attempt = matches!(stored, Stored::Done(KeyRow { kind: KeyKind::Attempt, .. }));
    let attempt = if is_attempt { reader.attempt(key).await?.map(Box::new) } else { None };
    Ok(KeyUse { own: Begun::of(&stored, attempt.as_deref()), stored, attempt, other: None })
}

async fn read_others(key: ClientKey<'_>, kv: Option<&BufferedKv>, reader: &dyn Reader) -> Result<Option<Begun>, Error> {
    let mut spellings = key.other_spellings();
    if key.may_be_hashed() {
        spellings.extend(reader.unhashed_key(key.as_str()).await?);
    }
    let mut most: Option<Begun> = None;
    for spelling in spellings {
        let begun = match read(&spelling, kv, reader).await {
            // The database's encoding cannot hold this spelling.
            Err(Error::Misuse { .. }) => None,
            used => used?.own,
        };
        most = most.max(begun.map(|it| Begun { what: format!("{} under the key {spelling:?}", it.what), ..it }));
    }
    Ok(most)
}

async fn record<T>(space: &str, key: &str, kv: Option<&BufferedKv>, reader: &dyn Reader) -> Result<Option<T>, Error>
where
    T: DeserializeOwned,
{
    let name = record_name(key);
    let bytes = if let Some(kv) = kv { kv.get(space, &name) } else { reader.record(space, &name).await? };
    Ok(bytes.map(|bytes| stored::parse(space, &name, &bytes, stored::json)).transpose()?)
}

/// The error for a request whose key belongs to another, under which nothing is paid.
pub(super) fn taken() -> Error {
    Error::misuse(FIELD, "was used for another request")
}

/// The name under which the records of this key are stored.
pub fn record_name(key: &str) -> String {
    hex::encode(fingerprint(&[key.as_bytes()]))
}
