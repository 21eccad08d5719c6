//! Remembers which idempotency key has ordered each [lost](super::lost) payment, as the signers' journal tells.
//!
//! The journal has only a digest of the key, and neither invoice nor label. So the payment gets its row when a client
//! repeats it, or else when an operator decides the rest.

use std::time::{Duration, Instant};

use bitcoin::hashes::{Hash, sha256};
use hex::FromHex;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{error::Error, node::v1, orders::id_of_key, signer::v1::OrderState};
use tokio::task::block_in_place;

use super::{
    Sending,
    accepted::{Entry, Record, Stage},
    budget::Budget,
    job::Job,
    lost::Lost,
};
use crate::{commit::queue::CommitLock, payments::records::payment_message};

const HASH_BY_KEY: &str = "lost-keys";
const KEY_BY_HASH: &str = "lost-hashes";

impl Sending {
    /// Call it for each attempt in order: only the last one of a hash can have paid.
    pub async fn note_lost_key(&self, hash: [u8; 32], digest: &[u8]) -> Result<(), Error> {
        let is_news = match self.accepted.get(&hash) {
            // Only an attempt that follows the pending one proves that this has failed.
            Some(entry) => {
                self.has_lost_key(hash) || sole_key(&entry.record).is_some_and(|key| digest_of(key) == digest)
            }
            None => self.lacks_attempt(hash).await?,
        };
        if is_news {
            self.forget_lost_key(hash);
            self.accepted.kv.put(HASH_BY_KEY, &hex::encode(digest), hash.to_vec());
            self.accepted.kv.put(KEY_BY_HASH, &hex::encode(hash), digest.to_vec());
        }
        Ok(())
    }

    /// Returns the payment that lost commits have ordered under this key, unless the signers call it unpaid.
    pub async fn payment_of_lost_key(&self, key: &str) -> Result<Option<v1::Payment>, Error> {
        let Some(hash) = self.hash_of_lost_key(key) else { return Ok(None) };
        let row = self.outbound_row(hash).await?;
        Ok(match self.lost_payment(hash, row.as_ref()).await? {
            Lost::Paid(paid) => Some(*paid),
            Lost::MayBePaid | Lost::Undecided => Some(Lost::pending(hash, None)),
            Lost::Nothing => row.map(payment_message),
        })
    }

    /// Gives a row to each lost payment that nobody has repeated. The signers or an operator then end it.
    pub(crate) async fn enter_unrepeated(&self) -> Result<(), Error> {
        for name in self.accepted.kv.names(KEY_BY_HASH) {
            let Ok(hash) = <[u8; 32]>::from_hex(&name) else { continue };
            let _turn = self.beginning.take(&name).await;
            let row = self.outbound_row(hash).await?;
            if !self.may_lack_attempt(row.as_ref()) || !self.lacks_attempt(hash).await? {
                continue;
            }
            let enter = |locked: &CommitLock<'_>| self.enter_without_request(locked, hash, None);
            let record = block_in_place(|| self.calls.queue().with_state(enter));
            self.advance_lost(hash, &record).await;
        }
        Ok(())
    }

    /// Fails each pending attempt that another key has followed, so that it does not get that key's outcome.
    pub(crate) fn end_superseded(&self, locked: &CommitLock<'_>) {
        for name in self.accepted.kv.names(KEY_BY_HASH) {
            let Ok(hash) = <[u8; 32]>::from_hex(&name) else { continue };
            let Some(entry) = self.accepted.get(&hash) else { continue };
            let Some(key) = sole_key(&entry.record) else { continue };
            if entry.record.may_be_paid && self.hash_of_lost_key(key).is_none() {
                let amount_msat = entry.record.amount_msat;
                self.end_as_failed(locked, hash, entry);
                self.enter_without_request(locked, hash, Some(amount_msat));
            } else {
                self.forget_lost_key(hash);
            }
        }
    }

    fn enter_without_request(&self, locked: &CommitLock<'_>, hash: [u8; 32], amount_msat: Option<u64>) -> Record {
        let budget = Budget { max_fee_msat: 0, timeout: Duration::ZERO };
        let record = Record::new(Job::Routed(Vec::new()), Stage::Begun, amount_msat.unwrap_or(0), budget);
        let record = Record { may_be_paid: true, ..record };
        let pending = PaymentChange::of_hash(hash, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Pending);
        self.calls.queue().effect(Effect::Payment(PaymentChange { amount_msat, ..pending }));
        self.accepted.put(locked, hash, Entry { due: Some(Instant::now()), ..Entry::new(record.clone()) });
        record
    }

    pub(super) fn hash_of_lost_key(&self, key: &str) -> Option<[u8; 32]> {
        self.accepted.kv.get(HASH_BY_KEY, &hex::encode(digest_of(key)))?.try_into().ok()
    }

    pub(super) fn has_lost_key(&self, hash: [u8; 32]) -> bool {
        self.accepted.kv.get(KEY_BY_HASH, &hex::encode(hash)).is_some()
    }

    /// Call it when the key gets its own row, or when another attempt replaces the lost one.
    pub(super) fn forget_lost_key(&self, hash: [u8; 32]) {
        if let Some(digest) = self.accepted.kv.get(KEY_BY_HASH, &hex::encode(hash)) {
            self.accepted.kv.delete(HASH_BY_KEY, &hex::encode(digest));
            self.accepted.kv.delete(KEY_BY_HASH, &hex::encode(hash));
        }
    }

    /// Whether the database shows no attempt that has paid or still can, although the signers may have seen one.
    async fn lacks_attempt(&self, hash: [u8; 32]) -> Result<bool, Error> {
        if self.accepted.get(&hash).is_some() {
            return Ok(false);
        }
        let row = self.outbound_row(hash).await?;
        Ok(row.is_none_or(|row| row.status == PaymentStatus::Failed)
            && self.outcome_of_hash(hash).await?.state() != OrderState::Unpaid)
    }
}

fn digest_of(key: &str) -> Vec<u8> {
    sha256::Hash::hash(&id_of_key(key)).to_byte_array().to_vec()
}

/// A payment along given routes has a key for each part instead.
fn sole_key(record: &Record) -> Option<&str> {
    if matches!(record.job, Job::Send(_)) { record.key.as_deref() } else { None }
}
