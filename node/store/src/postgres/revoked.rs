//! Reads and checks the revoked commitments that [snapshots](super::snapshots) have moved out of the monitors.

use std::collections::BTreeMap;

use holdfast_model::{MonitorKey, MovedCommitments, Recalled};
use holdfast_postgres::{Deadline, Failure, Patience, PgConfig, Session, answered};
use tokio_postgres::{Client, error::SqlState};

use super::{purpose, versions};

const IS_INTACT: &str = "checksum = holdfast.revoked_checksum(channel_id, first, count, bytes)";
/// How many rows one statement checks. A long statement would keep vacuum from removing dead rows.
const PAGE: i64 = 100;

/// Looks for the commitment with this number. Waits while the server is down, because a penalty depends on the answer.
pub(super) async fn recall(config: &PgConfig, channel: MonitorKey, number: u64) -> Recalled {
    let mut patience = Patience::new("read a revoked commitment");
    loop {
        // Commitment numbers have 48 bits.
        match answered(config, Deadline::BULK, try_recall(config, channel, number.cast_signed())).await {
            Ok(recalled) => return recalled,
            Err(Failure::Away(why)) => patience.wait(&why).await,
            Err(Failure::Wrong(why)) => {
                tracing::error!(why, "cannot read the table holdfast.revoked_commitments");
                return Recalled::Lost;
            }
        }
    }
}

async fn try_recall(config: &PgConfig, channel: MonitorKey, number: i64) -> Result<Recalled, Failure> {
    let session = Session::connect(config, purpose::SETUP).await?;
    // The inner query keeps the server from checking all rows of the channel.
    let sql = format!(
        "SELECT bytes FROM (
            SELECT * FROM holdfast.revoked_commitments WHERE channel_id = $1 AND first <= $2 AND $2 < first + count OFFSET 0
        ) r WHERE {IS_INTACT}"
    );
    let rows = session.client.query(&sql, &[&&channel.0[..], &number]).await.map_err(failure)?;
    if !rows.is_empty() {
        return Ok(Recalled::Rows(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?));
    }
    let sql = "SELECT FROM holdfast.monitors WHERE channel_id = $1 AND moved_commitments <= $2";
    let is_newer = session.client.query_opt(sql, &[&&channel.0[..], &number]).await?.is_some();
    Ok(if is_newer { Recalled::NotMoved } else { Recalled::Lost })
}

/// Returns the channels that have a revoked commitment whose row is missing or damaged. It reads all their rows.
pub async fn damaged_histories(config: &PgConfig) -> Result<Vec<MonitorKey>, Failure> {
    let session = Session::connect(config, purpose::SETUP).await?;
    let sql = "SELECT channel_id, moved_commitments FROM holdfast.monitors
        WHERE archived_at IS NULL AND moved_commitments > 0 ORDER BY 1";
    let channels = answered(config, Deadline::BULK, async { Ok(session.client.query(sql, &[]).await?) }).await?;
    let mut damaged = Vec::new();
    for row in channels {
        let channel = versions::key(&row)?;
        match is_complete(config, &session.client, channel, row.try_get(1)?).await {
            Ok(true) => {}
            Ok(false) | Err(Failure::Wrong(_)) => damaged.push(channel),
            Err(away) => return Err(away),
        }
    }
    Ok(damaged)
}

/// Whether intact rows cover each number below `end`.
async fn is_complete(config: &PgConfig, client: &Client, channel: MonitorKey, end: i64) -> Result<bool, Failure> {
    let sql = format!(
        "SELECT first, checksum, count, {IS_INTACT} FROM (
            SELECT * FROM holdfast.revoked_commitments WHERE channel_id = $1 AND (first, checksum) > ($2, $3)
            ORDER BY first, checksum LIMIT {PAGE}
        ) r ORDER BY first, checksum"
    );
    let mut covered = 0_i64;
    let mut last = (-1_i64, Vec::<u8>::new());
    while covered < end {
        let page = async { client.query(&sql, &[&&channel.0[..], &last.0, &last.1]).await.map_err(failure) };
        let rows = answered(config, Deadline::BULK, page).await?;
        if rows.is_empty() {
            return Ok(false);
        }
        for row in rows {
            last = (row.try_get(0)?, row.try_get(1)?);
            if last.0 <= covered && row.try_get::<_, bool>(3)? {
                covered = covered.max(last.0 + row.try_get::<_, i64>(2)?);
            }
        }
    }
    Ok(true)
}

/// Other queries wait for the repair of a damaged page. A recall must not, because the rest of its penalty has a deadline.
fn failure(error: tokio_postgres::Error) -> Failure {
    let is_damage =
        error.code().is_some_and(|code| [SqlState::DATA_CORRUPTED, SqlState::INDEX_CORRUPTED].contains(code));
    match Failure::from(error) {
        Failure::Away(why) if is_damage => Failure::Wrong(why),
        other => other,
    }
}

/// Counts the bytes that have left the stored monitors in one term. The leader's own monitors still have them.
#[derive(Default)]
pub(super) struct MovedBytes {
    /// The size of each row, by its channel and its first commitment.
    rows: BTreeMap<(MonitorKey, u64), usize>,
    pub total: usize,
}

impl MovedBytes {
    pub fn add(&mut self, channel: MonitorKey, moved: &MovedCommitments) {
        let key = (channel, moved.numbers.start);
        // After the leader has written its own monitor, the next row repeats earlier ones.
        let repeated = self.rows.extract_if(key..=(channel, u64::MAX), |_, _| true);
        self.total -= repeated.map(|(_, bytes)| bytes).sum::<usize>();
        self.rows.insert(key, moved.bytes.len());
        self.total += moved.bytes.len();
    }
}
