//! Queries for the ledger.
//!
//! Whoever adds an entry holds the lock of a batch, so entries are committed in the order of their sequence numbers. A
//! reader that sees an entry therefore sees all entries before it. Their times can be out of order.

use holdfast_model::{
    Account, Direction, EntryDetails, EntryKind, LedgerBalances, LedgerCursor, LedgerEntry, LedgerRow, LedgerTail,
    ReadError, UnbookedPayment,
};
use holdfast_postgres::Failure;
use holdfast_proto::node::{Word, signed};
use tokio_postgres::Row;

use super::from_bigint;
use super::read::{PgReader, array, period};
use super::rows::direction_name;
use super::text::given;

impl PgReader {
    /// Up to `limit` entries that precede the one with sequence `before`, newest first.
    pub async fn ledger(&self, limit: u32, before: Option<u64>) -> Result<Vec<LedgerRow>, ReadError> {
        let sql = format!("{ENTRIES} WHERE sequence < $1 ORDER BY sequence DESC LIMIT $2");
        self.list(&sql, &[&before.map_or(i64::MAX, signed), &i64::from(limit)], entry).await
    }

    /// Up to `limit` entries that follow the cursor.
    pub async fn ledger_after(&self, after: LedgerCursor, limit: u32) -> Result<LedgerTail, ReadError> {
        // The same statement reads the cursor's own entry, so both come from the same copy of the database.
        let has_own = after != LedgerCursor::BEGINNING;
        let sql = format!("{ENTRIES} WHERE sequence >= $1 ORDER BY sequence LIMIT $2");
        let count = i64::from(limit) + i64::from(has_own);
        let mut rows = self.list(&sql, &[&signed(after.sequence), &count], entry).await?;
        if !has_own || rows.first().map(LedgerRow::cursor) == Some(after) {
            return Ok(LedgerTail::Entries(rows.split_off(has_own.into())));
        }
        let decode = |row: &Row| Ok((cursor(row)?, row.try_get::<_, bool>(2)?));
        match self.list(KEPT, &[&signed(after.sequence), &signed(after.at_ms)], decode).await?.pop() {
            Some((kept, false)) if kept != after => Ok(LedgerTail::Lost { kept }),
            _ => Err(ReadError::Unavailable("a standby has answered, and lacks the cursor's entry so far".into())),
        }
    }

    /// The cursor before the first entry of this time or later, or else the one after the newest entry.
    pub async fn ledger_cursor_at(&self, since_ms: u64) -> Result<LedgerCursor, ReadError> {
        let (since, _) = period(Some(since_ms), None);
        Ok(self.list(CURSOR_AT, &[&since], cursor).await?.pop().unwrap_or(LedgerCursor::BEGINNING))
    }

    /// The cursor after the newest entry, and the node's money in millisatoshi at that place.
    pub async fn ledger_end(&self) -> Result<(LedgerCursor, i64), ReadError> {
        let end = self.list(END, &[], |row| Ok((cursor(row)?, row.try_get(2)?))).await?.pop();
        Ok(end.unwrap_or((LedgerCursor::BEGINNING, 0)))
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

    /// What the ledger lacks of those of these payments that have succeeded.
    pub async fn unbooked_payments(
        &self,
        direction: Direction,
        ids: &[[u8; 32]],
    ) -> Result<Vec<UnbookedPayment>, ReadError> {
        let ids: Vec<&[u8]> = ids.iter().map(|id| &id[..]).collect();
        let decode = |row: &Row| {
            Ok(UnbookedPayment {
                payment_id: array(row.try_get(0)?)?,
                direction,
                amount_msat: from_bigint(row.try_get(1)?),
                fee_msat: from_bigint(row.try_get(2)?),
                details: EntryDetails {
                    idempotency_key: row.try_get(3)?,
                    label: given(row, 4)?,
                    is_rebalance: row.try_get(5)?,
                    txid: None,
                },
            })
        };
        self.rows(UNBOOKED, &[&ids, &direction_name(direction)], decode).await
    }

    /// What these channels have sent and received in HTLCs, by their ids in hex.
    pub async fn channel_totals(&self, ids: &[&str]) -> Result<Vec<(String, [i64; 2])>, ReadError> {
        let sql = "SELECT id, holdfast.capped(b.sent_msat + COALESCE(e.sent_msat, 0)),
                holdfast.capped(b.received_msat + COALESCE(e.received_msat, 0))
            FROM unnest($1::text[]) AS id JOIN holdfast.ledger_balances b ON b.account = 'channel:' || id
                LEFT JOIN holdfast.earlier_totals e USING (account)";
        self.lookup(sql, &[&ids], |row| Ok((row.try_get(0)?, [row.try_get(1)?, row.try_get(2)?]))).await
    }
}

const ENTRIES: &str = "SELECT sequence, (extract(epoch FROM at) * 1000)::bigint, kind, from_account, to_account,
        amount_msat, reference, block_height, reversal, idempotency_key, label, rebalance, txid
    FROM holdfast.ledger";

/// Entries that were booked after a restore can have lower numbers than the lost one, but they have later times.
const KEPT: &str = "SELECT COALESCE(sequence, 0), COALESCE(at_ms, 0), pg_is_in_recovery()
    FROM (SELECT) AS always LEFT JOIN (
        SELECT sequence, at_ms FROM holdfast.ledger, LATERAL (SELECT (extract(epoch FROM at) * 1000)::bigint AS at_ms) t
        WHERE sequence <= $1 AND CASE WHEN sequence = $1 THEN at_ms = $2 ELSE at_ms <= $2 END
        ORDER BY sequence DESC LIMIT 1
    ) AS kept ON true";

/// An index on the time would cost every payment a write. So this bisects the primary key for an entry that is over a day
/// too old, and reads on from there. Times may thus be out of order by a day, as when the database's clock is set back.
///
/// The subquery hides the time from the planner, which would read the whole table if it expected few matches.
const CURSOR_AT: &str = "WITH RECURSIVE search (low, high) AS (
        SELECT 0::bigint, max(sequence) FROM holdfast.ledger
        UNION ALL
        SELECT CASE WHEN is_old THEN middle ELSE low END, CASE WHEN is_old THEN high ELSE middle - 1 END
        FROM search, LATERAL (SELECT high - (high - low) / 2 AS middle) m, LATERAL (
            SELECT at < to_timestamp($1) - interval '24 hours' AS is_old FROM holdfast.ledger
            WHERE sequence >= middle ORDER BY sequence LIMIT 1
        ) AS probe
        WHERE low < high
    )
    SELECT sequence, (extract(epoch FROM at) * 1000)::bigint FROM holdfast.ledger
    WHERE sequence <= COALESCE(
        (SELECT sequence - 1 FROM holdfast.ledger
         WHERE sequence > (SELECT max(low) FROM search) AND at >= (SELECT to_timestamp($1)) ORDER BY sequence LIMIT 1),
        (SELECT max(high) FROM search))
    ORDER BY sequence DESC LIMIT 1";

const END: &str = "SELECT sequence, (extract(epoch FROM at) * 1000)::bigint,
        (SELECT greatest(-3e18, least(3e18, COALESCE(sum(msat), 0)))::bigint FROM holdfast.ledger_balances)
    FROM holdfast.ledger ORDER BY sequence DESC LIMIT 1";

/// The bounds exceed all bitcoin, and leave room to compute differences.
const BALANCES: &str =
    "SELECT account, greatest(-3e18, least(3e18, msat))::bigint FROM holdfast.ledger_balances WHERE msat <> 0
    UNION ALL SELECT NULL, count(*) FROM holdfast.paid_twice";

/// A payment with the hash of our own invoice has come back, or was internal. So only its fee has left, and as much as the
/// ledger has booked as received.
const UNBOOKED: &str = "SELECT p.payment_id,
        holdfast.capped(greatest(0, CASE WHEN is_own THEN parts.other_msat ELSE p.amount_msat END - parts.amount_msat)),
        holdfast.capped(greatest(0, p.fee_msat - parts.fee_msat)),
        details.idempotency_key, details.label, details.is_paid_by_us
    FROM holdfast.payments p, holdfast.payment_details(p.payment_id, p.direction) AS details,
        LATERAL (SELECT p.direction = 'outbound' AND EXISTS (
            SELECT FROM holdfast.payments i WHERE i.payment_id = p.payment_id AND i.direction <> 'outbound') AS is_own) own,
        LATERAL (SELECT COALESCE(sum(t.amount_msat) FILTER (WHERE t.direction = p.direction), 0) AS amount_msat,
                COALESCE(sum(t.fee_msat) FILTER (WHERE t.direction = p.direction), 0) AS fee_msat,
                COALESCE(sum(t.amount_msat) FILTER (WHERE t.direction <> p.direction), 0) AS other_msat
            FROM holdfast.payment_parts t WHERE t.payment_id = p.payment_id AND t.outcome = 'succeeded') parts
    WHERE p.payment_id = ANY ($1) AND p.direction = $2 AND p.status = 'succeeded' ORDER BY p.sequence";

fn cursor(row: &Row) -> Result<LedgerCursor, Failure> {
    Ok(LedgerCursor { sequence: from_bigint(row.try_get(0)?), at_ms: from_bigint(row.try_get(1)?) })
}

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
        details: EntryDetails {
            idempotency_key: row.try_get(9)?,
            label: given(row, 10)?,
            is_rebalance: row.try_get::<_, Option<bool>>(11)?.unwrap_or(false),
            txid: row.try_get::<_, Option<&str>>(12)?.and_then(|txid| txid.parse().ok()),
        },
    };
    Ok(LedgerRow { sequence: from_bigint(row.try_get(0)?), at_ms: from_bigint(row.try_get(1)?), entry })
}
