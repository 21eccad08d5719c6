//! Opens the connections of a reader.
//!
//! A query waits only briefly for a connection, so that operators learn quickly that the database is down. But if every
//! attempt ended with its query, a server that is slow to accept connections would never be reached. So the attempt goes
//! on, and a later query takes its result.

use std::time::Duration;

use holdfast_postgres::{Failure, PgConfig, Purpose, Session};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long one query waits for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Each query starts an attempt of its own, because an earlier one may hang although the server is back. This many
/// cover the ten seconds that an attempt may take.
const MAX_ATTEMPTS: usize = 4;

pub(super) struct Connector {
    purpose: Purpose,
    attempts: Mutex<JoinSet<Result<Session, Failure>>>,
}

impl Connector {
    pub fn new(purpose: Purpose) -> Self {
        Self { purpose, attempts: Mutex::default() }
    }

    /// Returns the first session that this attempt or an earlier one opens. Its tasks run on `runtime`.
    pub async fn connect(&self, config: &PgConfig, runtime: &Handle) -> Result<Session, Failure> {
        let mut attempts = self.attempts.lock().await;
        let session = timeout(CONNECT_TIMEOUT, self.first_session(&mut attempts, config, runtime))
            .await
            .map_err(|_| Failure::Away(format!("no answer in {CONNECT_TIMEOUT:?}")))??;
        *attempts = JoinSet::new();
        Ok(session)
    }

    async fn first_session(
        &self,
        attempts: &mut JoinSet<Result<Session, Failure>>,
        config: &PgConfig,
        runtime: &Handle,
    ) -> Result<Session, Failure> {
        let mut own = None;
        loop {
            if own.is_none() && attempts.len() < MAX_ATTEMPTS {
                let (config, purpose) = (config.clone(), self.purpose);
                own = Some(attempts.spawn_on(async move { Session::connect(&config, purpose).await }, runtime).id());
            }
            match attempts.join_next_with_id().await {
                Some(Ok((id, connected))) if Some(id) == own => return connected,
                Some(Ok((_, Ok(session)))) if !session.is_doubtful() => return Ok(session),
                // The failure of an earlier attempt says nothing about the server's present state.
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(Failure::Away(error.to_string())),
                None => own = None,
            }
        }
    }
}
