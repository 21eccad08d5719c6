//! Decides where a page of payments or forwards may lie.
//!
//! A client reads on from the last sequence that it has seen, so pages are ordered by sequence alone. A later row can have
//! an earlier time, because Postgres' clock may be corrected, and a promoted standby's may be behind.

use holdfast_model::ReadError;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::read::{PgReader, period};

/// A range of sequences, which includes both ends.
#[derive(Clone, Copy)]
pub(super) struct Sequences {
    first: i64,
    last: i64,
}

impl Sequences {
    /// Returns the sequences below `cursor`, or all without one.
    pub fn before(cursor: Option<u64>) -> Self {
        Self { first: 0, last: cursor.map_or(i64::MAX, |cursor| bigint(cursor) - 1) }
    }

    /// Returns the sequences above `cursor`.
    pub fn after(cursor: u64) -> Self {
        Self { first: bigint(cursor).saturating_add(1), last: i64::MAX }
    }

    pub fn condition(self) -> String {
        format!("sequence BETWEEN {} AND {}", self.first, self.last)
    }
}

impl PgReader {
    /// Narrows `range` to the rows of a period, through the index on the column `time`. Otherwise, a page of an old period
    /// would read all rows between it and the end of the table.
    pub(super) async fn narrow(
        &self,
        range: Sequences,
        (table, time): (&str, &str),
        (since_ms, until_ms): (Option<u64>, Option<u64>),
    ) -> Result<Sequences, ReadError> {
        if since_ms.is_none() && until_ms.is_none() {
            return Ok(range);
        }
        let (since, until) = period(since_ms, until_ms);
        let params: [(&(dyn ToSql + Sync), Type); 2] = [(&since, Type::FLOAT8), (&until, Type::FLOAT8)];
        let in_period = format!("{time} >= to_timestamp($1) AND {time} < to_timestamp($2)");
        let rows = format!("holdfast.{table} WHERE {}", range.condition());
        // Narrowing reads the whole period. It gains nothing if that has both ends, as when a client reads on until now.
        let [first, last] =
            ["ASC", "DESC"].map(|way| format!("(SELECT {time} FROM {rows} ORDER BY sequence {way} LIMIT 1)"));
        let outside = format!("SELECT FROM ({first} UNION ALL {last}) AS ends WHERE NOT ({in_period})");
        if self.list_typed(&outside, &params, |_| Ok(())).await?.is_empty() {
            return Ok(range);
        }
        // The addition keeps the planner from walking along the sequences until it meets the period.
        let sql = format!(
            "SELECT COALESCE(min(sequence + 0), 1), COALESCE(max(sequence + 0), 0) FROM {rows} AND {in_period}"
        );
        let decode = |row: &Row| Ok(Sequences { first: row.try_get(0)?, last: row.try_get(1)? });
        Ok(self.list_typed(&sql, &params, decode).await?.pop().unwrap_or(range))
    }
}

/// A cursor that does not fit is beyond every row.
pub(super) fn bigint(cursor: u64) -> i64 {
    i64::try_from(cursor).unwrap_or(i64::MAX)
}
