//! The signers' receipts. No state of the node depends on them, so they are written beside the batches.

use holdfast_model::{ReadError, to_bigint};

use super::read::PgReader;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptRow {
    pub payment_hash: Vec<u8>,
    pub amount_msat: i64,
    pub signature: Vec<u8>,
}

const READ: &str = "SELECT payment_hash, amount_msat, signature FROM holdfast.receipts WHERE payment_hash = ANY($1)";

// The term is not locked: a receipt that races with a takeover is true all the same.
const KEEP: &str = "WITH fence AS (SELECT FROM holdfast.leadership WHERE term = $1), kept AS (
        INSERT INTO holdfast.receipts (payment_hash, amount_msat, signature)
        SELECT r.* FROM fence, unnest($2::bytea[], $3::bigint[], $4::bytea[]) AS r ON CONFLICT DO NOTHING)
    SELECT true FROM fence";

impl PgReader {
    pub async fn receipts(&self, payment_hashes: &[[u8; 32]]) -> Result<Vec<ReceiptRow>, ReadError> {
        let asked: Vec<&[u8]> = payment_hashes.iter().map(<[u8; 32]>::as_slice).collect();
        self.lookup(READ, &[&asked], |row| {
            Ok(ReceiptRow { payment_hash: row.try_get(0)?, amount_msat: row.try_get(1)?, signature: row.try_get(2)? })
        })
        .await
    }

    /// Returns false, and stores nothing, if `term` is not the newest.
    pub async fn keep_receipts(&self, term: u64, rows: &[ReceiptRow]) -> Result<bool, ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        let (hashes, amounts, signatures): (Vec<_>, Vec<_>, Vec<_>) =
            rows.iter().map(|row| (&row.payment_hash[..], row.amount_msat, &row.signature[..])).collect();
        Ok(!self.lookup(KEEP, &[&term, &hashes, &amounts, &signatures], |_| Ok(())).await?.is_empty())
    }
}
