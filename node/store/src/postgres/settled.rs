//! Reads the wallet's settled transactions.

use bitcoin::{Txid, hashes::Hash};
use holdfast_model::{ReadError, SettledTransaction, TransactionPlace, TransactionRange};
use holdfast_postgres::Failure;
use tokio_postgres::Row;

use super::read::{PgReader, array};

/// A query for more ids than this counts as a list, so that a rescan delays no payment.
const FEW: usize = 16;

impl PgReader {
    /// Those of these transactions that are settled, in any order.
    pub async fn settled(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        self.settled_where("txid = ANY ($1)", txids).await
    }

    /// The settled transactions that have one of these ids or spend from one, with their whole families.
    pub async fn settled_relatives(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        // Each array hides its length from the planner, which would read a whole table for the ids of a full block.
        let condition = "family = ANY (ARRAY(
            SELECT family FROM holdfast.settled_transactions WHERE txid = ANY ($1::bytea[] || ARRAY(
                SELECT txid FROM holdfast.settled_children WHERE parent = ANY (ARRAY(SELECT unnest($1::bytea[])))))))";
        self.settled_where(condition, txids).await
    }

    /// The places of the settled transactions in a range, in its order.
    pub async fn settled_places(&self, range: &TransactionRange) -> Result<Vec<TransactionPlace>, ReadError> {
        let order = if range.oldest_first { "DESC" } else { "ASC" };
        let sql = format!(
            "SELECT place FROM holdfast.settled_transactions WHERE place BETWEEN $1 AND $2 ORDER BY place {order} LIMIT $3"
        );
        let [first, last] = [range.places.start(), range.places.end()].map(|place| &place.0[..]);
        let limit = i64::try_from(range.limit).unwrap_or(i64::MAX);
        self.list(&sql, &[&first, &last, &limit], |row| Ok(TransactionPlace(array(row.try_get(0)?)?))).await
    }

    async fn settled_where(&self, condition: &str, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        let sql = format!(
            "SELECT txid, family, place, parents, raw, details, booked FROM holdfast.settled_transactions WHERE {condition}"
        );
        let ids: Vec<&[u8]> = txids.iter().map(AsRef::as_ref).collect();
        match ids.len() {
            0 => Ok(Vec::new()),
            1..=FEW => self.rows(&sql, &[&ids], settled).await,
            _ => self.list(&sql, &[&ids], settled).await,
        }
    }
}

fn settled(row: &Row) -> Result<SettledTransaction, Failure> {
    let txid = |bytes: &[u8]| array(bytes).map(Txid::from_byte_array);
    Ok(SettledTransaction {
        txid: txid(row.try_get(0)?)?,
        family: txid(row.try_get(1)?)?,
        place: row.try_get::<_, Option<&[u8]>>(2)?.map(array).transpose()?.map(TransactionPlace),
        parents: row.try_get::<_, Vec<&[u8]>>(3)?.into_iter().map(txid).collect::<Result<_, _>>()?,
        raw: row.try_get(4)?,
        details: row.try_get(5)?,
        booked: row.try_get(6)?,
    })
}
