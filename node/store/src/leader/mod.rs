//! Decides which replica leads, and in which term.
//!
//! A session advisory lock decides who tries to lead; the term decides whose writes count. A bug here can cost availability,
//! not safety: the store and the signer refuse every term but the newest.
//!
//! The lock's session has its own thread, so that a busy replica still sends heartbeats. If the session breaks but no other
//! replica takes over (the server restarted, the network failed briefly), the leader takes the lock again and keeps its term.

mod keeper;
mod known_leader;
pub(crate) mod sessions;
mod takeover;
mod term;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::time::Duration;

use holdfast_postgres::{Failure, Patience, PgConfig};
use tokio::sync::{mpsc, oneshot, watch};

use keeper::{Heart, Request};
use takeover::AttemptError;

pub use keeper::MAX_ROUND_TRIP;
pub use known_leader::KnownLeader;
pub use takeover::{FailedTakeover, TakeoverStep};
pub use term::Lost;

/// The details that the database shows about a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    pub name: String,
    /// host:port of its operator API
    pub api_address: String,
    /// host:port where it listens for peers
    pub peer_address: String,
}

/// Held while this replica leads. Dropping it frees the lock, as the end of the process does.
pub struct Leadership {
    pub term: u64,
    phases: BTreeMap<String, Duration>,
    requests: mpsc::Sender<Request>,
    lost: watch::Receiver<Option<Lost>>,
    _heart: Heart,
}

/// Why this replica cannot even try to lead. An unavailable server or signer is not an error: the replica waits for it.
#[derive(Debug, thiserror::Error)]
pub enum StandError {
    #[error("the database's schema is version {database}, newer than this program's {program}: run a newer program")]
    SchemaTooNew { database: i32, program: i32 },
    #[error(
        "the database is an old copy: it ends with batch {batch} of term {term}, and replica {} is alive and has committed \
         more, in term {}: point [postgres] at the database of that replica, or stop it first to continue with this copy",
        .leader.replica, .leader.term
    )]
    OldDatabase { term: u64, batch: u64, leader: KnownLeader },
    /// The replica migrated the schema when it started, so the database must have been restored since.
    #[error("the database's schema is older than this program's {program}: restart the replica to migrate it")]
    SchemaTooOld { program: i32 },
    #[error("{0}")]
    Broken(String),
}

/// Waits until this replica leads: it has the lock, the old leader's sessions have ended, and the database has a new term
/// above those of the database and the signer.
///
/// Migrate the schema before you call this, because a takeover does not wait for it, and announce the new term to the signer
/// afterwards. `known_leader` asks the signer. While it fails, this replica leaves the lock to others.
/// `report` hears of each attempt that fails after it has won the lock.
pub async fn stand<F, A, E>(
    config: &PgConfig,
    replica: &ReplicaInfo,
    known_leader: F,
    report: impl Fn(FailedTakeover),
) -> Result<Leadership, StandError>
where
    F: Fn() -> A,
    A: Future<Output = Result<KnownLeader, E>>,
    E: Display,
{
    let heart = Heart::start().map_err(|error| StandError::Broken(format!("cannot start a thread: {error}")))?;
    let mut patience = Patience::new("lead");
    let mut failed_step = None;
    let won = loop {
        match takeover::campaign(&heart, config, replica, &known_leader).await {
            Ok(outcome) => break outcome?,
            Err(AttemptError { failure: Failure::Wrong(why), .. }) => return Err(StandError::Broken(why)),
            Err(AttemptError { failure: Failure::Away(why), step: None }) => patience.wait(&why).await,
            Err(AttemptError { failure: Failure::Away(why), step: Some(step) }) => {
                if failed_step.replace(step) != Some(step) {
                    // A new cause is logged at once.
                    patience = Patience::new("lead");
                }
                let failed = FailedTakeover { step, why };
                let why = failed.to_string();
                report(failed);
                patience.wait(&why).await;
            }
        }
    };
    let (requests, incoming) = mpsc::channel(8);
    let (lost_sender, lost) = watch::channel(None);
    heart.spawn(keeper::keep(config.clone(), won.term, won.session, incoming, lost_sender));
    tracing::info!(term = won.term, replica = replica.name, "this replica leads");
    Ok(Leadership { term: won.term, phases: won.phases, requests, lost, _heart: heart })
}

impl Leadership {
    /// Returns the reason when this replica no longer leads.
    pub async fn lost(&mut self) -> Lost {
        match self.lost.wait_for(Option::is_some).await {
            Ok(lost) => lost.clone().unwrap_or_else(|| Lost::Broken("its task gave no reason".into())),
            Err(_) => Lost::Broken("its task has ended".into()),
        }
    }

    /// How long each phase of winning the lead took.
    pub fn phases(&self) -> &BTreeMap<String, Duration> {
        &self.phases
    }

    /// Adds the durations of this takeover's phases to the history: those of winning the lead, and `phases`.
    pub async fn record_phases(&self, phases: &BTreeMap<String, Duration>) -> Result<(), String> {
        let all = self.phases.iter().chain(phases);
        let phases = all.map(|(name, took)| (name.clone(), takeover::micros(*took))).collect();
        let (reply, answer) = oneshot::channel();
        self.ask(Request::RecordPhases { phases, reply }, answer).await?
    }

    /// Records the handover and frees the lock. Stop writing before you call this.
    pub async fn release(self) {
        let (reply, answer) = oneshot::channel();
        // Even if this fails, dropping `self` frees the lock.
        if let Err(why) = self.ask(Request::Release { reply }, answer).await {
            tracing::warn!("cannot record the handover: {why}");
        }
    }

    async fn ask<T>(&self, request: Request, answer: oneshot::Receiver<T>) -> Result<T, String> {
        let asked = async {
            self.requests.send(request).await.map_err(|_| "no longer leader")?;
            answer.await.map_err(|_| "no longer leader")
        };
        match tokio::time::timeout(Duration::from_secs(3), asked).await {
            Ok(done) => done.map_err(str::to_owned),
            Err(_) => Err("no answer in 3 s".into()),
        }
    }
}
