//! Loads a node from one snapshot, with the same few queries however many channels it has. It leaves out what the reader
//! has already.

use std::{collections::HashMap, pin::pin, sync::Arc};

use futures::{TryStreamExt, try_join};
use holdfast_model::{KvKey, Loaded, LoadedMonitor, MonitorKey, Versions};
use holdfast_postgres::{Failure, PgConfig, Session};
use tokio_postgres::{Client, types::ToSql};

use super::chunks::{self, ChunkHash};
use super::deposits::deposits;
use super::versions::{self, SHELF};
use super::{StoreError, from_bigint, purpose};

pub(super) const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

pub(super) async fn load(config: &PgConfig, known: &Versions) -> Result<Result<Loaded, StoreError>, Failure> {
    let session = Session::connect(config, purpose::SETUP).await?;
    whole(&session.client, known).await
}

pub(super) async fn whole(client: &Client, known: &Versions) -> Result<Result<Loaded, StoreError>, Failure> {
    client.batch_execute(SNAPSHOT).await?;
    let (changes, manager, archived, deposits, orphan) =
        try_join!(changes(client, known), manager(client), archived(client), deposits(client), orphan(client))?;
    client.batch_execute("COMMIT").await?;
    if let Some(channel) = orphan {
        return Ok(Err(StoreError::Damaged(format!("the monitor of channel {} is missing", hex::encode(channel)))));
    }
    let manager = manager.join(&changes.versions);
    Ok(manager.map(|manager| Loaded { manager, archived, deposits, ..changes }))
}

/// The monitors, records and chunks that differ from the `known` ones. Call it in a [`SNAPSHOT`].
pub(super) async fn changes(client: &Client, known: &Versions) -> Result<Loaded, Failure> {
    let (versions, chunks) = try_join!(versions::read(client), manager_chunks(client, &known.chunks))?;
    let mut versions = Versions { chunks, ..versions };
    let mut rewritten = Vec::new();
    for (key, now) in &mut versions.monitors {
        match known.monitors.get(key).filter(|known| known.full == now.full) {
            Some(known) => now.update_id = known.update_id,
            None => rewritten.push(*key),
        }
    }
    let (fulls, mut continued, kv) =
        try_join!(fulls(client, &rewritten), updates(client, &versions), kv(client, &versions, known))?;
    for (key, now) in &mut versions.monitors {
        now.update_id = continued.get(key).and_then(|updates| updates.last()).map_or(now.update_id, |(id, _)| *id);
    }
    let monitor = |(key, full)| LoadedMonitor { key, full, updates: continued.remove(&key).unwrap_or_default() };
    let monitors = fulls.into_iter().map(monitor).collect();
    Ok(Loaded { monitors, continued, kv, versions, ..Loaded::default() })
}

struct Manager {
    expected: bool,
    root: Option<(i16, Vec<u8>)>,
}

impl Manager {
    fn join(self, versions: &Versions) -> Result<Option<Vec<u8>>, StoreError> {
        match self.root {
            Some((depth, root)) => chunks::join(depth, &root, &versions.chunks)
                .map(Some)
                .map_err(|error| StoreError::Damaged(format!("channel manager: {error}"))),
            None if self.expected || !versions.monitors.is_empty() => {
                Err(StoreError::Damaged("the channel manager is missing".into()))
            }
            None => Ok(None),
        }
    }
}

async fn manager(client: &Client) -> Result<Manager, Failure> {
    let sql = "SELECT n.has_manager, m.depth, m.root FROM holdfast.node n LEFT JOIN holdfast.manager m ON true";
    let row = client.query_opt(sql, &[]).await?;
    let row = row.ok_or_else(|| Failure::Wrong("the database belongs to no node".into()))?;
    let root = match (row.try_get(1)?, row.try_get(2)?) {
        (Some(depth), Some(root)) => Some((depth, root)),
        _ => None,
    };
    Ok(Manager { expected: row.try_get(0)?, root })
}

type Chunks = HashMap<ChunkHash, Arc<[u8]>>;

/// All chunks of the manager. Reads only those that are not `known`.
async fn manager_chunks(client: &Client, known: &Chunks) -> Result<Chunks, Failure> {
    // A value of another length is not a hash; `join` then reports the chunk as missing.
    let sql = "SELECT coalesce(string_agg(hash, ''::bytea), '') FROM holdfast.manager_chunk WHERE length(hash) = 32";
    let stored: Vec<u8> = client.query_one(sql, &[]).await?.try_get(0)?;
    let (mut chunks, mut missing) = (Chunks::with_capacity(known.len()), Vec::new());
    for hash in stored.as_chunks::<32>().0 {
        match known.get(hash) {
            Some(bytes) => _ = chunks.insert(*hash, bytes.clone()),
            None => missing.push(&hash[..]),
        }
    }
    for row in client.query("SELECT hash, bytes FROM holdfast.manager_chunk WHERE hash = ANY ($1)", &[&missing]).await?
    {
        if let Ok(hash) = row.try_get::<_, &[u8]>(0)?.try_into() {
            chunks.insert(hash, row.try_get::<_, &[u8]>(1)?.into());
        }
    }
    Ok(chunks)
}

async fn fulls(client: &Client, keys: &[MonitorKey]) -> Result<Vec<(MonitorKey, Vec<u8>)>, Failure> {
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key.0[..]).collect();
    let rows =
        client.query("SELECT channel_id, bytes FROM holdfast.monitors WHERE channel_id = ANY ($1)", &[&keys]).await?;
    rows.into_iter().map(|row| Ok((versions::key(&row)?, row.try_get(1)?))).collect()
}

async fn archived(client: &Client) -> Result<Vec<MonitorKey>, Failure> {
    let rows = client.query("SELECT channel_id FROM holdfast.monitors WHERE archived_at IS NOT NULL", &[]).await?;
    rows.iter().map(versions::key).collect()
}

type Updates = HashMap<MonitorKey, Vec<(u64, Vec<u8>)>>;

/// The updates of each monitor after its version, in order.
async fn updates(client: &Client, after: &Versions) -> Result<Updates, Failure> {
    // The inner order keeps the planner from reading the whole table.
    let sql = "SELECT m.channel_id, u.update_id, u.bytes
        FROM unnest($1::bytea[], $2::bigint[]) AS m (channel_id, update_id), LATERAL (
            SELECT update_id, bytes FROM holdfast.monitor_updates
            WHERE channel_id = m.channel_id AND update_id > m.update_id ORDER BY update_id) u";
    let (keys, ids): (Vec<&[u8]>, Vec<i64>) =
        after.monitors.iter().map(|(key, version)| (&key.0[..], version.update_id.cast_signed())).unzip();
    let mut updates = Updates::new();
    for row in client.query(sql, &[&keys, &ids]).await? {
        updates.entry(versions::key(&row)?).or_default().push((from_bigint(row.try_get(1)?), row.try_get(2)?));
    }
    updates.values_mut().for_each(|updates| updates.sort_by_key(|(id, _)| *id));
    Ok(updates)
}

/// A channel that has updates, but no monitor.
async fn orphan(client: &Client) -> Result<Option<Vec<u8>>, Failure> {
    // Steps through the index from channel to channel.
    let sql = "WITH RECURSIVE channels (id) AS (
            (SELECT channel_id FROM holdfast.monitor_updates ORDER BY 1 LIMIT 1)
            UNION ALL
            SELECT (SELECT channel_id FROM holdfast.monitor_updates WHERE channel_id > id ORDER BY 1 LIMIT 1)
            FROM channels WHERE id IS NOT NULL)
        SELECT id FROM channels
        WHERE id IS NOT NULL AND NOT EXISTS (SELECT FROM holdfast.monitors WHERE channel_id = id)";
    Ok(client.query(sql, &[]).await?.first().map(|row| row.try_get(0)).transpose()?)
}

async fn kv(client: &Client, now: &Versions, known: &Versions) -> Result<HashMap<KvKey, Vec<u8>>, Failure> {
    let changed = now.shelves.iter().filter(|(shelf, version)| known.shelves.get(*shelf) != Some(*version));
    let (primaries, lasts): (Vec<&str>, Vec<i32>) =
        changed.map(|(shelf, _)| (shelf.primary.as_str(), i32::from(shelf.last))).unzip();
    let sql = format!(
        "SELECT primary_namespace, secondary_namespace, key, value FROM holdfast.kv
        WHERE primary_namespace = ANY ($1) AND ({SHELF}) IN (SELECT * FROM unnest($1::text[], $2::integer[]))"
    );
    // Row by row, so that the records are never in memory twice.
    let parameters: [&(dyn ToSql + Sync); 2] = [&primaries, &lasts];
    let mut rows = pin!(client.query_raw(&sql, parameters).await?);
    let mut kv = HashMap::new();
    while let Some(row) = rows.try_next().await? {
        let key = KvKey { primary: row.try_get(0)?, secondary: row.try_get(1)?, key: row.try_get(2)? };
        kv.insert(key, row.try_get(3)?);
    }
    Ok(kv)
}
