//! Queries for the ledger.

use holdfast_model::{Account, EntryKind, LedgerBalances, LedgerEntry, LedgerRow, ReadError, to_bigint};
use holdfast_postgres::Failure;
use holdfast_proto::node::Word;
use tokio_postgres::Row;

use super::from_bigint;
use super::read::PgReader;

impl PgReader {
    /// Up to `limit` entries that precede the one with sequence `before`, newest first.
    pub async fn ledger(&self, limit: u32, before: Option<u64>) -> Result<Vec<LedgerRow>, ReadError> {
        let before = before.and_then(|before| to_bigint("before", before).ok()).unwrap_or(i64::MAX);
        self.list(ENTRIES, &[&before, &i64::from(limit)], entry).await
    }

    pub async fn ledger_balances(&self) -> Result<LedgerBalances, ReadError> {
        let decode = |row: &Row| Ok((row.try_get::<_, Option<&str>>(0)?.map(Account::from), row.try_get::<_, i64>(1)?));
        let mut balances = LedgerBalances::default();
        for (account, number) in self.rows_typed(BALANCES, &[], decode).await? {
            match account {
                Some(account) => drop(balances.msat.insert(account, number)),
                None => balances.paid_twice = from_bigint(number),
            }
        }
        Ok(balances)
    }

    /// What these channels have sent and received in HTLCs, by their ids in hex.
    pub async fn channel_totals(&self, ids: &[&str]) -> Result<Vec<(String, [i64; 2])>, ReadError> {
        let sql = "SELECT id, holdfast.capped(b.sent_msat + COALESCE(e.sent_msat, 0)),
                holdfast.capped(b.received_msat + COALESCE(e.received_msat, 0))
            FROM unnest($1::text[]) AS id JOIN holdfast.ledger_balances b ON b.account = 'channel:' || id
                LEFT JOIN holdfast.earlier_totals e USING (account)";
        self.rows(sql, &[&ids], |row| Ok((row.try_get(0)?, [row.try_get(1)?, row.try_get(2)?]))).await
    }
}

const ENTRIES: &str = "SELECT sequence, (extract(epoch FROM at) * 1000)::bigint, kind, from_account, to_account,
        amount_msat, reference, block_height, reversal
    FROM holdfast.ledger WHERE sequence < $1 ORDER BY sequence DESC LIMIT $2";

/// The bounds exceed all bitcoin, and leave room to compute differences.
const BALANCES: &str =
    "SELECT account, greatest(-3e18, least(3e18, msat))::bigint FROM holdfast.ledger_balances WHERE msat <> 0
    UNION ALL SELECT NULL, count(*) FROM holdfast.paid_twice";

fn entry(row: &Row) -> Result<LedgerRow, Failure> {
    let entry = LedgerEntry {
        // A later release may have more kinds.
        kind: EntryKind::from_word(row.try_get(2)?).unwrap_or_default(),
        from: row.try_get::<_, &str>(3)?.into(),
        to: row.try_get::<_, &str>(4)?.into(),
        amount_msat: from_bigint(row.try_get(5)?),
        reference: row.try_get(6)?,
        block_height: row.try_get::<_, Option<i64>>(7)?.and_then(|height| height.try_into().ok()),
        reversal: row.try_get(8)?,
    };
    Ok(LedgerRow { sequence: from_bigint(row.try_get(0)?), at_ms: from_bigint(row.try_get(1)?), entry })
}
