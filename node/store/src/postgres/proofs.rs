//! The proofs that the wallet's transactions are mined. Blocks determine them, so they need no place in a batch.

use bitcoin::{BlockHash, Txid, hashes::Hash};
use holdfast_model::{ReadError, to_bigint};

use super::read::{PgReader, array};

/// The proof for some transactions of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofRow {
    pub block_hash: BlockHash,
    pub txids: Vec<Txid>,
    pub proof: Vec<u8>,
}

/// A mined transaction. The place of a settled one names no block hash, but its block is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MinedAt {
    pub txid: Txid,
    pub height: u32,
    pub block_hash: Option<BlockHash>,
}

const STORE: &str = "INSERT INTO holdfast.block_proofs (height, block_hash, txids, proof)
    SELECT $2::bigint, $3::bytea, $4::bytea[], $5::bytea FROM holdfast.leadership WHERE term = $1 FOR SHARE
    ON CONFLICT (height) DO UPDATE SET block_hash = EXCLUDED.block_hash, txids = EXCLUDED.txids, proof = EXCLUDED.proof";

// A subquery for each transaction keeps the planner from reading the whole table.
const ARE_PROVEN: &str = "SELECT COALESCE((
        SELECT m.txid = ANY (p.txids) AND p.block_hash = COALESCE(m.block_hash, p.block_hash)
        FROM holdfast.block_proofs p WHERE p.height = m.height), false)
    FROM unnest($1::bytea[], $2::bigint[], $3::bytea[]) WITH ORDINALITY AS m (txid, height, block_hash, number)
    ORDER BY m.number";

impl PgReader {
    /// Returns the proof that was last stored for this height. A reorganisation may have replaced its block.
    pub async fn block_proof(&self, height: u32) -> Result<Option<ProofRow>, ReadError> {
        let sql = "SELECT block_hash, txids, proof FROM holdfast.block_proofs WHERE height = $1";
        let height = i64::from(height);
        let mut rows = self
            .lookup(sql, &[&height], |row| {
                let txids = row.try_get::<_, Vec<&[u8]>>(1)?.into_iter().map(|it| array(it).map(Txid::from_byte_array));
                Ok(ProofRow {
                    block_hash: BlockHash::from_byte_array(array(row.try_get(0)?)?),
                    txids: txids.collect::<Result<_, _>>()?,
                    proof: row.try_get(2)?,
                })
            })
            .await?;
        Ok(rows.pop())
    }

    /// Replaces the proof for this height, unless `term` is over.
    pub async fn store_block_proof(&self, term: u64, height: u32, row: &ProofRow) -> Result<(), ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        let height = i64::from(height);
        let hash: &[u8] = row.block_hash.as_ref();
        let txids: Vec<&[u8]> = row.txids.iter().map(AsRef::as_ref).collect();
        self.write(STORE, &[&term, &height, &hash, &txids, &row.proof], |_| Ok(())).await.map(drop)
    }

    pub async fn is_newest_term(&self, term: u64) -> Result<bool, ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        Ok(!self.lookup("SELECT FROM holdfast.leadership WHERE term = $1", &[&term], |_| Ok(())).await?.is_empty())
    }

    /// Returns those of the transactions that no stored proof covers.
    pub async fn without_proof(&self, mined: &[MinedAt]) -> Result<Vec<MinedAt>, ReadError> {
        let txids: Vec<&[u8]> = mined.iter().map(|it| &it.txid.as_byte_array()[..]).collect();
        let heights: Vec<i64> = mined.iter().map(|it| i64::from(it.height)).collect();
        let hashes: Vec<Option<&[u8]>> =
            mined.iter().map(|it| it.block_hash.as_ref().map(|hash| &hash.as_byte_array()[..])).collect();
        let are_proven: Vec<bool> =
            self.rows(ARE_PROVEN, &[&txids, &heights, &hashes], |row| Ok(row.try_get(0)?)).await?;
        Ok(mined.iter().zip(are_proven).filter(|(_, is_proven)| !is_proven).map(|(it, _)| *it).collect())
    }
}
