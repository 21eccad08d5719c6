//! Large values that a leader can do without: the network graph and the scores of channels.
//!
//! They have a connection of their own, and are written in pieces so small that no payment waits long behind one. A value
//! replaces the previous one when its last piece is there, so a crash in between loses nothing.

use std::collections::HashMap;

use async_trait::async_trait;
use futures::TryStreamExt;
use holdfast_model::{Caches, NotCached, to_bigint};
use holdfast_postgres::{Deadline, Failure, Patience, PgConfig, Session, answered};
use tokio_postgres::types::ToSql;

use super::chunks::{self, Difference, Hashes, Tree};
use super::commit::prepare_session;
use super::{load, purpose};

/// The caches of one term.
pub struct PgCaches {
    config: PgConfig,
    term: u64,
    session: Option<Session>,
    /// The chunks that the database is known to have, by cache.
    stored: HashMap<String, Hashes>,
}

/// Bytes in one statement, which takes a few milliseconds.
const PIECE_BYTES: usize = 256 << 10;
const GONE_AT_ONCE: usize = 1000;

const ADD: &str = "WITH fence AS (SELECT term FROM holdfast.leadership WHERE term = $1 FOR SHARE), added AS (
        INSERT INTO holdfast.cache_chunks (name, hash, bytes)
        SELECT $2, c.hash, c.bytes FROM fence, unnest($3::bytea[], $4::bytea[]) AS c (hash, bytes)
        ON CONFLICT DO NOTHING)
    SELECT count(*) FROM fence";

// Before schema 11 these values were in holdfast.kv.
const FINISH: &str = "WITH fence AS (SELECT term FROM holdfast.leadership WHERE term = $1 FOR SHARE), finished AS (
        INSERT INTO holdfast.caches (name, depth, root) SELECT $2, $3, $4 FROM fence
        ON CONFLICT (name) DO UPDATE SET depth = EXCLUDED.depth, root = EXCLUDED.root, stored_at = now()
    ), old AS (
        DELETE FROM holdfast.kv USING fence WHERE primary_namespace = 'gossip' AND secondary_namespace = '' AND key = $2)
    SELECT count(*) FROM fence";

const REMOVE: &str = "WITH fence AS (SELECT term FROM holdfast.leadership WHERE term = $1 FOR SHARE), removed AS (
        DELETE FROM holdfast.cache_chunks USING fence WHERE name = $2 AND hash = ANY ($3))
    SELECT count(*) FROM fence";

impl PgCaches {
    /// Only the leader of `term` can store values.
    pub fn new(config: PgConfig, term: u64) -> Self {
        Self { config, term, session: None, stored: HashMap::new() }
    }

    async fn try_load(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let session = Session::connect(&self.config, purpose::SETUP).await?;
        let client = &session.client;
        // A leader may replace the value meanwhile.
        client.batch_execute(load::SNAPSHOT).await?;
        let Some(root) = client.query_opt("SELECT depth, root FROM holdfast.caches WHERE name = $1", &[&name]).await?
        else {
            let old = "SELECT value FROM holdfast.kv
                WHERE primary_namespace = 'gossip' AND secondary_namespace = '' AND key = $1";
            return Ok(client.query_opt(old, &[&name]).await?.map(|row| row.try_get(0)).transpose()?);
        };
        let mut chunks = HashMap::<_, Vec<u8>>::new();
        let rows = client.query_raw("SELECT hash, bytes FROM holdfast.cache_chunks WHERE name = $1", [name]).await?;
        let mut rows = std::pin::pin!(rows);
        while let Some(row) = rows.try_next().await? {
            // A value of another length is not a hash; `join` then reports the chunk as missing.
            if let Ok(hash) = row.try_get::<_, &[u8]>(0)?.try_into() {
                chunks.insert(hash, row.try_get(1)?);
            }
        }
        client.batch_execute("COMMIT").await?;
        let value = chunks::join(root.try_get(0)?, root.try_get(1)?, &chunks);
        value.map(Some).map_err(|error| Failure::Wrong(error.to_string()))
    }

    async fn try_store(&mut self, name: &str, value: Vec<u8>) -> Result<(), Failure> {
        let cut = tokio::task::spawn_blocking(move || chunks::cut(&value, Tree::default())).await;
        let tree = cut.map_err(|error| Failure::Wrong(error.to_string()))?;
        let term = to_bigint("term", self.term).map_err(Failure::Wrong)?;
        let session = match &self.session {
            Some(session) => session,
            None => {
                let session = Session::connect(&self.config, purpose::WRITE).await?;
                prepare_session(&session.client, term).await?.map_err(fenced)?;
                self.session.insert(session)
            }
        };
        let stored = match self.stored.entry(name.to_owned()) {
            std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::hash_map::Entry::Vacant(unknown) => unknown.insert(hashes(session, name).await?),
        };
        let Difference { gained, lost } = tree.difference(stored);
        let (mut names, mut pieces, mut size) = (Vec::new(), Vec::new(), 0);
        for (hash, bytes) in &gained {
            names.push(&hash[..]);
            pieces.push(&bytes[..]);
            size += bytes.len();
            if size >= PIECE_BYTES {
                write(session, ADD, &[&term, &name, &names, &pieces]).await?;
                (names, pieces, size) = (Vec::new(), Vec::new(), 0);
            }
        }
        if !names.is_empty() {
            write(session, ADD, &[&term, &name, &names, &pieces]).await?;
        }
        write(session, FINISH, &[&term, &name, &tree.depth, &tree.root]).await?;
        for few in lost.chunks(GONE_AT_ONCE) {
            let few: Vec<&[u8]> = few.iter().map(|hash| &hash[..]).collect();
            write(session, REMOVE, &[&term, &name, &few]).await?;
        }
        lost.iter().for_each(|hash| _ = stored.remove(hash));
        stored.extend(gained.into_keys());
        Ok(())
    }
}

#[async_trait]
impl Caches for PgCaches {
    async fn load(&self, name: &str) -> Option<Vec<u8>> {
        let mut patience = Patience::new("load a cache");
        loop {
            match answered(&self.config, Deadline::BULK, self.try_load(name)).await {
                Ok(value) => return value,
                Err(Failure::Away(why)) => patience.wait(&why).await,
                Err(Failure::Wrong(why)) => {
                    tracing::warn!(name, why, "cannot read a cache; starting without it");
                    return None;
                }
            }
        }
    }

    /// Writes only the difference to the previous value.
    async fn store(&mut self, name: &str, value: Vec<u8>) -> Result<(), NotCached> {
        let stored = answered(&self.config.clone(), Deadline::BULK, self.try_store(name, value)).await;
        if stored.is_err() {
            // Some pieces may have arrived.
            self.session = None;
            self.stored.remove(name);
        }
        stored.map_err(|failure| NotCached(failure.to_string()))
    }
}

async fn hashes(session: &Session, name: &str) -> Result<Hashes, Failure> {
    let rows = session.client.query("SELECT hash FROM holdfast.cache_chunks WHERE name = $1", &[&name]).await?;
    let hash = |row: &tokio_postgres::Row| {
        row.try_get::<_, &[u8]>(0)?.try_into().map_err(|_| Failure::Wrong("a chunk has a malformed hash".into()))
    };
    rows.iter().map(hash).collect()
}

/// Runs one of the statements above. Each is a transaction of its own, confirmed by a synchronous standby too, so a payment's
/// commit never waits for more than one.
async fn write(session: &Session, sql: &str, values: &[&(dyn ToSql + Sync)]) -> Result<(), Failure> {
    let leads: i64 = session.client.query_one(sql, values).await?.try_get(0)?;
    if leads == 1 { Ok(()) } else { Err(Failure::Wrong("this replica no longer leads".into())) }
}

fn fenced(newest: u64) -> Failure {
    Failure::Wrong(format!("this replica no longer leads: the newest term is {newest}"))
}
