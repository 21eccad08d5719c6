//! The signers' receipts, and the payments that wait for one. No channel depends on them, so they are written beside
//! the batches.

use holdfast_model::{ReadError, to_bigint};

use super::read::{PgReader, array};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptRow {
    pub payment_hash: Vec<u8>,
    pub amount_msat: i64,
    pub signature: Vec<u8>,
}

/// An inbound payment that has succeeded, and is not announced yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedReceipt {
    pub payment_hash: [u8; 32],
    /// Whether the database has the receipt already. A client can fetch one while the node may announce nothing.
    pub is_stored: bool,
}

const READ: &str = "SELECT payment_hash, amount_msat, signature FROM holdfast.receipts WHERE payment_hash = ANY($1)";

// The term is not locked: a receipt that races with a takeover is true all the same.
const KEEP: &str = "WITH fence AS (SELECT FROM holdfast.leadership WHERE term = $1), kept AS (
        INSERT INTO holdfast.receipts (payment_hash, amount_msat, signature)
        SELECT r.* FROM fence, unnest($2::bytea[], $3::bigint[], $4::bytea[]) AS r ON CONFLICT DO NOTHING)
    SELECT holdfast.announce_payments($1, $5) FROM fence";

// The term is locked, because the next leader may be too old to collect receipts.
const DEMAND: &str = "WITH demanded AS (
        INSERT INTO holdfast.receipt_demand SELECT true FROM holdfast.leadership
        WHERE term = $1 AND NOT EXISTS (SELECT FROM holdfast.receipt_demand) FOR SHARE ON CONFLICT DO NOTHING)
    SELECT count(*) FROM holdfast.awaited_receipts WHERE since < now() - interval '3 seconds'";

impl PgReader {
    pub async fn receipts(&self, payment_hashes: &[[u8; 32]]) -> Result<Vec<ReceiptRow>, ReadError> {
        let asked: Vec<&[u8]> = payment_hashes.iter().map(<[u8; 32]>::as_slice).collect();
        self.lookup(READ, &[&asked], |row| {
            Ok(ReceiptRow { payment_hash: row.try_get(0)?, amount_msat: row.try_get(1)?, signature: row.try_get(2)? })
        })
        .await
    }

    /// Stores receipts, and gives the awaited payments among `announced` their settle sequence and their event.
    /// Returns false, and stores nothing, if `term` is not the newest.
    pub async fn keep_receipts(
        &self,
        term: u64,
        rows: &[ReceiptRow],
        announced: &[[u8; 32]],
    ) -> Result<bool, ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        let (hashes, amounts, signatures): (Vec<_>, Vec<_>, Vec<_>) =
            rows.iter().map(|row| (&row.payment_hash[..], row.amount_msat, &row.signature[..])).collect();
        let announced: Vec<&[u8]> = announced.iter().map(<[u8; 32]>::as_slice).collect();
        Ok(!self.write_prepared(KEEP, &[&term, &hashes, &amounts, &signatures, &announced]).await?.is_empty())
    }

    /// Makes new inbound payments wait until they are announced. Returns how many have waited for longer than usual.
    pub async fn demand_receipts(&self, term: u64) -> Result<i64, ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        Ok(self.lookup(DEMAND, &[&term], |row| Ok(row.try_get(0)?)).await?.pop().unwrap_or(0))
    }

    /// Announces all awaited payments, and lets no further one wait.
    pub async fn end_receipt_demand(&self, term: u64) -> Result<(), ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        self.write("SELECT holdfast.end_receipt_demand($1)", &[&term], |_| Ok(())).await.map(drop)
    }

    pub async fn are_receipts_demanded(&self) -> Result<bool, ReadError> {
        Ok(!self.rows_typed("SELECT FROM holdfast.receipt_demand", &[], |_| Ok(())).await?.is_empty())
    }

    pub async fn needs_receipt(&self, hash: [u8; 32]) -> Result<bool, ReadError> {
        let sql = "SELECT FROM holdfast.payments WHERE payment_id = $1 AND direction = 'inbound' AND status <> 'failed'
            AND EXISTS (SELECT FROM holdfast.receipt_demand WHERE singleton)";
        Ok(!self.lookup(sql, &[&&hash[..]], |_| Ok(())).await?.is_empty())
    }

    /// Returns the payments that are not announced yet, oldest first.
    pub async fn awaited_receipts(&self) -> Result<Vec<AwaitedReceipt>, ReadError> {
        // A join or an `EXISTS` could get a plan that hashes all receipts.
        let sql = "SELECT payment_id, (SELECT true FROM holdfast.receipts WHERE payment_hash = payment_id) IS NOT NULL
            FROM holdfast.awaited_receipts ORDER BY since";
        self.lookup(sql, &[], |row| {
            Ok(AwaitedReceipt { payment_hash: array(row.try_get(0)?)?, is_stored: row.try_get(1)? })
        })
        .await
    }
}
