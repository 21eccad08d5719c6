//! Keeps a standby's copy of the node current.

use std::{
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use holdfast_ops::outage::Outage;
use holdfast_store::postgres::{PgCaches, PgFollower};
use prometheus_client::metrics::gauge::Gauge;
use tokio::{sync::watch, task::block_in_place, time::timeout};

use super::{AbortOnDrop, Replica};

/// The time between two rounds is at least this long.
const PACE: Duration = Duration::from_millis(500);
/// It is this many times as long as the last round, so that standbys cost Postgres little.
const REST: u32 = 10;
/// But it is no longer than this.
const LONGEST: Duration = Duration::from_secs(3);

/// Counts the requests to read the store as a takeover would, and those that the standby has answered.
#[derive(Default)]
pub(super) struct Rechecks {
    asked: watch::Sender<u64>,
    answered: watch::Sender<u64>,
}

impl Rechecks {
    /// Returns when the replica's health has the result. A leader never answers.
    pub(super) async fn ask(&self) {
        self.asked.send_modify(|count| *count += 1);
        let ours = *self.asked.borrow();
        let _ = self.answered.subscribe().wait_for(|count| *count >= ours).await;
    }
}

impl Replica {
    /// Runs until aborted. That leaves the copy as it was after some commit, and ends the rehearsals.
    pub(super) async fn follow_store(self: Arc<Self>) {
        let is_warm = Gauge::<i64>::default();
        if let Some(metrics) = self.metrics.get() {
            let help = "1 once this replica has read the node and the newest blocks as a standby, so that it can take over quickly";
            metrics.register(|registry| registry.register("warm", help, is_warm.clone()));
        }
        let (mut follower, outage) = (PgFollower::new(self.config.postgres.clone()), Outage::default());
        // No leader has term 0, so these store nothing.
        let caches = PgCaches::new(self.config.postgres.clone(), 0);
        let (mut rechecks, mut stored_damage) = (self.rechecks.asked.subscribe(), None);
        // They begin once the copy has been read.
        let mut rehearsals: Option<AbortOnDrop> = None;
        loop {
            let (began, mut copy) = (Instant::now(), self.copy.lock().await);
            let asked = *rechecks.borrow_and_update();
            let is_recheck = rehearsals.is_some() && asked > *self.rechecks.answered.borrow();
            if is_recheck && let Ok(damage) = follower.rehearse(copy.versions()).await {
                stored_damage = damage;
            }
            let changes = follower.changes(copy.versions()).await;
            let failure = changes.as_ref().err().map(|error| format!("it cannot read the leader's commits: {error}"));
            match changes {
                Ok(Some(mut changes)) => {
                    // Taken out, so that a panic leaves an empty copy and not half of one.
                    let mut taken = mem::take(&mut *copy);
                    if block_in_place(|| catch_unwind(AssertUnwindSafe(|| taken.follow(&mut changes)))).is_err() {
                        is_warm.set(0);
                        self.note_copy(Some("reading the node has ended in a panic".into()));
                        tracing::error!("cannot keep a copy of the node: a takeover will read all of it");
                        break;
                    }
                    *copy = taken;
                    outage.over();
                    copy.follow_gossip(&caches, self.config.network).await;
                    if rehearsals.is_none() {
                        tracing::info!(took_ms = began.elapsed().as_millis() as u64, "has read the node as a standby");
                        let rehearsing = self.clone().keep_rehearsing_takeovers(!copy.versions().monitors.is_empty());
                        rehearsals = Some(AbortOnDrop(tokio::spawn(rehearsing).abort_handle()));
                    }
                }
                Ok(None) => _ = outage.over(),
                Err(error) if outage.failed() => tracing::info!(%error, "cannot follow the leader's commits"),
                Err(_) => {}
            }
            self.note_copy(failure.or_else(|| copy.damage()).or_else(|| stored_damage.clone()));
            if is_recheck {
                self.rechecks.answered.send_replace(asked);
            }
            drop(copy);
            is_warm.set((rehearsals.is_some() && self.has_blocks.load(Ordering::Relaxed)).into());
            let rest = (began.elapsed() * REST).clamp(PACE, LONGEST);
            // However often somebody asks, the standby rests for a moment.
            tokio::time::sleep(PACE).await;
            let _ = timeout(rest - PACE, rechecks.changed()).await;
        }
        // A takeover may panic as well, and only a failed rehearsal keeps the leader from handing over.
        drop((follower, rehearsals));
        self.keep_rehearsing_takeovers(true).await;
    }

    fn note_copy(&self, problem: Option<String>) {
        self.health.lock().copy = Some(problem.map_or(Ok(()), Err));
    }
}
