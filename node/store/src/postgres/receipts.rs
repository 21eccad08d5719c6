//! The signers' receipts, and the payments that wait for one. A batch stores receipts and announces their payments.

use holdfast_model::{ReadError, Receipt, to_bigint};

use super::from_bigint;
use super::read::{PgReader, array};

/// An inbound payment that has succeeded, and is not announced yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AwaitedReceipt {
    pub payment_hash: [u8; 32],
    /// Whether the database has the receipt already. A client can fetch one while the node may announce nothing.
    pub is_stored: bool,
}

const READ: &str = "SELECT payment_hash, amount_msat, signature FROM holdfast.receipts WHERE payment_hash = ANY($1)";

// The term is locked, because the next leader may be too old to collect receipts.
const DEMAND: &str = "WITH demanded AS (
        INSERT INTO holdfast.receipt_demand SELECT true FROM holdfast.leadership
        WHERE term = $1 AND NOT EXISTS (SELECT FROM holdfast.receipt_demand) FOR SHARE ON CONFLICT DO NOTHING)
    SELECT count(*) FROM holdfast.awaited_receipts WHERE since < now() - interval '3 seconds'";

impl PgReader {
    pub async fn receipts(&self, payment_hashes: &[[u8; 32]]) -> Result<Vec<Receipt>, ReadError> {
        let asked: Vec<&[u8]> = payment_hashes.iter().map(<[u8; 32]>::as_slice).collect();
        self.lookup(READ, &[&asked], |row| {
            Ok(Receipt {
                payment_hash: array(row.try_get(0)?)?,
                amount_msat: from_bigint(row.try_get(1)?),
                signature: array(row.try_get(2)?)?,
            })
        })
        .await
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
