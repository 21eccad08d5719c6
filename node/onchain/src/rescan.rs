//! Searches old blocks for transactions that the wallet has missed.

use std::{future::pending, sync::Arc, time::Duration};

use bitcoin::Txid;
use holdfast_chain::explain;
use holdfast_proto::{
    error::Error,
    node::{count, v1},
};
use holdfast_requests::calls::limits;
use lightning_block_sync::{BlockData, BlockSource};
use tokio::{task::block_in_place, time::sleep};

use super::{Onchain, errors::wallet_error};

const BLOCKS_A_CALL: u32 = 144;
const RETRY: Duration = Duration::from_secs(30);

impl Onchain {
    /// Searches old blocks for coins of the wallet, a limited number in each call.
    pub async fn rescan(&self, request: v1::RescanWalletRequest) -> Result<v1::RescanWalletResponse, Error> {
        self.calls.must_run()?;
        let tip_height = self.wallet.best_block().height;
        let from_height = limits::height("from_height", request.from_height)?;
        if from_height > tip_height {
            let why = format!("must be at most {tip_height}, the newest block that the node has, is {from_height}");
            return Err(Error::misuse("from_height", why));
        }
        let blocks = match limits::height("block_count", request.block_count)? {
            0 => BLOCKS_A_CALL,
            blocks => blocks.min(BLOCKS_A_CALL),
        };
        let end = from_height.saturating_add(blocks).min(tip_height + 1);
        let mut txids = Vec::new();
        for height in from_height..end {
            block_in_place(|| self.wallet.look_ahead());
            txids.extend(self.scan(height).await?.iter().map(Txid::to_string));
        }
        self.calls.committed().await?;
        Ok(v1::RescanWalletResponse { next_height: count(end), tip_height: count(tip_height), txids })
    }

    /// Finds the taproot deposits that came while an earlier release led. Runs until dropped.
    pub async fn scan_overlooked(self: Arc<Self>) {
        while let Some(height) = block_in_place(|| self.wallet.overlooked_height()) {
            if let Err(error) = self.scan(height).await {
                tracing::warn!(%error, height, "cannot search an old block for taproot deposits");
                sleep(RETRY).await;
            }
        }
        pending::<()>().await;
    }

    async fn scan(&self, height: u32) -> Result<Vec<Txid>, Error> {
        let away = |why: String| Error::unavailable(format!("block {height} from bitcoind: {why}"));
        let hash = self.bitcoind.block_hash(height).await.map_err(|error| away(error.to_string()))?;
        let block = self.bitcoind.get_block(&hash).await.map_err(|error| away(explain(error).to_string()))?;
        let BlockData::FullBlock(block) = block else { return Err(away("it returned only the header".into())) };
        let _held = self.settled.recall_block(&block).await?;
        block_in_place(|| self.calls.queue().with_state(|_| self.wallet.scan(&block, height))).map_err(wallet_error)
    }
}
