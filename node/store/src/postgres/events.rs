//! The event log, which any replica can read from any position.

use holdfast_model::{ReadError, to_bigint};
use holdfast_postgres::Failure;
use serde_json::Value;
use tokio_postgres::Row;
use tokio_postgres::types::Json;

use super::from_bigint;
use super::read::{PgReader, unsigned};
use super::text::unescape_all;

/// One event. Triggers write `subject`; see migration 6.
#[derive(Clone, Debug, PartialEq)]
pub struct EventRow {
    /// The cursor.
    pub sequence: u64,
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub topic: String,
    pub event: String,
    pub subject: Value,
}

/// The range of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventSpan {
    /// The newest event that was removed because of its age; 0 if none was. A cursor before it has missed events.
    pub pruned_through: u64,
    /// The newest event.
    pub newest: u64,
}

impl PgReader {
    pub async fn event_span(&self) -> Result<EventSpan, ReadError> {
        let spans = self.lookup(SPAN, &[], span).await?;
        spans.first().copied().ok_or_else(|| ReadError::Broken("the row of events_pruned is missing".into()))
    }

    /// At most `limit` events after `after`, in order, and the range of the log at the same moment.
    pub async fn events(&self, after: u64, limit: u32) -> Result<(EventSpan, Vec<EventRow>), ReadError> {
        let after = to_bigint("cursor", after).unwrap_or(i64::MAX);
        let rows = self.lookup(PAGE, &[&after, &i64::from(limit)], |row| Ok((span(row)?, event(row)?))).await?;
        let Some((span, _)) = rows.first() else {
            return Err(ReadError::Broken("the row of events_pruned is missing".into()));
        };
        let span = *span;
        Ok((span, rows.into_iter().filter_map(|(_, event)| event).collect()))
    }

    /// Removes at most `limit` events older than `keep_seconds` if `term` is the newest, and returns how many. This is
    /// the reader's only write, so the reader must be [connected to the primary](Self::of_primary).
    pub async fn prune_events(&self, term: u64, keep_seconds: u64, limit: u32) -> Result<u64, ReadError> {
        let (term, keep) = (to_bigint("term", term), to_bigint("keep_seconds", keep_seconds));
        let (term, keep) = (term.map_err(ReadError::Broken)?, keep.map_err(ReadError::Broken)?);
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let sql = "SELECT holdfast.prune_events($1, $2, $3)";
        let gone = self.rows(sql, &[&term, &keep, &limit], |row| Ok(from_bigint(row.try_get(0)?))).await?;
        Ok(gone.first().copied().unwrap_or(0))
    }
}

const SPAN: &str = "SELECT p.through, GREATEST(p.through, (SELECT max(sequence) FROM holdfast.events))
    FROM holdfast.events_pruned p";

// One statement, so that events and range match. Subqueries hide the parameters, or Postgres would plan it for each page.
//
// A payment's key is written after its row, and so after its first event. The sequence of the row identifies an attempt,
// because each retry gets a new one. The key that records the scope of a refusal is not a client's, so no event shows it.
const PAGE: &str = "SELECT p.through, GREATEST(p.through, (SELECT max(sequence) FROM holdfast.events)),
    e.sequence, (extract(epoch FROM e.at) * 1000)::bigint, e.topic, e.event, e.subject,
    CASE WHEN e.topic = 'payment' AND e.subject->>'direction' = 'outbound' THEN (
        SELECT k.key FROM holdfast.attempt_keys k
        JOIN holdfast.payments sent ON sent.payment_id = k.payment_id AND sent.direction = 'outbound'
        WHERE k.payment_id = decode(e.subject->>'payment_id', 'hex')
            AND COALESCE(k.failed_attempt->>'sequence', sent.sequence::text) = e.subject->>'sequence'
            AND k.key !~ '^scope:[^:]+:spend:refused:[0-9a-f]{64}$'
        ORDER BY k.at DESC, k.key DESC LIMIT 1) END
    FROM holdfast.events_pruned p
    LEFT JOIN LATERAL (
        SELECT * FROM holdfast.events WHERE sequence > (SELECT $1::bigint) ORDER BY sequence LIMIT (SELECT $2::bigint)
    ) e ON true
    ORDER BY e.sequence";

fn span(row: &Row) -> Result<EventSpan, Failure> {
    Ok(EventSpan { pruned_through: from_bigint(row.try_get(0)?), newest: from_bigint(row.try_get(1)?) })
}

fn event(row: &Row) -> Result<Option<EventRow>, Failure> {
    let Some(sequence) = unsigned(row, 2)? else { return Ok(None) };
    let Json::<Value>(mut subject) = row.try_get(6)?;
    unescape_all(&mut subject);
    if let Some(key) = row.try_get::<_, Option<String>>(7)? {
        subject["idempotency_key"] = key.into();
    }
    Ok(Some(EventRow {
        sequence,
        at_ms: from_bigint(row.try_get(3)?),
        topic: row.try_get(4)?,
        event: row.try_get(5)?,
        subject,
    }))
}
