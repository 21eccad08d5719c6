//! Finds the output that funds an announced channel.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use bitcoin::{Block, BlockHash, OutPoint, TxOut};
use holdfast_chain::Bitcoind;
use lightning_block_sync::{BlockData, BlockSource, gossip::UtxoSource};
use tokio::sync::OnceCell;

/// BOLT 7 announces a channel at this depth.
const CONFIRMATIONS: u32 = 6;
/// Peers send their graph in the order of the chain, so neighbouring channels often share a block.
const KEPT_BLOCKS: usize = 4;

pub struct FundingOutputs {
    bitcoind: Arc<Bitcoind>,
    recent: Mutex<VecDeque<(BlockHash, Arc<OnceCell<Block>>)>>,
}

impl FundingOutputs {
    pub fn new(bitcoind: Arc<Bitcoind>) -> Self {
        Self { bitcoind, recent: Mutex::default() }
    }

    /// Returns `None` unless bitcoind says that the output is deep enough and unspent.
    pub async fn find(self: Arc<Self>, channel: u64) -> Option<TxOut> {
        let (height, index, vout) = ((channel >> 40) as u32, (channel >> 16) as usize & 0xff_ffff, channel as u16);
        if self.bitcoind.height().await.ok()? + 1 < height + CONFIRMATIONS {
            return None;
        }
        let hash = self.bitcoind.block_hash(height).await.ok()?;
        let fetch = async || match self.bitcoind.get_block(&hash).await {
            Ok(BlockData::FullBlock(block)) => Ok(block),
            _ => Err(()),
        };
        let block = self.place_for(hash);
        let transaction = block.get_or_try_init(fetch).await.ok()?.txdata.get(index)?;
        let output = transaction.output.get(usize::from(vout))?;
        let outpoint = OutPoint::new(transaction.compute_txid(), vout.into());
        self.bitcoind.is_output_unspent(outpoint).await.ok()?.then(|| output.clone())
    }

    fn place_for(&self, hash: BlockHash) -> Arc<OnceCell<Block>> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let known = recent.iter().position(|(other, _)| *other == hash).and_then(|index| recent.remove(index));
        let block = known.map(|(_, block)| block).unwrap_or_default();
        recent.truncate(KEPT_BLOCKS - 1);
        recent.push_front((hash, block.clone()));
        block
    }
}
