//! Keeps recent blocks in a standby's memory. LDK writes a monitor in full only about every fifty blocks, and a new leader has
//! to replay the blocks since then. Fetching them from bitcoind would take most of a takeover.

use std::collections::HashMap;

use bitcoin::{Block, BlockHash};
use lightning_block_sync::{
    AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource, BlockSourceError, BlockSourceResult,
};

use crate::{headers::HeaderCache, summary::BlockSummary};

/// LDK writes each monitor in full at least this often.
const BLOCKS: usize = 60;
/// How many of them are kept whole. The wallet and the channel manager are stored at every block.
const WHOLE: usize = 6;

/// The newest blocks of the best chain.
#[derive(Default)]
pub struct BlockCache {
    blocks: HashMap<BlockHash, (BlockSummary, Option<Block>)>,
}

impl BlockCache {
    /// Fetches the newest missing block below `tip`, and drops old ones. Returns whether none is missing any more. It fetches
    /// only one, because a takeover waits for the call.
    pub async fn follow<S: BlockSource>(
        &mut self,
        source: &S,
        headers: &HeaderCache,
        tip: BlockHash,
    ) -> BlockSourceResult<bool> {
        let wanted: Vec<BlockHash> = headers.ancestors(tip).take(BLOCKS).collect();
        self.blocks.retain(|hash, _| wanted.contains(hash));
        if let Some(hash) = wanted.iter().find(|hash| !self.blocks.contains_key(*hash)) {
            let BlockData::FullBlock(block) = source.get_block(hash).await? else {
                return Err(BlockSourceError::transient("a block came without its transactions"));
            };
            self.blocks.insert(*hash, (BlockSummary::of(&block), Some(block)));
        }
        for hash in wanted.iter().skip(WHOLE) {
            self.blocks.entry(*hash).and_modify(|(_, whole)| *whole = None);
        }
        Ok(self.blocks.len() == wanted.len())
    }

    pub fn summary(&self, block: &BlockHash) -> Option<&BlockSummary> {
        self.blocks.get(block).map(|(summary, _)| summary)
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
            Some((_, Some(block))) => Box::pin(async move { Ok(BlockData::FullBlock(block.clone())) }),
            _ => self.source.get_block(hash),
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
        while !blocks.follow(chain, headers, chain.tip()).await.unwrap() {}
    }

    #[tokio::test]
    async fn each_call_fetches_one_block_until_all_are_there() {
        let chain = Chain::new(100);
        let (mut headers, mut blocks) = (HeaderCache::default(), BlockCache::default());
        headers.follow(&chain, Network::Regtest).await.unwrap();
        assert!(!blocks.follow(&chain, &headers, chain.tip()).await.unwrap());
        assert_eq!(blocks.blocks.len(), 1);
        warm(&chain, &mut headers, &mut blocks).await;
        assert_eq!(blocks.blocks.len(), BLOCKS);
        assert_eq!(*chain.blocks_asked.lock().unwrap(), BLOCKS);
        assert_eq!(blocks.blocks.values().filter(|(_, whole)| whole.is_some()).count(), WHOLE);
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
