//! Finds the primary among the configured servers, and notices when another one is promoted.
//!
//! A promoted standby begins a new timeline. If several servers accept writes, the one on the newest timeline is the
//! primary; the others are old primaries that nobody has stopped. When a session sees a newer timeline, all sessions on
//! older ones end, and their users reconnect to the new primary.
//!
//! After `pg_upgrade` or a logical copy, the database is in another cluster, whose timelines cannot be compared with the
//! old ones. A process follows it there once no listed server of the old cluster accepts writes, and the new one has the
//! newest commit that the process has seen. That ends all sessions too.

use std::cmp::Reverse;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::{PgConfig, PgServer};
use crate::session::{Failure, Purpose, Session};

/// How long to wait for the other servers after the first answer: one of them may be newer, or down.
const OTHERS: Duration = Duration::from_millis(300);
/// How soon to ask a server again while another has not answered yet. A frozen primary never does, and its standby may be
/// promoted meanwhile.
const AGAIN: Duration = Duration::from_millis(500);
/// How long the answer of [`commits_wait`] serves all callers.
const FRESH: Duration = Duration::from_millis(400);

/// Not read-only, because that setting tells whether a server accepts writes. It acts as the login, because a role that
/// `ALTER ROLE … SET ROLE` has chosen cannot see what the login's sessions wait for.
const LOOK: Purpose =
    Purpose { name: "look", settings: "-c statement_timeout=10000 -c jit=off -c role=none", reads_standby: false };

/// Reads the newest commit of another cluster. Unlike [`LOOK`], it needs the rights of the login's role.
const COMPARE: Purpose =
    Purpose { name: "compare", settings: "-c statement_timeout=10000 -c jit=off", reads_standby: false };
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a search waits for more answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// It takes the known primary at once, and otherwise acts like `All`.
    Quick,
    /// It waits [`OTHERS`] after the first answer.
    All,
    /// Like `All`, but an answer from another cluster does not shorten the wait.
    Thorough,
}

impl Session {
    /// Connects to the primary or, if that is good enough for `purpose`, to a standby if no primary answers.
    pub async fn connect(config: &PgConfig, purpose: Purpose) -> Result<Self, Failure> {
        Self::connect_to_newest(config, purpose, Search::Quick).await
    }

    async fn connect_to_newest(config: &PgConfig, purpose: Purpose, search: Search) -> Result<Self, Failure> {
        let (mut server, mut session) = best_server(config, purpose, search).await?;
        if config.timeline.get().is_other_cluster(&session) {
            follow_move(config).await?;
            (server, session) = best_server(config, purpose, Search::Thorough).await?;
        }
        match config.timeline.admit(&mut session) {
            Ok(()) => Ok(session),
            Err(refusal) => {
                Err(Failure::Away(format!("{server} {refusal}; to use it as the primary again, restart this program")))
            }
        }
    }
}

/// Moves to another cluster if only that one accepts writes. Fails if it lacks a commit.
async fn follow_move(config: &PgConfig) -> Result<(), Failure> {
    let (server, primary) = best_server(config, COMPARE, Search::Thorough).await?;
    let seen = config.timeline.get();
    if !seen.is_other_cluster(&primary) {
        return Ok(());
    }
    let refused = |why: String| {
        Failure::Away(format!(
            "{server} belongs to another Postgres cluster, which {why}; complete the copy, or restart this program to \
             use it as it is"
        ))
    };
    let mut position = None;
    if let Some(commit) = seen.commit {
        // Even a missing table is only an outage, because the copy may still be under way.
        let rows = timeout(COMPARE_TIMEOUT, primary.client.query_typed(commit.newest, &[]))
            .await
            .map_err(|_| refused("does not answer".into()))?
            .map_err(|error| refused(format!("cannot show its newest commit ({})", Failure::from(error))))?;
        if let Some(row) = rows.first() {
            position = Some((row.try_get(0)?, row.try_get(1)?));
        }
    }
    match config.timeline.move_to(&primary, position) {
        true => Ok(()),
        false => Err(refused("lacks our newest commits".into())),
    }
}

/// Connects to the server on the newest timeline of the cluster in use. If none of that cluster answers, the first
/// listed primary decides the cluster.
async fn best_server(config: &PgConfig, purpose: Purpose, search: Search) -> Result<(&PgServer, Session), Failure> {
    let connect = |place: usize, is_first: bool| async move {
        if !is_first {
            sleep(AGAIN).await;
        }
        (place, is_first, Session::connect_to(&config.servers[place], config, purpose).await)
    };
    let mut connecting: FuturesUnordered<_> = (0..config.servers.len()).map(|place| connect(place, true)).collect();
    let (mut found, mut failures, mut deadline) = (Vec::new(), Vec::new(), None);
    let seen = config.timeline.get();
    let mut silent = config.servers.len();
    while silent > 0 {
        let next = connecting.next();
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, next).await.unwrap_or(None),
            None => next.await,
        };
        let Some((place, is_first, connected)) = next else { break };
        silent -= usize::from(is_first);
        match connected {
            Ok(session) => {
                let is_ours = !seen.is_other_cluster(&session);
                let is_known = is_ours && seen.timeline.is_some() && session.timeline >= seen.timeline;
                found.push((place, session));
                if is_known && search == Search::Quick {
                    break;
                }
                if is_ours || search != Search::Thorough {
                    deadline.get_or_insert(Instant::now() + OTHERS);
                }
            }
            Err(failure) => {
                failures.extend(is_first.then_some(failure));
                connecting.push(connect(place, false));
            }
        }
    }
    let mut seen = config.timeline.get();
    found.sort_by_key(|(place, session)| (seen.is_other_cluster(session), session.timeline.is_none(), *place));
    seen.cluster = found.first().and_then(|(_, session)| session.cluster).or(seen.cluster);
    found.retain(|(_, session)| !seen.is_other_cluster(session));
    let best = found.into_iter().max_by_key(|(place, session)| (session.timeline, Reverse(*place)));
    best.map(|(place, session)| (&config.servers[place], session)).ok_or_else(|| Failure::all(failures))
}

/// Asks all servers, and returns the timeline of the primary.
pub async fn look(config: &PgConfig) -> Result<Option<i64>, Failure> {
    Ok(Session::connect_to_newest(config, LOOK, Search::All).await?.timeline)
}

/// Asks all servers like [`look`]. Returns whether commits of our role wait for a synchronous standby on the primary.
pub(crate) async fn commits_wait(config: &PgConfig) -> bool {
    let mut last = config.timeline.last_look().await;
    if let Some((at, waits)) = *last
        && at.elapsed() < FRESH
    {
        return waits;
    }
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = current_user)";
    // The statements that wait report the errors.
    let waits = match Session::connect_to_newest(config, LOOK, Search::All).await {
        Ok(session) => match timeout(Duration::from_secs(2), session.client.query_typed_one(sql, &[])).await {
            Ok(Ok(row)) => row.try_get(0).unwrap_or(false),
            _ => false,
        },
        Err(_) => false,
    };
    *last = Some((Instant::now(), waits));
    waits
}
