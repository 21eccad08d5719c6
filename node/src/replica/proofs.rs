//! Gives gateways what they need to [check a deposit](holdfast_proto::proofs): a signed tip, headers and Merkle branches.
//!
//! Only the branches are stored, because bitcoind may prune their blocks. The leader builds a missing one when a gateway
//! asks for it, and [`fill`] builds all others. [`tip`] keeps the signed tip current.

mod fill;
mod tip;

use std::{
    collections::BTreeSet,
    io,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{BlockHash, Txid, consensus};
use holdfast_chain::Bitcoind;
use holdfast_leader::LightningNode;
use holdfast_model::TransactionPlace;
use holdfast_onchain::mined::Located;
use holdfast_proto::{
    error::Error,
    node::v1,
    proofs::{BlockProof, HEADERS_AT_ONCE, PROVED_AT_ONCE},
};
use holdfast_requests::calls::limits;
use holdfast_store::postgres::{PgReader, ProofRow};
use tokio::{
    sync::{Mutex, watch},
    task::block_in_place,
};

use self::tip::Tip;
use super::Replica;

/// An answer covers no further block once it has this size, or has taken this long.
const ANSWER_BYTES: usize = 1 << 20;
const ANSWER_TIME: Duration = Duration::from_secs(1);

pub(super) struct Proofs {
    bitcoind: Arc<Bitcoind>,
    reader: Arc<PgReader>,
    primary: Arc<PgReader>,
    term: u64,
    state: Arc<State>,
}

#[derive(Default)]
pub(super) struct State {
    tip: Tip,
    /// Held while a proof is built, so that it does not replace one with other transactions.
    building: Mutex<()>,
    /// `None` until the leader has looked at all of the wallet's transactions.
    pruned: watch::Sender<Option<BTreeSet<u32>>>,
    /// The blocks that rescans have read since [`fill`] last looked.
    rescanned: watch::Sender<Vec<RangeInclusive<TransactionPlace>>>,
}

impl State {
    pub fn has_tip(&self) -> bool {
        self.tip.newest().is_some()
    }

    /// Returns the heights of the blocks that lack a proof, and that no bitcoind has. `None` while that is unknown.
    pub fn pruned(&self) -> Option<BTreeSet<u32>> {
        self.pruned.borrow().clone()
    }
}

impl Proofs {
    pub fn new(replica: &Replica, term: u64) -> Self {
        Self {
            bitcoind: replica.bitcoind.clone(),
            reader: replica.reader.clone(),
            primary: replica.receipts.clone(),
            term,
            state: replica.proofs.clone(),
        }
    }

    /// Runs until dropped.
    pub async fn run(self, node: Arc<LightningNode>) {
        tokio::join!(self.state.tip.keep_signed(&node, &self.bitcoind), self.keep_filled(&node));
    }

    pub async fn prove(
        &self,
        node: &LightningNode,
        request: v1::ProveTransactionsRequest,
    ) -> Result<v1::ProveTransactionsResponse, Error> {
        if request.transactions.len() > PROVED_AT_ONCE {
            return Err(Error::misuse("transactions", format!("must be at most {PROVED_AT_ONCE}")));
        }
        let Located { blocks, disowned } = node.onchain.locate(request.transactions).await?;
        // A stale leader would disown the deposits that its successor has reported.
        if !disowned.is_empty() && !self.primary.is_newest_term(self.term).await? {
            return Err(Error::unavailable("this replica no longer leads"));
        }
        let tip = self.state.tip.current(node).await;
        let mut answer = v1::ProveTransactionsResponse { tip, disowned, ..Default::default() };
        let began = Instant::now();
        let mut bytes = 0;
        // The newest come first, so that old blocks delay no new deposit.
        for ((height, hash), transactions) in blocks.into_iter().rev() {
            let txids = BTreeSet::from_iter(transactions.keys().copied());
            match self.proof(height, hash, txids).await {
                Ok(proof) => {
                    bytes += proof.len();
                    answer.block_proofs.push(proof);
                    for own in transactions.into_values() {
                        if bytes < ANSWER_BYTES || answer.transactions.is_empty() {
                            bytes += own.transaction.len();
                            answer.transactions.push(own);
                        }
                    }
                }
                Err(error) => tracing::debug!(%error, height, "cannot prove the transactions of a block"),
            }
            if bytes >= ANSWER_BYTES || began.elapsed() >= ANSWER_TIME {
                break;
            }
        }
        Ok(answer)
    }

    pub async fn headers(&self, request: v1::GetBlockHeadersRequest) -> Result<v1::GetBlockHeadersResponse, Error> {
        let hash: BlockHash =
            request.block_hash.parse().map_err(|_| Error::misuse("block_hash", "must be 64 hex digits"))?;
        let height = limits::height("block_height", request.block_height)?;
        let most = limits::within("header_count", request.header_count, 1..=HEADERS_AT_ONCE)?;
        let headers = self.bitcoind.headers(hash, height, most).await.map_err(|error| unavailable(height, &error))?;
        Ok(v1::GetBlockHeadersResponse { headers: headers.iter().map(consensus::serialize).collect() })
    }

    /// Returns a proof for at least these transactions of a block. Builds and stores it if necessary.
    async fn proof(&self, height: u32, block_hash: BlockHash, mut txids: BTreeSet<Txid>) -> Result<Vec<u8>, Error> {
        let stored = self.reader.block_proof(height).await?;
        if let Some(row) = stored.filter(|row| covers(row, block_hash, &txids)) {
            return Ok(row.proof);
        }
        let block = self.bitcoind.block(block_hash).await.map_err(|error| unavailable(height, &error))?;
        let _turn = self.state.building.lock().await;
        match self.reader.block_proof(height).await? {
            Some(row) if covers(&row, block_hash, &txids) => return Ok(row.proof),
            Some(row) if row.block_hash == block_hash => txids.extend(row.txids),
            _ => {}
        }
        let proof = block_in_place(|| BlockProof::encode(&block, |txid| txids.contains(txid)));
        let proof = proof.ok_or_else(|| Error::Internal(format!("block {height} has no coinbase")))?;
        let row = ProofRow { block_hash, txids: Vec::from_iter(txids), proof };
        self.primary.store_block_proof(self.term, height, &row).await?;
        Ok(row.proof)
    }
}

fn covers(row: &ProofRow, block_hash: BlockHash, txids: &BTreeSet<Txid>) -> bool {
    row.block_hash == block_hash && txids.iter().all(|txid| row.txids.contains(txid))
}

fn unavailable(height: u32, error: &io::Error) -> Error {
    Error::unavailable(format!("block {height} from bitcoind: {error}"))
}
