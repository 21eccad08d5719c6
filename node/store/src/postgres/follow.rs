//! Lets a standby read what the leader commits. It needs no term, because it only reads.

use holdfast_model::{Loaded, Versions};
use holdfast_postgres::{Deadline, Failure, PgConfig, Session, answered};

use super::{StoreError, chunks, load, purpose, saw_batch, versions::SERVER};

const LARGE: usize = 1 << 20;

pub struct PgFollower {
    config: PgConfig,
    session: Option<Session>,
    /// The newest writes at the last look.
    seen: Option<String>,
}

impl PgFollower {
    pub fn new(config: PgConfig) -> Self {
        Self { config, session: None, seen: None }
    }

    /// The monitors and records that differ from the `known` ones, without manager and deposits. `None` if no leader has
    /// written since the last call. Does not wait for a server that is down.
    pub async fn changes(&mut self, known: &Versions) -> Result<Option<Loaded>, Failure> {
        answered(&self.config.clone(), Deadline::BULK, self.try_changes(known)).await
    }

    /// Reads as a takeover would, and returns the damage that it would report.
    pub async fn rehearse(&mut self, known: &Versions) -> Result<Option<String>, Failure> {
        let config = self.config.clone();
        let read = async {
            let session = match self.session.take() {
                Some(session) => session,
                None => Session::connect(&config, purpose::FOLLOW).await?,
            };
            let damage = load::whole(&session.client, known).await?.err();
            // Damage comes without a commit, so the next look must not wait for one.
            (self.session, self.seen) = (Some(session), None);
            Ok(damage.map(|damage| damage.to_string()))
        };
        answered(&config, Deadline::BULK, read).await
    }

    async fn try_changes(&mut self, known: &Versions) -> Result<Option<Loaded>, Failure> {
        // Taken, so that a failure ends the session.
        let session = match self.session.take() {
            Some(session) => session,
            None => Session::connect(&self.config, purpose::FOLLOW).await?,
        };
        let newest = format!(
            "SELECT concat_ws(' ', {SERVER}, xmin, (SELECT max(stored_at) FROM holdfast.caches)), term, sequence
            FROM holdfast.last_batch"
        );
        let row = session.client.query_typed_one(&newest, &[]).await?;
        saw_batch(&self.config, row.try_get(1)?, row.try_get(2)?);
        let newest = Some(row.try_get(0)?);
        let mut changes = None;
        if newest != self.seen {
            session.client.batch_execute(load::SNAPSHOT).await?;
            let loaded = changes.insert(load::changes(&session.client, known).await?);
            // A damaged chunk may be repaired before the takeover.
            loaded
                .versions
                .chunks
                .retain(|hash, bytes| known.chunks.contains_key(hash) || chunks::hash(bytes) == *hash);
            session.client.batch_execute("COMMIT").await?;
        }
        // A session's buffer stays as large as the largest row that it has read.
        let is_small = changes.iter().flat_map(|changes| &changes.monitors).all(|monitor| monitor.full.len() < LARGE);
        (self.session, self.seen) = (is_small.then_some(session), newest);
        Ok(changes)
    }
}

/// Reads the node's id and the whole node, on a session that cannot write. Does not wait for a server that is down.
pub async fn read_whole(config: &PgConfig) -> Result<(Vec<u8>, Result<Loaded, StoreError>), Failure> {
    let session = Session::connect(config, purpose::FOLLOW).await?;
    session.client.batch_execute("SET default_transaction_read_only = on").await?;
    let node_id = session.client.query_one("SELECT node_id FROM holdfast.node", &[]).await?.try_get(0)?;
    Ok((node_id, load::whole(&session.client, &Versions::default()).await?))
}
