//! Tells which rows have changed, at no cost to the commits: Postgres notes in each row which transaction wrote it.
//!
//! A restored or promoted server may give a transaction's number to another one. So every version also names the start
//! of its server, and a reader reads everything again after a failover or a restart.

use futures::try_join;
use holdfast_model::{MonitorKey, MonitorVersion, Shelf, Versions};
use holdfast_postgres::Failure;
use tokio_postgres::{Client, Row};

use super::from_bigint;

/// The [`Shelf`] of a row of `holdfast.kv`.
pub(super) const SHELF: &str = "primary_namespace, least(ascii(right(key, 1)), 128)";
pub(super) const SERVER: &str = "pg_postmaster_start_time()";

/// The version of each monitor names only the updates in its full encoding.
pub(super) async fn read(client: &Client) -> Result<Versions, Failure> {
    let of_monitors = format!(
        "SELECT channel_id, concat_ws(' ', {SERVER}, xmin), update_id FROM holdfast.monitors WHERE archived_at IS NULL"
    );
    // A write raises the sum, and a removal lowers the count. Before schema 11 the caches were in this table.
    let of_shelves = format!(
        "SELECT {SHELF}, concat_ws(' ', {SERVER}, count(*), sum(xmin::text::bigint)) FROM holdfast.kv
        WHERE primary_namespace <> 'gossip' GROUP BY 1, 2"
    );
    let (monitors, shelves, caches) = try_join!(
        client.query(&of_monitors, &[]),
        client.query(&of_shelves, &[]),
        client.query("SELECT name, encode(sha256(root), 'hex') FROM holdfast.caches", &[]),
    )?;
    let mut versions = Versions::default();
    for row in monitors {
        let version = MonitorVersion { full: row.try_get(1)?, update_id: from_bigint(row.try_get(2)?) };
        versions.monitors.insert(key(&row)?, version);
    }
    for row in shelves {
        let last = u8::try_from(row.try_get::<_, i32>(1)?).unwrap_or(u8::MAX);
        versions.shelves.insert(Shelf { primary: row.try_get(0)?, last }, row.try_get(2)?);
    }
    for row in caches {
        versions.caches.insert(row.try_get(0)?, row.try_get(1)?);
    }
    Ok(versions)
}

/// The channel id in a row's first column.
pub(super) fn key(row: &Row) -> Result<MonitorKey, Failure> {
    let key = row.try_get::<_, &[u8]>(0)?.try_into();
    key.map(MonitorKey).map_err(|_| Failure::Wrong("a monitor has a malformed channel id".into()))
}
