//! Writes the full encodings of large monitors beside the batches, which would wait seconds for them.
//!
//! A snapshot replaces only the row that was there right after its batch, and only on a server that has this batch. So it
//! is never older than the stored monitor, nor newer than the stored manager. The same statement stores the
//! [revoked commitments](super::revoked) that the snapshot has left out.

use std::{
    collections::VecDeque,
    sync::mpsc::{self, Receiver, Sender, TryRecvError},
    thread,
    time::{Duration, Instant},
};

use holdfast_model::{Folded, LoadedMonitor, MonitorKey, Snapshot, to_bigint};
use holdfast_postgres::{Deadline, Failure, PgConfig, Session, answered};
use tokio::{runtime::Builder, sync::watch};
use tokio_postgres::{Client, types::ToSql};

use super::{commit::prepare_session, from_bigint, purpose, revoked::MovedBytes};

/// Returns a row if it has replaced the monitor. `$7` to `$10` are the moved commitments, and `$10` is null without any.
const REPLACE: &str = "WITH fence AS (SELECT term FROM holdfast.leadership WHERE term = $1 FOR SHARE), replaced AS (
        UPDATE holdfast.monitors m SET update_id = $5, bytes = $6,
            moved_commitments = greatest(m.moved_commitments, $8::bigint),
            moved_htlcs = m.moved_htlcs + CASE WHEN $8 > m.moved_commitments THEN $9::bigint ELSE 0 END
        FROM fence
        WHERE m.channel_id = $3 AND m.xmin::text = $4 AND (SELECT sequence FROM holdfast.last_batch) >= $2
        RETURNING m.channel_id
    ), moved AS (
        INSERT INTO holdfast.revoked_commitments AS r (channel_id, first, count, checksum, bytes)
        SELECT channel_id, $7::bigint, $8 - $7, holdfast.revoked_checksum(channel_id, $7, $8 - $7, $10::bytea), $10
        FROM replaced WHERE $10 IS NOT NULL
        ON CONFLICT (channel_id, first, checksum) DO UPDATE SET count = EXCLUDED.count, bytes = EXCLUDED.bytes
            WHERE (r.count, r.bytes) <> (EXCLUDED.count, EXCLUDED.bytes)
    ), deleted AS (
        DELETE FROM holdfast.monitor_updates WHERE channel_id = (SELECT channel_id FROM replaced) AND update_id <= $5
    )
    SELECT CASE WHEN $10 IS NOT NULL THEN holdfast.note_moved_history()::text END FROM replaced";

const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// Each attempt can send many megabytes to a server that is in trouble.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

pub(super) struct Replacement {
    pub snapshot: Snapshot,
    pub batch: i64,
    /// The row's [`version`] before the batch after `batch`.
    pub version: String,
}

impl Replacement {
    fn carry_out(&self, config: &PgConfig, term: i64, count: &watch::Sender<MovedBytes>) -> Result<(), Failure> {
        let (Snapshot { key, update_id, fold }, began) = (&self.snapshot, Instant::now());
        let update_id = to_bigint("update_id", *update_id).map_err(Failure::Wrong)?;
        if let Some(folded) = block_on(config, self.read(config, update_id))?.and_then(fold)
            && block_on(config, self.write(config, term, update_id, &folded))?
        {
            let (channel, took) = (hex::encode(key.0), began.elapsed());
            let moved_bytes = folded.moved.as_ref().map_or(0, |moved| moved.bytes.len());
            let bytes = folded.monitor.len();
            tracing::info!(channel, bytes, moved_bytes, ?took, "folded a large monitor and its updates");
            if let Some(moved) = &folded.moved {
                count.send_modify(|count| count.add(*key, moved));
            }
        }
        Ok(())
    }

    /// `None` if the row was replaced.
    async fn read(&self, config: &PgConfig, update_id: i64) -> Result<Option<LoadedMonitor>, Failure> {
        let (key, session) = (self.snapshot.key, Session::connect(config, purpose::SETUP).await?);
        // These come first: if the row is still the same afterwards, none of them was deleted.
        let sql = "SELECT update_id, bytes FROM holdfast.monitor_updates
            WHERE channel_id = $1 AND update_id <= $2 ORDER BY update_id";
        let mut updates = Vec::new();
        for row in session.client.query(sql, &[&&key.0[..], &update_id]).await? {
            updates.push((from_bigint(row.try_get(0)?), row.try_get(1)?));
        }
        let sql = "SELECT bytes FROM holdfast.monitors WHERE channel_id = $1 AND xmin::text = $2";
        let Some(row) = session.client.query_opt(sql, &[&&key.0[..], &self.version]).await? else { return Ok(None) };
        Ok(Some(LoadedMonitor { key, full: row.try_get(0)?, updates }))
    }

    /// Returns whether it has replaced the monitor.
    async fn write(&self, config: &PgConfig, term: i64, update_id: i64, folded: &Folded) -> Result<bool, Failure> {
        let Self { snapshot: Snapshot { key, .. }, batch, version } = self;
        let session = Session::connect(config, purpose::WRITE).await?;
        if prepare_session(&session.client, term).await?.is_err() {
            return Ok(false);
        }
        let moved = folded.moved.as_ref();
        // Commitment numbers have 48 bits.
        let [first, end, htlcs] =
            moved.map_or([0; 3], |moved| [moved.numbers.start, moved.numbers.end, moved.htlcs].map(u64::cast_signed));
        let entries = moved.map(|moved| &moved.bytes);
        let values: &[&(dyn ToSql + Sync)] =
            &[&term, batch, &&key.0[..], version, &update_id, &folded.monitor, &first, &end, &htlcs, &entries];
        Ok(!session.client.query(REPLACE, values).await?.is_empty())
    }
}

/// The session of `work` and its large buffers end with the runtime.
fn block_on<T>(config: &PgConfig, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::Away(error.to_string()))?.block_on(answered(config, Deadline::BULK, work))
}

/// The transaction that wrote a monitor's row, if it has one.
pub(super) async fn version(client: &Client, key: MonitorKey) -> Result<Option<String>, Failure> {
    let sql = "SELECT xmin::text FROM holdfast.monitors WHERE channel_id = $1";
    Ok(client.query_opt(sql, &[&&key.0[..]]).await?.map(|row| row.try_get(0)).transpose()?)
}

/// Starts a thread that writes one snapshot after another. Even copying one would block a shared runtime for too long.
pub(super) fn writer(config: PgConfig, term: i64, moved: watch::Sender<MovedBytes>) -> Sender<Replacement> {
    let (sender, replacements) = mpsc::channel::<Replacement>();
    thread::spawn(move || {
        let (mut waiting, mut pause) = (VecDeque::new(), FIRST_PAUSE);
        while let Some(replacement) = next(&mut waiting, &replacements) {
            match replacement.carry_out(&config, term, &moved) {
                Ok(()) => pause = FIRST_PAUSE,
                Err(Failure::Away(error)) => {
                    tracing::warn!(%error, "cannot write a large monitor in full yet, trying again");
                    waiting.push_back(replacement);
                    thread::sleep(pause);
                    pause = LONGEST_PAUSE.min(2 * pause);
                }
                Err(error) => lost(&error),
            }
        }
    });
    sender
}

/// Keeps only each monitor's newest snapshot. `None` once the store is dropped.
fn next(waiting: &mut VecDeque<Replacement>, new: &Receiver<Replacement>) -> Option<Replacement> {
    loop {
        let newer = match new.try_recv() {
            Ok(newer) => newer,
            Err(TryRecvError::Empty) if !waiting.is_empty() => return waiting.pop_front(),
            Err(_) => new.recv().ok()?,
        };
        // It takes the older one's place, or the busiest channel would never reach the front.
        match waiting.iter_mut().find(|older| older.snapshot.key == newer.snapshot.key) {
            Some(older) => *older = newer,
            None => waiting.push_back(newer),
        }
    }
}

pub(super) fn lost(error: &Failure) {
    tracing::warn!(%error, "could not write a large monitor in full; its updates stay, and the next write replaces them");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_monitor_keeps_its_place_when_a_newer_snapshot_comes() {
        let (sender, new) = mpsc::channel();
        for (byte, update_id) in [(1, 10), (2, 20), (1, 11)] {
            let snapshot = Snapshot { key: MonitorKey([byte; 32]), update_id, fold: Box::new(|_| None) };
            sender.send(Replacement { snapshot, batch: 0, version: String::new() }).unwrap();
        }
        let mut waiting = VecDeque::new();
        assert_eq!([(); 2].map(|()| next(&mut waiting, &new).unwrap().snapshot.update_id), [11, 20]);
    }
}
