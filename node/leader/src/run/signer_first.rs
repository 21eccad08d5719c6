//! Sends the signer every block, if possible before LDK sees it. The signer needs blocks to know which channels exist,
//! and which payments have ended.

use std::{sync::Arc, time::Duration};

use bitcoin::{Block, BlockHash, consensus::serialize};
use holdfast_chain::{Bitcoind, explain};
use holdfast_ops::outage::Outage;
use holdfast_proto::{error::Error, rule::Rule};
use holdfast_signer_client::{RemoteKeys, v1};
use lightning_block_sync::{AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource, BlockSourceError};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, timeout_at},
};

/// How long LDK waits for the signer before it continues without it.
const PATIENCE: Duration = Duration::from_secs(2);
/// When to try again after the signer has refused a block. Waiting does not help, but an operator may.
const AFTER_REFUSAL: Duration = Duration::from_secs(60);
/// How much to send at once. The signer accepts 8 MiB, and the last block may exceed this.
const BYTES: usize = 6 << 20;
/// How many headers to send after the blocks. More than the signer needs to compare two chains.
const HEADERS: usize = 1000;

/// bitcoind, as LDK sees it: new blocks come a little later.
pub struct SignerFirst {
    bitcoind: Arc<Bitcoind>,
    keys: Arc<RemoteKeys>,
    state: Mutex<State>,
    outage: Outage,
}

#[derive(Default)]
struct State {
    /// The newest block that the signer has seen.
    shown: Option<BlockHash>,
    /// The task that sends the signer more blocks.
    showing: JoinSet<Result<BlockHash, Error>>,
    refused: Option<Instant>,
}

impl SignerFirst {
    pub fn new(bitcoind: Arc<Bitcoind>, keys: Arc<RemoteKeys>) -> Self {
        // We have not asked the signer for its tip yet.
        keys.set_blocks_pending(true);
        Self { bitcoind, keys, state: Mutex::default(), outage: Outage::default() }
    }

    /// Whether the signer has seen `tip`, or refuses blocks until an operator acts.
    pub(super) async fn is_done_with(&self, tip: BlockHash) -> bool {
        let state = self.state.lock().await;
        state.shown == Some(tip) || state.refused.is_some()
    }

    pub(super) async fn has_shown(&self, tip: BlockHash) -> bool {
        self.state.lock().await.shown == Some(tip)
    }

    /// Waits until the signer has seen `tip`, but not for long.
    async fn show(&self, tip: BlockHash) {
        let mut state = self.state.lock().await;
        let State { shown, showing, refused } = &mut *state;
        let deadline = Instant::now() + PATIENCE;
        while *shown != Some(tip) && refused.is_none_or(|at| at.elapsed() > AFTER_REFUSAL) {
            self.keys.set_blocks_pending(true);
            if showing.is_empty() {
                let (bitcoind, keys) = (self.bitcoind.clone(), self.keys.clone());
                showing.spawn(async move {
                    catch_up(&*bitcoind, tip, |height, blocks| keys.connect_blocks(height, blocks)).await?;
                    Ok(tip)
                });
            }
            match timeout_at(deadline, showing.join_next()).await {
                Ok(Some(Ok(Ok(tip)))) => {
                    (*shown, *refused) = (Some(tip), None);
                    if let Some(lasted) = self.outage.over() {
                        tracing::info!(
                            lasted_ms = lasted.as_millis() as u64,
                            "the signer is receiving new blocks again"
                        );
                    }
                }
                Ok(Some(Ok(Err(error)))) => {
                    if self.outage.failed() {
                        tracing::warn!(%error, "cannot send new blocks to the signer");
                    }
                    match error {
                        Error::Refused { .. } => *refused = Some(Instant::now()),
                        _ => return,
                    }
                }
                // It continues in the background.
                _ => return,
            }
        }
        self.keys.set_blocks_pending(false);
    }
}

impl BlockSource for SignerFirst {
    fn get_header<'a>(
        &'a self,
        hash: &'a BlockHash,
        height: Option<u32>,
    ) -> AsyncBlockSourceResult<'a, BlockHeaderData> {
        self.bitcoind.get_header(hash, height)
    }

    fn get_block<'a>(&'a self, hash: &'a BlockHash) -> AsyncBlockSourceResult<'a, BlockData> {
        Box::pin(async move {
            self.bitcoind.needed_block(*hash).await.map(BlockData::FullBlock).map_err(BlockSourceError::transient)
        })
    }

    fn get_best_block(&self) -> AsyncBlockSourceResult<'_, (BlockHash, Option<u32>)> {
        Box::pin(async move {
            let best = self.bitcoind.get_best_block().await?;
            self.show(best.0).await;
            Ok(best)
        })
    }
}

/// Sends the signer the blocks that it lacks, up to `tip`. A signer that has never seen a block gets only the last one.
/// `show` is [`RemoteKeys::connect_blocks`].
pub async fn catch_up<S: BlockSource>(
    source: &S,
    tip: BlockHash,
    show: impl Fn(u32, &[Block]) -> Result<v1::ConnectBlocksResponse, Error>,
) -> Result<(), Error> {
    let away = |error: BlockSourceError| Error::unavailable(format!("bitcoind: {}", explain(error)));
    let v1::ConnectBlocksResponse { height, block_hash, earlier_hashes } = show(0, &[])?;
    let is_first = block_hash.is_empty();
    let known = [vec![block_hash], earlier_hashes].concat();

    let (mut missing, mut next) = (vec![], tip);
    while !known.contains(&serialize(&next)) && (missing.is_empty() || !is_first) {
        let header = source.get_header(&next, None).await.map_err(away)?;
        if !is_first && missing.is_empty() && header.height <= height {
            // A fork that is not longer than the signer's chain. The signer keeps the one that it saw first, as miners
            // do.
            return Ok(());
        }
        if !is_first && header.height as usize + known.len() <= height as usize + 1 {
            let why = format!("bitcoind and the signer have had no block in common since block {}", header.height);
            return Err(Error::refused(Rule::Chain, why));
        }
        next = header.header.prev_blockhash;
        missing.push(header);
    }
    missing.reverse();

    let mut missing = missing.as_slice();
    while let Some(first) = missing.first() {
        let (mut blocks, mut bytes) = (vec![], 0);
        while bytes < BYTES
            && let Some((next, later)) = missing.split_first()
        {
            let BlockData::FullBlock(block) = source.get_block(&next.header.block_hash()).await.map_err(away)? else {
                return Err(Error::Internal("bitcoind returned a block without its transactions".into()));
            };
            bytes += block.total_size();
            blocks.push(block);
            missing = later;
        }
        // After a reorganisation, the signer needs proof that the new chain has more work.
        let headers = missing.iter().take(HEADERS);
        blocks.extend(headers.map(|next| Block { header: next.header, txdata: vec![] }));
        show(first.height, &blocks)?;
    }
    Ok(())
}
