//! Writes the full encodings of large monitors beside the batches, which would wait seconds for them.
//!
//! A snapshot replaces only the row that was there right after its batch, and only on a server that has this batch. So it
//! is never older than the stored monitor, nor newer than the stored manager.

use std::{
    sync::mpsc::{self, Sender},
    thread,
};

use holdfast_model::{Snapshot, to_bigint};
use holdfast_postgres::{Deadline, Failure, PgConfig, Session, answered};
use tokio::runtime::Builder;
use tokio_postgres::Client;

use super::{commit::prepare_session, purpose};

const REPLACE: &str = "WITH fence AS (SELECT term FROM holdfast.leadership WHERE term = $1 FOR SHARE), replaced AS (
        UPDATE holdfast.monitors m SET update_id = $5, bytes = $6 FROM fence
        WHERE m.channel_id = $3 AND m.xmin::text = $4 AND (SELECT sequence FROM holdfast.last_batch) >= $2
        RETURNING m.channel_id)
    DELETE FROM holdfast.monitor_updates WHERE channel_id = (SELECT channel_id FROM replaced) AND update_id <= $5";

pub(super) struct Replacement {
    snapshot: Snapshot,
    batch: i64,
    /// The transaction that wrote the row.
    version: String,
}

impl Replacement {
    /// Call it before the batch after `batch`.
    pub async fn of(client: &Client, batch: i64, snapshot: Snapshot) -> Result<Self, Failure> {
        let sql = "SELECT xmin::text FROM holdfast.monitors WHERE channel_id = $1";
        let version = client.query_one(sql, &[&&snapshot.key.0[..]]).await?.try_get(0)?;
        Ok(Self { snapshot, batch, version })
    }

    async fn write(self, config: &PgConfig, term: i64) -> Result<(), Failure> {
        let Self { snapshot: Snapshot { key, update_id, bytes }, batch, version } = self;
        let update_id = to_bigint("update_id", update_id).map_err(Failure::Wrong)?;
        let session = Session::connect(config, purpose::WRITE).await?;
        if prepare_session(&session.client, term).await?.is_ok() {
            session.client.execute(REPLACE, &[&term, &batch, &&key.0[..], &version, &update_id, &bytes]).await?;
        }
        Ok(())
    }
}

/// Starts a thread that writes one snapshot after another. Even copying one would block a shared runtime for too long.
pub(super) fn writer(config: PgConfig, term: i64) -> Sender<Replacement> {
    let (sender, replacements) = mpsc::channel::<Replacement>();
    thread::spawn(move || {
        for replacement in replacements {
            // The session and its large buffers end with the runtime.
            let runtime = Builder::new_current_thread().enable_all().build();
            let write = answered(&config, Deadline::BULK, replacement.write(&config, term));
            let runtime = runtime.map_err(|error| Failure::Away(error.to_string()));
            runtime.and_then(|runtime| runtime.block_on(write)).unwrap_or_else(|error| lost(&error));
        }
    });
    sender
}

pub(super) fn lost(error: &Failure) {
    tracing::warn!(%error, "could not write a large monitor in full; its updates stay, and the next write replaces them");
}
