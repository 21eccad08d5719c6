//! From standby to leader: wait for the lock, end the old leader's sessions, raise the term.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_model::to_bigint;
use holdfast_postgres::{Deadline, Failure, PgConfig, Session, answered, committed, look};
use tokio_postgres::Client;

use self::TakeoverStep::{AskSigners, CheckPrimary, EndOldSessions, ProbePath, RaiseTerm, ReadNewestBatch};
use super::keeper::{Heart, LOCK, probe_path};
use super::known_leader::{KnownLeader, SILENCE};
use super::sessions::{OWN_START, end_old_leader};
use super::{ReplicaInfo, StandError, term};
use crate::postgres::migrate::{self, SchemaState};
use crate::postgres::{NEWEST_BATCH, from_bigint, purpose, sequences};

pub(super) struct Won {
    pub term: u64,
    pub session: Arc<Session>,
    pub phases: BTreeMap<String, Duration>,
}

/// What a replica does between winning the lock and leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverStep {
    CheckPrimary,
    ProbePath,
    AskSigners,
    EndOldSessions,
    ReadNewestBatch,
    RaiseTerm,
}

impl Display for TakeoverStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CheckPrimary => "checking over a new connection that Postgres has no newer primary",
            Self::ProbePath => "sending a large request to Postgres",
            Self::AskSigners => "asking the signers for the newest term",
            Self::EndOldSessions => "ending the last leader's sessions in Postgres",
            Self::ReadNewestBatch => "reading the newest batch from Postgres",
            Self::RaiseTerm => "raising the term in Postgres",
        })
    }
}

/// A replica has won the lock, and has had to free it again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the takeover failed while {step}: {why}")]
pub struct FailedTakeover {
    pub step: TakeoverStep,
    pub why: String,
}

/// Why an attempt to lead has ended.
pub(super) struct AttemptError {
    /// Absent if the attempt ended before it had the lock.
    pub step: Option<TakeoverStep>,
    pub failure: Failure,
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        Self { step: None, failure }
    }
}

fn during(step: TakeoverStep) -> impl Fn(Failure) -> AttemptError {
    move |failure| AttemptError { step: Some(step), failure }
}

/// How many times to retry when another session holds the leadership row. After that, another replica may try.
const RAISE_ATTEMPTS: u32 = 20;
const SIGNER_TIMEOUT: Duration = Duration::from_secs(10);
/// Gives the leader time to take its lock on the promoted server.
const HEAD_START: Duration = Duration::from_secs(1);
/// For one wait for the lock, which the server ends after 3 s.
const ROUND: Deadline = Deadline { usual: Duration::from_secs(4), limit: Duration::from_secs(10) };
/// For a short statement of the session that has the lock.
pub(super) const STEP: Deadline = Deadline { usual: Duration::from_secs(2), limit: Duration::from_secs(10) };

/// One attempt. On `Away` it drops the session and with it the lock, so that another replica can try.
pub(super) async fn campaign<F, A, E>(
    heart: &Heart,
    config: &PgConfig,
    replica: &ReplicaInfo,
    known_leader: &F,
) -> Result<Result<Won, StandError>, AttemptError>
where
    F: Fn() -> A,
    A: Future<Output = Result<KnownLeader, E>>,
    E: Display,
{
    let session = Arc::new(heart.connect(config, purpose::LOCK).await?);
    // The server ends a silent session, and any step below may take longer than that. A heartbeat queues behind the wait
    // for the lock, so the session is never silent once it has won. Each step has a deadline, after which the lock is free.
    let _pulse = heart.pulse(session.clone());
    let client = &session.client;
    answered(config, STEP, probe_path(client)).await?;
    loop {
        // A newer program may migrate the schema meanwhile; then this one can no longer lead.
        let round = async { Ok((wait_for_lock(client).await?, migrate::state(client).await?)) };
        let (has_lock, schema) = answered(config, ROUND, round).await?;
        match schema {
            SchemaState::Same if has_lock => break,
            SchemaState::Same => {}
            SchemaState::Older => return Ok(Err(StandError::SchemaTooOld { program: migrate::newest() })),
            SchemaState::Newer { database } => {
                return Ok(Err(StandError::SchemaTooNew { database, program: migrate::newest() }));
            }
        }
    }
    let start = Instant::now();
    // When a standby is promoted, the leader moves there and frees its lock on the old server.
    if look(config).await.map_err(during(CheckPrimary))? != session.timeline {
        tokio::time::sleep(HEAD_START).await;
        return Err(during(CheckPrimary)(Failure::Away("another Postgres server was promoted".into())));
    }
    let limits = async { Ok(client.batch_execute("SET lock_timeout = 300; SET statement_timeout = 5000").await?) };
    // If this replica shares the fault that has cost the leader its lock, it must not take over (P7).
    answered(config, STEP, futures::future::try_join(limits, probe_path(client))).await.map_err(during(ProbePath))?;

    let mut phases = BTreeMap::new();
    let ask = async || {
        let why = match tokio::time::timeout(SIGNER_TIMEOUT, known_leader()).await {
            Ok(Ok(leader)) => return Ok(leader),
            Ok(Err(why)) => why.to_string(),
            Err(_) => format!("signer: no answer in {SIGNER_TIMEOUT:?}"),
        };
        Err(during(AskSigners)(Failure::Away(why)))
    };
    let signer = async { Ok::<_, AttemptError>((ask().await?, start.elapsed())) };
    let database = async {
        answered(config, STEP, end_old_leader(client)).await.map_err(during(EndOldSessions))?;
        // Raising the term writes an event.
        answered(config, STEP, async { Ok(sequences::catch_up(client).await?) }).await.map_err(during(RaiseTerm))?;
        Ok(start.elapsed())
    };
    let ((mut leader, signer_took), old_leader_took) = futures::try_join!(signer, database)?;
    phases.insert("signer-term".to_owned(), signer_took);
    phases.insert("end-old-leader".to_owned(), old_leader_took);

    // Read after the signer's answer, which names only batches that were durable by then.
    let (mut term, mut batch) = answered(config, STEP, newest_batch(client)).await.map_err(during(ReadNewestBatch))?;
    for _ in 0..LOOKS {
        if !leader.is_ahead_of(term, batch) {
            break;
        }
        // A leader that is alive will report to the signers again.
        tokio::time::sleep(SILENCE).await;
        leader = ask().await?;
        (term, batch) = answered(config, STEP, newest_batch(client)).await.map_err(during(ReadNewestBatch))?;
        if leader.batch.is_some() {
            break;
        }
        // A signer that has just started has not heard from any leader, so check again.
    }
    if leader.is_ahead_of(term, batch) {
        return Ok(Err(StandError::OldDatabase { term, batch, leader }));
    }

    let raising = Instant::now();
    let term = committed(config, raise(client, replica, leader.term)).await.map_err(during(RaiseTerm))?;
    phases.insert("raise-term".to_owned(), raising.elapsed());
    Ok(Ok(Won { term, session, phases }))
}

/// How many times to check for a leader that no signer has heard from, because the signers started one after another.
const LOOKS: usize = 3;

/// Waits up to 3 s for the lock, and returns whether this session has it. The wait is short because a waiting statement
/// holds its snapshot, which stops vacuum from removing dead rows. The SQL catches the timeout, because the server
/// would otherwise log it as an error.
async fn wait_for_lock(client: &Client) -> Result<bool, Failure> {
    let wait = format!(
        "DO $$ BEGIN
             SET LOCAL lock_timeout = '3s';
             PERFORM pg_advisory_lock({LOCK});
         EXCEPTION WHEN lock_not_available THEN NULL;
         END $$"
    );
    client.batch_execute(&wait).await?;
    let mine =
        "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = pg_backend_pid())";
    Ok(client.query_one(mine, &[]).await?.try_get(0)?)
}

async fn newest_batch(client: &Client) -> Result<(u64, u64), Failure> {
    let row = client.query_one(NEWEST_BATCH, &[]).await?;
    Ok((from_bigint(row.try_get(0)?), from_bigint(row.try_get(1)?)))
}

async fn raise(client: &Client, replica: &ReplicaInfo, signer_term: u64) -> Result<u64, Failure> {
    let sql = raise_statement();
    let mut attempt = 0;
    loop {
        let row = client.query_one("SELECT term FROM holdfast.leadership", &[]).await?;
        let old: i64 = row.try_get(0)?;
        let new = term::next(from_bigint(old), signer_term).map_err(|error| Failure::Wrong(error.to_string()))?;
        let bigint = to_bigint("term", new).map_err(Failure::Wrong)?;
        let raised =
            client.query_opt(&sql, &[&old, &bigint, &replica.name, &replica.api_address, &replica.peer_address]).await;
        match raised.map_err(Failure::from) {
            Ok(Some(_)) => return Ok(new),
            Ok(None) => return Err(Failure::Away("another replica raised the term".into())),
            // A session that the old leader opened in the meantime holds the row.
            Err(Failure::Away(why)) if attempt < RAISE_ATTEMPTS && !client.is_closed() => {
                tracing::info!(
                    "another session holds the leadership row; ending the old leader's sessions again: {why}"
                );
                attempt += 1;
                end_old_leader(client).await?;
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Raises the term, starts its history and its count of batches, and registers the session that holds the lock.
fn raise_statement() -> String {
    format!(
        "WITH raised AS (
    UPDATE holdfast.leadership
    SET term = $2, replica = $3, api_address = $4, peer_address = $5, since = now(), released_at = NULL
    WHERE term = $1 RETURNING term, replica, api_address, peer_address, since
), history AS (
    INSERT INTO holdfast.leadership_history (term, replica, api_address, peer_address, at, collects_receipts)
    SELECT *, true FROM raised
), batches AS (
    UPDATE holdfast.last_batch b SET term = r.term, sequence = 0, committed_at = now() FROM raised r
), gone AS (
    DELETE FROM holdfast.leader_backend USING raised WHERE leader_backend.term < raised.term
), ours AS (
    INSERT INTO holdfast.leader_backend (pid, backend_start, term, purpose)
    SELECT pg_backend_pid(), {OWN_START}, term, 'lock' FROM raised
) SELECT term FROM raised"
    )
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
