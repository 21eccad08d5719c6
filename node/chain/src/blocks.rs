//! Keeps recent blocks in a standby's memory. LDK writes a monitor in full only about every fifty blocks, and a new leader has
//! to replay the blocks since then. Fetching them from bitcoind would take most of a takeover.

use std::collections::HashMap;

use bitcoin::{Block, BlockHash};
use lightning_block_sync::{AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource, BlockSourceResult};

use crate::headers::HeaderCache;

/// LDK writes each monitor in full at least this often.
const BLOCKS: usize = 60;
/// Room for about half of [`BLOCKS`] if they are full mainnet blocks. The cache keeps the newest.
const BYTES: usize = 64 << 20;
/// How many blocks one call of [`BlockCache::follow`] fetches at most, so that it stays short.
const FETCHED_AT_ONCE: usize = 8;

/// The newest blocks of the best chain.
#[derive(Default)]
pub struct BlockCache {
    blocks: HashMap<BlockHash, (Block, usize)>,
}

impl BlockCache {
    /// Fetches missing blocks from `tip` downwards, and drops old ones.
    pub async fn follow<S: BlockSource>(
        &mut self,
        source: &S,
        headers: &HeaderCache,
        tip: BlockHash,
    ) -> BlockSourceResult<()> {
        let (mut bytes, mut fetched) = (0, 0);
        let mut kept = HashMap::new();
        for hash in headers.ancestors(tip).take(BLOCKS) {
            let (block, size) = match self.blocks.remove(&hash) {
                Some(known) => known,
                None if fetched == FETCHED_AT_ONCE => break,
                None => match source.get_block(&hash).await? {
                    BlockData::FullBlock(block) => {
                        fetched += 1;
                        let size = block.total_size();
                        (block, size)
                    }
                    BlockData::HeaderOnly(_) => break,
                },
            };
            bytes += size;
            kept.insert(hash, (block, size));
            if bytes > BYTES {
                break;
            }
        }
        self.blocks = kept;
        Ok(())
    }
}

/// A block source that asks `source` only for blocks that are not in the cache.
pub struct CachedBlocks<'a, S> {
    pub source: &'a S,
    pub cache: &'a BlockCache,
}

impl<S: BlockSource> BlockSource for CachedBlocks<'_, S> {
    fn get_header<'a>(
        &'a self,
        hash: &'a BlockHash,
        height: Option<u32>,
    ) -> AsyncBlockSourceResult<'a, BlockHeaderData> {
        self.source.get_header(hash, height)
    }

    fn get_block<'a>(&'a self, hash: &'a BlockHash) -> AsyncBlockSourceResult<'a, BlockData> {
        match self.cache.blocks.get(hash) {
            Some((block, _)) => Box::pin(async move { Ok(BlockData::FullBlock(block.clone())) }),
            None => self.source.get_block(hash),
        }
    }

    fn get_best_block(&self) -> AsyncBlockSourceResult<'_, (BlockHash, Option<u32>)> {
        self.source.get_best_block()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::Network;

    use super::*;
    use crate::headers::tests::Chain;

    async fn warm(chain: &Chain, headers: &mut HeaderCache, blocks: &mut BlockCache) {
        headers.follow(chain, Network::Regtest).await.unwrap();
        blocks.follow(chain, headers, chain.tip()).await.unwrap();
    }

    #[tokio::test]
    async fn each_call_fetches_few_blocks_until_all_are_there() {
        let chain = Chain::new(100);
        let (mut headers, mut blocks) = (HeaderCache::default(), BlockCache::default());
        warm(&chain, &mut headers, &mut blocks).await;
        assert_eq!(blocks.blocks.len(), FETCHED_AT_ONCE);
        for _ in 0..BLOCKS {
            warm(&chain, &mut headers, &mut blocks).await;
        }
        assert_eq!(blocks.blocks.len(), BLOCKS);
        assert_eq!(*chain.blocks_asked.lock().unwrap(), BLOCKS);
    }

    #[tokio::test]
    async fn only_missing_blocks_are_fetched() {
        let mut chain = Chain::new(5);
        let (mut headers, mut blocks) = (HeaderCache::default(), BlockCache::default());
        warm(&chain, &mut headers, &mut blocks).await;
        chain.grow(1, 0);
        let asked = *chain.blocks_asked.lock().unwrap();
        let cached = CachedBlocks { source: &chain, cache: &blocks };
        for block in &chain.blocks {
            let BlockData::FullBlock(got) = cached.get_block(&block.block_hash()).await.unwrap() else { panic!() };
            assert_eq!(got.block_hash(), block.block_hash());
        }
        assert_eq!(*chain.blocks_asked.lock().unwrap() - asked, 1);
    }

    #[tokio::test]
    async fn blocks_of_a_stale_fork_are_dropped() {
        let mut chain = Chain::new(5);
        let (mut headers, mut blocks) = (HeaderCache::default(), BlockCache::default());
        warm(&chain, &mut headers, &mut blocks).await;
        let stale = chain.tip();
        chain.blocks.truncate(5);
        chain.grow(3, 1);
        warm(&chain, &mut headers, &mut blocks).await;
        assert!(!blocks.blocks.contains_key(&stale));
        assert_eq!(blocks.blocks.len(), chain.blocks.len());
    }
}
