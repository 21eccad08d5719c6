//! Queries for forwarded HTLCs.

use holdfast_model::{ForwardFilter, ForwardRow, ForwardTotals, ReadError, to_bigint};
use holdfast_postgres::Failure;
use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::from_bigint;
use super::pages::Sequences;
use super::read::{PgReader, array, period, unsigned};

impl PgReader {
    /// Up to `limit` forwards that follow the one with sequence `before`, in the filter's order.
    pub async fn forwards(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: ForwardFilter<'_>,
    ) -> Result<Vec<ForwardRow>, ReadError> {
        let (since, until, channel) = parameters(&filter);
        let [incoming, outgoing] = ends(&filter);
        let (range, order) = match filter.from_oldest {
            Some(_) => (Sequences::after(before.unwrap_or(0)), "ORDER BY sequence"),
            None => (Sequences::before(before), "ORDER BY sequence DESC"),
        };
        let page = self.narrow(range, ("forwards", "at"), (filter.since_ms, filter.until_ms)).await?.condition();
        let skipped =
            to_bigint("skip", filter.from_oldest.filter(|_| before.is_none()).unwrap_or(0)).unwrap_or(i64::MAX);
        let enough = skipped.saturating_add(limit.into());
        // Two queries, because each has its own index.
        let first = |whose| {
            format!(
                "(SELECT * FROM holdfast.forwards WHERE {whose} AND {ENDS} AND {PERIOD} AND {page} {order} LIMIT $6)"
            )
        };
        let rows = match channel {
            None => first("$3::bytea IS NULL"),
            Some(_) => [first("incoming_channel = $3"), first("outgoing_channel = $3 AND incoming_channel <> $3")]
                .join(" UNION ALL "),
        };
        let sql = format!("SELECT {COLUMNS} FROM ({rows}) AS f {order} LIMIT $7 OFFSET $8");
        let limit = i64::from(limit);
        let params: [(&(dyn ToSql + Sync), Type); 8] = [
            (&since, Type::FLOAT8),
            (&until, Type::FLOAT8),
            (&channel, Type::BYTEA),
            (&incoming, Type::BYTEA_ARRAY),
            (&outgoing, Type::BYTEA_ARRAY),
            (&enough, Type::INT8),
            (&limit, Type::INT8),
            (&skipped, Type::INT8),
        ];
        self.list_typed(&sql, &params, forward).await
    }

    pub async fn forward_totals(&self, filter: ForwardFilter<'_>) -> Result<ForwardTotals, ReadError> {
        let (since, until, channel) = parameters(&filter);
        let [incoming, outgoing] = ends(&filter);
        let whose = match channel {
            None => "$3::bytea IS NULL",
            Some(_) => "(incoming_channel = $3 OR outgoing_channel = $3)",
        };
        let sql = format!("{TOTALS} WHERE {whose} AND {ENDS} AND {PERIOD}");
        let params: [(&(dyn ToSql + Sync), Type); 5] = [
            (&since, Type::FLOAT8),
            (&until, Type::FLOAT8),
            (&channel, Type::BYTEA),
            (&incoming, Type::BYTEA_ARRAY),
            (&outgoing, Type::BYTEA_ARRAY),
        ];
        let totals = self.list_typed(&sql, &params, totals).await?;
        totals.first().copied().ok_or_else(|| ReadError::Broken("a sum returned no row".into()))
    }
}

fn ends<'a>(filter: &ForwardFilter<'a>) -> [Option<Vec<&'a [u8]>>; 2] {
    [filter.incoming, filter.outgoing].map(|ids| (!ids.is_empty()).then(|| ids.iter().map(|id| &id[..]).collect()))
}

fn parameters<'a>(filter: &'a ForwardFilter<'_>) -> (f64, f64, Option<&'a [u8]>) {
    let (since, until) = period(filter.since_ms, filter.until_ms);
    (since, until, filter.channel.as_ref().map(|channel| &channel[..]))
}

const COLUMNS: &str =
    "incoming_channel, outgoing_channel, amount_msat, fee_msat, (extract(epoch FROM at) * 1000)::bigint,
    sequence";

const TOTALS: &str = "SELECT count(*), holdfast.capped(sum(amount_msat)), holdfast.capped(sum(fee_msat))
    FROM holdfast.forwards";

const PERIOD: &str = "at >= to_timestamp($1) AND at < to_timestamp($2)";

const ENDS: &str = "($4::bytea[] IS NULL OR incoming_channel = ANY($4))
    AND ($5::bytea[] IS NULL OR outgoing_channel = ANY($5))";

fn forward(row: &Row) -> Result<ForwardRow, Failure> {
    Ok(ForwardRow {
        incoming_channel: array(row.try_get(0)?)?,
        outgoing_channel: array(row.try_get(1)?)?,
        amount_msat: unsigned(row, 2)?,
        fee_msat: unsigned(row, 3)?,
        at_ms: from_bigint(row.try_get(4)?),
        sequence: from_bigint(row.try_get(5)?),
    })
}

fn totals(row: &Row) -> Result<ForwardTotals, Failure> {
    let number = |column| Ok::<_, Failure>(from_bigint(row.try_get(column)?));
    Ok(ForwardTotals { count: number(0)?, amount_msat: number(1)?, fee_msat: number(2)? })
}
