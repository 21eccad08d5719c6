//! Keeps the lock: a heartbeat every 400 ms, and a new session when the old one breaks.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use holdfast_postgres::{Failure, PgConfig, Purpose, Session, answered, committed};
use tokio::runtime::Runtime;
use tokio::sync::{OnceCell, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_postgres::types::Json;
use tokio_postgres::{Client, Statement};

use super::sessions;
use super::takeover::STEP;
use super::term::{Lost, judge};
use crate::postgres::from_bigint;
use crate::postgres::purpose;

/// The advisory lock of the leader; locks are per database.
pub(super) const LOCK: i64 = 0x686f_6c64_6661_7374;

/// The server ends the session after 1.5 s of silence, so three heartbeats may be lost.
const BEAT: Duration = Duration::from_millis(400);
/// A replica whose round trip to Postgres takes longer cannot take over. It waits for the answer to each heartbeat and
/// then pauses, and the server ends a session that is silent for both together.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(1100);
/// How long to wait for the answer to a heartbeat.
const PATIENCE: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(200);
/// One in this many heartbeats also [probes the path](probe_path).
const BEATS_PER_PROBE: u64 = 8;
/// This is more than a jumbo frame holds.
const PROBE_BYTES: usize = 9000;
const NEWEST_TERM: &str = "SELECT term FROM holdfast.leadership";

pub(super) enum Request {
    RecordPhases { phases: BTreeMap<String, u64>, reply: oneshot::Sender<Result<(), String>> },
    Release { reply: oneshot::Sender<()> },
}

/// A thread that only keeps the lock.
pub(super) struct Heart(Option<Runtime>);

impl Heart {
    pub fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("holdfast-leader")
            .enable_all()
            .build()?;
        Ok(Self(Some(runtime)))
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Option<AbortHandle> {
        // Present until `drop`.
        self.0.as_ref().map(|runtime| runtime.spawn(task).abort_handle())
    }

    /// Opens a session whose connection runs on this thread.
    pub async fn connect(&self, config: &PgConfig, purpose: Purpose) -> Result<Session, Failure> {
        let (sender, receiver) = oneshot::channel();
        let config = config.clone();
        let connecting = self.spawn(async move {
            // If the caller has gone away, this drops and so closes the session.
            let _ = sender.send(Session::connect(&config, purpose).await);
        });
        let _stop = Pulse(connecting);
        receiver.await.unwrap_or_else(|_| Err(Failure::Away("the leader's thread has ended".into())))
    }

    /// Sends heartbeats until the pulse is dropped.
    pub fn pulse(&self, session: Arc<Session>) -> Pulse {
        Pulse(self.spawn(async move {
            while session.client.batch_execute("").await.is_ok() {
                sleep(BEAT).await;
            }
        }))
    }
}

impl Drop for Heart {
    fn drop(&mut self) {
        // `Runtime::drop` blocks, and panics inside another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

pub(super) struct Pulse(Option<AbortHandle>);

impl Drop for Pulse {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// Runs until the leadership is lost, released or dropped.
pub(super) async fn keep(
    config: PgConfig,
    term: u64,
    session: Arc<Session>,
    mut requests: mpsc::Receiver<Request>,
    lost: watch::Sender<Option<Lost>>,
) {
    let mut beat = interval(BEAT);
    beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut held = Some(session);
    // A prepared statement belongs to its session.
    let mut statement = OnceCell::new();
    for round in 1u64.. {
        let Some(session) = &held else {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(Request::RecordPhases { reply, .. }) => {
                        // The caller may have given up.
                        let _ = reply.send(Err("the lock's session is broken".into()));
                    }
                    Some(Request::Release { .. }) | None => return,
                },
                regained = committed(&config, regain(&config, term)) => match regained {
                    Ok(Regained::Lock(session)) => {
                        tracing::info!(term, "the leader has its lock again");
                        held = Some(session);
                        statement = OnceCell::new();
                    }
                    Ok(Regained::Lost(why)) => return give_up(&lost, why),
                    Ok(Regained::NotYet) | Err(Failure::Away(_)) => sleep(RETRY).await,
                    Err(Failure::Wrong(why)) => return give_up(&lost, Lost::Broken(why)),
                },
            }
            continue;
        };
        tokio::select! {
            request = requests.recv() => match request {
                Some(Request::RecordPhases { phases, reply }) => {
                    let recorded = answered(&config, STEP, record_phases(&session.client, term, &phases)).await;
                    // As above.
                    let _ = reply.send(recorded.map_err(|e| e.to_string()));
                }
                Some(Request::Release { reply }) => {
                    if let Err(why) = answered(&config, STEP, release(&session.client, term)).await {
                        tracing::warn!("cannot record the handover: {why}");
                    }
                    // As above.
                    let _ = reply.send(());
                    return;
                }
                None => return,
            },
            _ = beat.tick() => match timeout(PATIENCE, heartbeat(&session.client, &statement, round)).await {
                Ok(Ok(newest)) => if let Some(why) = judge(term, newest) {
                    return give_up(&lost, why);
                },
                Ok(Err(Failure::Wrong(why))) => return give_up(&lost, Lost::Broken(why)),
                Ok(Err(Failure::Away(why))) => {
                    tracing::warn!(term, "the session of the leader's lock broke: {why}");
                    held = None;
                }
                Err(_) => {
                    tracing::warn!(term, "the session of the leader's lock does not answer");
                    held = None;
                }
            },
        }
    }
}

fn give_up(lost: &watch::Sender<Option<Lost>>, why: Lost) {
    tracing::warn!("this replica no longer leads: {why}");
    lost.send_replace(Some(why));
}

enum Regained {
    Lock(Arc<Session>),
    /// Another replica has the lock. It will either raise the term or free the lock.
    NotYet,
    Lost(Lost),
}

async fn regain(config: &PgConfig, term: u64) -> Result<Regained, Failure> {
    let session = Session::connect(config, purpose::LOCK).await?;
    let client = &session.client;
    let newest = from_bigint(client.query_typed_one(NEWEST_TERM, &[]).await?.try_get(0)?);
    if let Some(why) = judge(term, newest) {
        return Ok(Regained::Lost(why));
    }
    probe_path(client).await?;
    let got: bool = client.query_one("SELECT pg_try_advisory_lock($1)", &[&LOCK]).await?.try_get(0)?;
    if !got {
        return Ok(Regained::NotYet);
    }
    let term_column = i64::try_from(term).map_err(|error| Failure::Wrong(error.to_string()))?;
    Ok(match sessions::register(client, term_column, purpose::LOCK.name).await? {
        true => Regained::Lock(Arc::new(session)),
        false => Regained::NotYet,
    })
}

/// Returns the newest term.
async fn heartbeat(client: &Client, statement: &OnceCell<Statement>, round: u64) -> Result<u64, Failure> {
    if round.is_multiple_of(BEATS_PER_PROBE) {
        probe_path(client).await?;
    }
    let statement = statement.get_or_try_init(|| client.prepare(NEWEST_TERM)).await?;
    Ok(from_bigint(client.query_one(statement, &[]).await?.try_get(0)?))
}

/// Sends packets of full size in both directions. A path with a wrong MTU carries heartbeats, but no commit. There, this
/// silences the session, so the server ends it and frees the lock (P10).
pub(super) async fn probe_path(client: &Client) -> Result<(), Failure> {
    let echo = client.batch_execute(&format!("SELECT '{}'", " ".repeat(PROBE_BYTES))).await;
    echo.map_err(|error| match Failure::from(error) {
        Failure::Away(why) => Failure::Away(format!("{why}; if only large requests fail, check the network's MTU")),
        wrong => wrong,
    })
}

async fn record_phases(client: &Client, term: u64, phases: &BTreeMap<String, u64>) -> Result<(), Failure> {
    let term = i64::try_from(term).map_err(|error| Failure::Wrong(error.to_string()))?;
    client
        .execute(
            "UPDATE holdfast.leadership_history SET phases_us = phases_us || $2 WHERE term = $1",
            &[&term, &Json(phases)],
        )
        .await?;
    Ok(())
}

async fn release(client: &Client, term: u64) -> Result<(), Failure> {
    let term = i64::try_from(term).map_err(|error| Failure::Wrong(error.to_string()))?;
    client.execute("UPDATE holdfast.leadership SET released_at = now() WHERE term = $1", &[&term]).await?;
    client.execute("SELECT pg_advisory_unlock($1)", &[&LOCK]).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_round_trip_and_a_pause_fill_the_lease() {
        let lease = format!("idle_session_timeout={} ", (MAX_ROUND_TRIP + BEAT).as_millis());
        assert!(purpose::LOCK.settings.contains(&lease), "{}", purpose::LOCK.settings);
    }
}
