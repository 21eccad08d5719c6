//! Idempotency keys: a client that repeats a request under its key gets the same payment, invoice, offer or channel, even
//! from another leader.
//!
//! The key is committed in the same batch as the effect, so a leader finds both or neither. Within one leader, requests
//! with the same key take turns until the first is committed. Postgres is the final check: it rejects a batch that
//! assigns a used key to something else, and nothing leaves a replica without its batch.

use std::{collections::HashMap, sync::Arc};

use bitcoin::hashes::{Hash, HashEngine, sha256};
use holdfast_model::{Effect, KeyKind};
use holdfast_proto::{
    client_key::{ClientKey, Rail},
    error::Error,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex as Turn, OwnedMutexGuard};
use tracing::Instrument;

use super::sweep::sweep_if_full;

/// The earlier use of a request's key, if any.
pub enum Asked {
    /// The result of the earlier request: the payment's id, the invoice's hash, the txid, the offer's id, the address's
    /// index, or the channel's user id.
    Before([u8; 32]),
    /// Nothing yet, or the request has no key.
    Now(Option<Key>),
}

/// A key, and the hash of the request that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub key: String,
    pub request: [u8; 32],
    /// The hashes that earlier releases stored for the same request.
    pub former: Vec<[u8; 32]>,
}

impl Key {
    /// `asked` holds the fields that make two requests the same: the payee and the amount, but not the fee limit or the
    /// wait. An empty key is `None`.
    pub fn parse(key: &str, asked: &[&[u8]]) -> Result<Option<Self>, Error> {
        if key.is_empty() {
            return Ok(None);
        }
        let key = ClientKey::parse(key)?.as_str().to_owned();
        Ok(Some(Self { key, request: fingerprint(asked), former: vec![] }))
    }

    /// Fails for a key under which no money may begin to move. Call it only once you know that the request is no repeat.
    pub fn may_begin(&self, rail: Rail) -> Result<(), Error> {
        ClientKey::parse(&self.key)?.must_be_unambiguous(rail)
    }

    /// Also matches what an earlier release stored, which hashed `asked`. No other request may hash the same parts.
    pub fn formerly(mut self, asked: &[&[u8]]) -> Self {
        self.former.push(fingerprint(asked));
        self
    }

    pub fn matches(&self, stored: [u8; 32]) -> bool {
        self.request == stored || self.former.contains(&stored)
    }

    /// Assigns the key to `done`, the result of its request. Commit this together with that result.
    pub fn stands_for(self, kind: KeyKind, done: [u8; 32]) -> Effect {
        Effect::PaymentKey { key: self.key, request: self.request, payment_id: done, kind }
    }

    /// Assigns the key to the newest attempt of an outbound payment. Commit this right after that payment's row.
    pub fn stands_for_attempt(self, payment_id: [u8; 32]) -> Effect {
        self.stands_for(KeyKind::Attempt, payment_id)
    }
}

/// These hashes are stored for good, so the parts of a request must never change.
pub fn fingerprint(asked: &[&[u8]]) -> [u8; 32] {
    let mut engine = sha256::Hash::engine();
    for part in asked {
        engine.input(&(part.len() as u64).to_be_bytes());
        engine.input(part);
    }
    sha256::Hash::from_engine(engine).to_byte_array()
}

/// The keys that are in use by calls.
#[derive(Default)]
pub struct Turns(Mutex<HashMap<String, Arc<Turn<()>>>>);

impl Turns {
    /// Waits until no other call uses the key.
    pub async fn take(&self, key: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.0.lock();
            // Forgets keys that no call uses or waits for.
            sweep_if_full(&mut turns, |turn| Arc::strong_count(turn) > 1);
            turns.entry(key.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }

    /// Runs `work` while no other call uses the key. Dropping this future does not stop work that has begun: the work
    /// keeps the key until it is done.
    pub(crate) async fn see_through<T: Send + 'static>(
        &self,
        key: Option<&str>,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let turn = match key {
            Some(key) => Some(self.take(key).await),
            None => None,
        };
        let whole = async move {
            let _turn = turn;
            work.await
        };
        let done = tokio::spawn(whole.in_current_span()).await;
        done.unwrap_or_else(|error| Err(Error::Internal(format!("the task of a request failed: {error}"))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use holdfast_commit::queue::CommitQueue;

    use super::*;

    #[test]
    fn a_key_belongs_to_one_request() {
        let key = |asked: &[&[u8]]| Key::parse("k", asked).unwrap().unwrap().request;
        assert_eq!(key(&[b"a", b"bc"]), key(&[b"a", b"bc"]));
        assert_ne!(key(&[b"a", b"bc"]), key(&[b"ab", b"c"]));
        assert_eq!(Key::parse("", &[]).unwrap(), None);
        assert!(Key::parse(&"k".repeat(257), &[]).is_err() && Key::parse("a\0", &[]).is_err());
    }

    #[tokio::test]
    async fn requests_with_the_same_key_take_turns() {
        let turns = Arc::new(Turns::default());
        let first = turns.take("a").await;
        let _other = turns.take("b").await;
        let second = tokio::spawn({
            let turns = turns.clone();
            async move { turns.take("a").await }
        });
        tokio::task::yield_now().await;
        assert!(!second.is_finished());
        drop(first);
        drop(second.await.unwrap());
        for key in 0..100 {
            drop(turns.take(&format!("key {key}")).await);
        }
        let known = turns.0.lock();
        assert!(known.len() < 10 && known.contains_key("b"), "only unused keys are forgotten");
    }

    /// If a client disconnects while the store hangs, a second one must wait until the first payment is committed.
    #[tokio::test]
    async fn work_that_has_begun_keeps_its_key_when_the_client_disconnects() {
        let (turns, queue) = (Arc::new(Turns::default()), Arc::new(CommitQueue::default()));
        let (begun, is_stored) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let ask = || {
            let (turns, queue) = (turns.clone(), queue.clone());
            let (begun, is_stored) = (begun.clone(), is_stored.clone());
            tokio::spawn(async move {
                let work = async move {
                    // If the store has the row, there is nothing to begin.
                    if !is_stored.load(Ordering::SeqCst) {
                        begun.fetch_add(1, Ordering::SeqCst);
                        queue.committed().await;
                    }
                    Ok(())
                };
                turns.see_through(Some("a"), work).await
            })
        };
        let first = ask();
        while begun.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        first.abort();
        assert!(first.await.unwrap_err().is_cancelled());
        let second = ask();
        // Both wait for a commit that this test has not made yet.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!((begun.load(Ordering::SeqCst), second.is_finished()), (1, false));
        is_stored.store(true, Ordering::SeqCst);
        queue.mark_committed(1);
        second.await.unwrap().unwrap();
        assert_eq!(begun.load(Ordering::SeqCst), 1, "a second payment began under the key");
    }
}
