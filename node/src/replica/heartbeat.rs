//! The leader's heartbeats to the signers.
//!
//! They tell a replica with an old copy of the database that it must not lead. They also carry a *mark*: a proof of the
//! progress of the signers' guard. The leader keeps the newest mark in its own database and shows it to every signer,
//! so that a signer notices if its guard was replaced by an older copy. In turn, the signers record the database's
//! *progress*, so that the next leader notices if the database was.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_leader::LightningNode;
use holdfast_ops::tick;
use holdfast_proto::error::Error;
use holdfast_signer_client::{Fatal, Grpc, OneSigner, Transport, v1};
use holdfast_store::postgres::PgStore;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use super::{AbortOnDrop, RETRY, Replica, end};

const PACE: Duration = Duration::from_secs(1);

/// What the leader of a term reports to the signers.
pub(super) struct Heartbeat {
    pub(super) term: u64,
    /// Set when the store is open.
    pub(super) store: OnceLock<Arc<PgStore>>,
    /// The newest mark, or nothing if there is none yet.
    mark: watch::Sender<Vec<u8>>,
    /// Set when the node is loaded.
    pub(super) node: OnceLock<Arc<LightningNode>>,
}

impl Heartbeat {
    pub(super) fn new(term: u64) -> Self {
        Self { term, store: OnceLock::new(), mark: watch::Sender::default(), node: OnceLock::new() }
    }

    /// Of two marks, the newer one is greater.
    pub(super) fn keep(&self, mark: &[u8]) {
        self.mark.send_if_modified(|newest| {
            let is_newer = mark > newest.as_slice();
            if is_newer {
                *newest = mark.to_vec();
            }
            is_newer
        });
    }

    fn mark(&self) -> Vec<u8> {
        self.mark.borrow().clone()
    }

    fn request(&self, progress: Option<v1::Progress>) -> v1::KeepTermRequest {
        let batch = self.store.get().map_or(0, |store| store.newest_batch());
        let awaits_peers = self.node.get().is_none_or(|node| node.restore().is_listening());
        v1::KeepTermRequest { term: self.term, batch, mark: self.mark(), progress, awaits_peers, proof: None }
    }

    /// Returns the progress that the signer has recorded. Ends the process if another replica leads.
    async fn beat(&self, signer: &OneSigner) -> Result<v1::Progress, Error> {
        match signer.keep_term(self.request(None)).await {
            Ok(answer) => {
                self.keep(&answer.mark);
                Ok(answer.progress.unwrap_or_default())
            }
            Err(Error::StaleTerm { newest }) => end(&Fatal::StaleTerm { newest }),
            Err(error) => Err(error),
        }
    }
}

impl Replica {
    /// Sends every signer a heartbeat each second. Stops when dropped.
    pub(super) fn keep_term(&self, heartbeat: &Arc<Heartbeat>) -> Vec<AbortOnDrop> {
        let keep = |signer: OneSigner| {
            let heartbeat = heartbeat.clone();
            let beating = self.aside.spawn(async move {
                sleep(PACE).await;
                loop {
                    // Harmless: while a signer is unavailable, no candidate can ask it either.
                    let _ = heartbeat.beat(&signer).await;
                    tick::next(PACE).await;
                }
            });
            AbortOnDrop(beating.abort_handle())
        };
        self.signer.signers().map(keep).collect()
    }

    /// Shows the signers the mark that the last leader kept. Call this before any channel resumes: with an old copy of
    /// the guard, a signer could sign a state that was revoked. Returns how far the last leader's database had come.
    pub(super) async fn show_mark(&self, heartbeat: &Heartbeat) -> v1::Progress {
        loop {
            let answers = self.ask_signers(|signer| async move { heartbeat.beat(&signer).await }).await;
            if let Some(progress) = answers.into_iter().flatten().max_by_key(|progress| progress.count) {
                return progress;
            }
            sleep(RETRY).await;
        }
    }
}

/// Keeps new marks in the node's database. An idle node has none.
pub(super) async fn keep_marks(node: Arc<LightningNode>, heartbeat: Arc<Heartbeat>) {
    let mut marks = heartbeat.mark.subscribe();
    // Never fails, because `heartbeat` has the sender.
    while marks.changed().await.is_ok() {
        let mark = marks.borrow_and_update().clone();
        node.keep_mark(mark);
    }
}

/// Reports the database's progress to the signer that serves the node. One is enough, because they share the guard.
pub(super) async fn report_progress(node: Arc<LightningNode>, heartbeat: Arc<Heartbeat>, signers: Arc<Grpc>) {
    loop {
        let progress = node.next_progress().await;
        loop {
            let (signers, request) = (signers.clone(), heartbeat.request(Some(progress)));
            if let Ok(Ok(answer)) = spawn_blocking(move || signers.keep_term(request)).await {
                // Before the report lets a client hear of a failure.
                node.restore().saw_old_copies(answer.old_copies.unwrap_or_default());
                // A guard that has lost commits records nothing, and may sign again after its repair.
                if answer.progress.is_some_and(|recorded| recorded.count < progress.count) {
                    node.restore().renew_witness();
                }
                break;
            }
            sleep(RETRY).await;
        }
        node.restore().reported(progress);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_mark_never_replaces_a_newer_one() {
        let heartbeat = Heartbeat::new(1);
        for mark in [[3, 0, 9], [3, 1, 0], [3, 0, 200], [3, 0, 0]] {
            heartbeat.keep(&mark);
        }
        heartbeat.keep(&[]);
        assert_eq!(heartbeat.mark(), [3, 1, 0]);
    }
}
