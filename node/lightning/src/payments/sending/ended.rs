//! Tells the signer which payments have ended, so that it returns their unused amounts to the daily allowance.
//!
//! If this replica stops first, those amounts count against the allowance until midnight.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use holdfast_proto::signers::RELEASED_AT_ONCE;
use holdfast_signer_client::RemoteKeys;
use tokio::{task::spawn_blocking, time::sleep};

/// After this time, most payments have left the channels' commitments.
const PAUSE: Duration = Duration::from_secs(1);

/// The hashes of ended payments that we have not reported to the signer yet.
#[derive(Default)]
pub struct EndedPayments {
    hashes: Mutex<BTreeSet<[u8; 32]>>,
    /// Held while we report them to the signer.
    telling: tokio::sync::Mutex<()>,
}

impl EndedPayments {
    pub fn add(&self, hash: [u8; 32]) {
        self.hashes().insert(hash);
    }

    /// Call this before the signer approves another attempt, whose reservation must not be released.
    pub async fn begins_again(&self, hash: &[u8; 32]) {
        if self.hashes().contains(hash) {
            let _nobody_tells = self.telling.lock().await;
            self.hashes().remove(hash);
        }
    }

    pub async fn tell(self: Arc<Self>, signer: Arc<RemoteKeys>) {
        loop {
            let ended: Vec<_> = self.hashes().iter().copied().collect();
            sleep(PAUSE).await;
            for some in ended.chunks(RELEASED_AT_ONCE) {
                self.tell_some(some, &signer).await;
            }
        }
    }

    async fn tell_some(&self, ended: &[[u8; 32]], signer: &Arc<RemoteKeys>) {
        let _telling = self.telling.lock().await;
        let some: Vec<_> = ended.iter().copied().filter(|hash| self.hashes().contains(hash)).collect();
        let signer = signer.clone();
        if let Ok(Err(error)) = spawn_blocking(move || signer.release_all(&some)).await {
            tracing::debug!(%error, "unused amounts count against the daily allowance until midnight");
        }
        self.hashes().retain(|hash| !ended.contains(hash));
    }

    fn hashes(&self) -> MutexGuard<'_, BTreeSet<[u8; 32]>> {
        // Each change is a single insert or remove.
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
