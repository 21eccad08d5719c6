//! Tells the signers which payments have ended, so that their unused grants return to their caps or the daily allowance.
//!
//! A payee can settle one part while another still waits for a silent peer. LDK cannot take that part back, and the signers
//! would refuse it without its grant. So a payment is released only when no channel has a part of it.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::signers::RELEASED_AT_ONCE;
use holdfast_signer_client::RemoteKeys;
use lightning::ln::channelmanager::RecentPaymentDetails;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    task::{block_in_place, spawn_blocking},
    time::sleep,
};

use super::accepted::Accepted;

/// After this time, most payments have left the channels' commitments.
const PAUSE: Duration = Duration::from_secs(1);

type Hash = [u8; 32];
type Preimage = [u8; 32];

/// The ended payments that we have not reported to the signers yet.
#[derive(Default)]
pub struct EndedPayments {
    hashes: Mutex<BTreeMap<Hash, Option<Preimage>>>,
    added: Notify,
    /// The payments that have failed since the last approval.
    failed: Mutex<Vec<Hash>>,
    /// Held while we report them to the signer.
    telling: tokio::sync::Mutex<()>,
}

impl EndedPayments {
    /// The signers keep the preimage, and have not seen one that only the chain has revealed.
    pub fn add(&self, hash: Hash, preimage: Option<Preimage>) {
        self.hashes().entry(hash).and_modify(|known| *known = known.or(preimage)).or_insert(preimage);
        self.added.notify_one();
    }

    /// Has the next approval [release](Accepted::release_failed) this payment first.
    pub fn has_failed(&self, hash: Hash) {
        self.failed.lock().push(hash);
    }

    /// Call this before the signer approves another attempt, whose grant must not be released.
    pub async fn begins_again(&self, hash: &Hash) {
        if self.hashes().contains_key(hash) {
            let _nobody_tells = self.telling.lock().await;
            self.hashes().remove(hash);
        }
    }

    /// Returns those of these payments that can be released now. The others stay for a later round.
    fn due(&self, hashes: &[Hash], in_use: &HashSet<Hash>) -> Vec<(Hash, Option<Preimage>)> {
        let ended = self.hashes();
        hashes
            .iter()
            .filter(|hash| !in_use.contains(*hash))
            .filter_map(|hash| Some((*hash, *ended.get(hash)?)))
            .collect()
    }

    fn hashes(&self) -> MutexGuard<'_, BTreeMap<Hash, Option<Preimage>>> {
        self.hashes.lock()
    }
}

impl Accepted {
    /// Runs until dropped.
    pub async fn release_ended(self: Arc<Self>, signer: Arc<RemoteKeys>) {
        let mut has_inherited = false;
        loop {
            while has_inherited && self.ended.hashes().is_empty() {
                self.ended.added.notified().await;
            }
            let ended: Vec<_> = self.ended.hashes().keys().copied().collect();
            sleep(PAUSE).await;
            for some in ended.chunks(RELEASED_AT_ONCE) {
                self.release(some, &signer).await;
            }
            // A newer copy of the database may still have their payments.
            if !has_inherited && !self.gateways.restore.may_be_behind() {
                self.inherit_grants(signer.clone()).await;
                has_inherited = true;
            }
        }
    }

    /// Frees the caps that failed payments still hold. A client that has heard of a failure may need that room at once.
    pub(super) async fn release_failed(&self, signer: &Arc<RemoteKeys>) {
        let mut failed = std::mem::take(&mut *self.ended.failed.lock());
        failed.retain(|hash| self.ended.hashes().contains_key(hash));
        for some in failed.chunks(RELEASED_AT_ONCE) {
            self.release(some, signer).await;
        }
    }

    async fn release(&self, hashes: &[Hash], signer: &Arc<RemoteKeys>) {
        let _telling = self.ended.telling.lock().await;
        let due = self.ended.due(hashes, &self.hashes_in_use());
        if due.is_empty() {
            return;
        }
        let signer = signer.clone();
        let told = due.clone();
        if let Ok(Err(error)) = spawn_blocking(move || signer.finish_all(&told)).await {
            tracing::debug!(%error, "the reservations of ended payments stay until the next takeover, or until they expire");
        }
        self.ended.hashes().retain(|hash, preimage| !due.contains(&(*hash, *preimage)));
    }

    /// An earlier leader may have died before it stored a payment, or before it released one.
    async fn inherit_grants(&self, signer: Arc<RemoteKeys>) {
        let Ok(Ok(granted)) = spawn_blocking(move || signer.granted_hashes()).await else {
            return tracing::debug!("the signers do not list the reservations of earlier leaders");
        };
        let mut open = self.accepted_hashes();
        // A payment that an earlier release has begun has no record, and LDK retries it.
        open.extend(self.manager.list_recent_payments().iter().filter_map(|payment| match payment {
            RecentPaymentDetails::Pending { payment_hash, .. } => Some(payment_hash.0),
            _ => None,
        }));
        granted.into_iter().filter(|hash| !open.contains(hash)).for_each(|hash| self.ended.add(hash, None));
    }

    /// Returns the hashes that have an HTLC in a channel or in its queue, or may still get one.
    fn hashes_in_use(&self) -> HashSet<Hash> {
        // The invoice for an offer gets its grant and its record under this mutex.
        let mut hashes = block_in_place(|| self.queue.with_state(|_| self.accepted_hashes()));
        let htlcs = self.manager.list_channels().into_iter().flat_map(|channel| channel.pending_outbound_htlcs);
        hashes.extend(htlcs.map(|htlc| htlc.payment_hash.0));
        hashes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paid_payment_keeps_its_grant_and_its_preimage_while_a_part_is_queued() {
        let [paid, failed, preimage] = [1, 2, 3].map(|byte| [byte; 32]);
        let ended = EndedPayments::default();
        ended.add(paid, Some(preimage));
        [paid, failed].into_iter().for_each(|hash| ended.add(hash, None));
        assert_eq!(ended.due(&[paid, failed], &[paid].into()), [(failed, None)]);
        assert_eq!(ended.due(&[paid], &HashSet::new()), [(paid, Some(preimage))]);
    }
}
