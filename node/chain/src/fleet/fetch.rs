//! Gets headers and blocks from any bitcoind that has them. Their hashes prove them.

use std::{
    collections::HashSet,
    io, iter,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{
    Block, BlockHash, Network, Transaction,
    block::Header,
    consensus::{self, encode::deserialize_hex},
    hashes::Hash,
    hex::FromHex,
    merkle_tree,
};
use holdfast_bitcoind::{Failure, Method, Rpc};
use lightning::chain::BestBlock;
use lightning_block_sync::BlockHeaderData;
use serde_json::json;
use tokio::time::sleep;

use super::Fleet;
use crate::{
    tree::{PERIOD, period_start},
    view::{Id, View},
};

/// How many headers to ask for at once.
pub const HEADERS: u32 = 500;
/// The tree begins at least this far below the node's newest block. No monitor lags further behind.
const DEPTH: u32 = 400;
/// How many blocks stay in memory.
const RECENT: usize = 2;
/// Stale forks are short. A header that is further from the tree is probably below it.
const FORK: usize = 16;
/// Earlier blocks of the main network may have a witness commitment without witnesses.
const SEGWIT_HEIGHT: u32 = 481_824;
const RETRY: Duration = Duration::from_millis(250);

impl Fleet {
    /// Plants the tree, and keeps the node's newest block in it.
    pub(super) async fn keep_anchored(&self) {
        loop {
            let floor = self.until(|view| needs_anchor(view).then_some(view.floor.flatten())).await;
            let is_planted = self.view().tree().is_some();
            let anchored = match floor {
                Some(floor) if is_planted => self.header(floor.block_hash).await.map(drop),
                Some(floor) => self.plant(floor).await,
                None => async { self.plant(self.common_block().await?).await }.await,
            };
            if let Err(error) = anchored {
                tracing::debug!(%error, "cannot read the headers below the node's newest block");
            }
            self.update(|_| ());
            self.poked.send_replace(());
            sleep(RETRY).await;
        }
    }

    async fn plant(&self, root: BestBlock) -> io::Result<()> {
        let headers = self.descend(root, period_start(root.height.saturating_sub(DEPTH))).await?;
        if let Some((header, older)) = headers.split_first() {
            self.view().plant(*header, root.height, older);
            self.moved.send_replace(());
        }
        Ok(())
    }

    /// A new node has no block that it trusts, so it starts from the one that most of its bitcoinds have.
    async fn common_block(&self) -> io::Result<BestBlock> {
        let (ids, heights): (Vec<_>, Vec<_>) = downloaded(&self.view()).into_iter().unzip();
        let height = heights.into_iter().min().ok_or_else(|| io::Error::other("no bitcoind is synced"))?;
        let hashes = self.each(self.members(&ids), move |rpc| hash_at(rpc, height)).await?;
        let votes = |hash: &&BlockHash| hashes.iter().filter(|other| other == hash).count();
        // Reversed, so that the first bitcoind wins a tie.
        let hash = hashes.iter().rev().max_by_key(votes).ok_or_else(|| io::Error::other("no bitcoind answered"))?;
        Ok(BestBlock::new(*hash, height))
    }

    /// The header with its height and work. It may be on a stale fork, or older than the tree.
    pub async fn header(&self, hash: BlockHash) -> io::Result<BlockHeaderData> {
        // The block and its ancestors, and how many of them we had when the tree last grew downwards.
        let (mut trail, mut steps) = (Vec::<Header>::new(), 0);
        loop {
            let bottom = {
                let mut view = self.view();
                let tree = view.tree_mut().ok_or_else(|| io::Error::other("no header has been read yet"))?;
                // Those that do not connect yet stay out.
                trail.iter().rev().for_each(|header| _ = tree.insert(*header));
                if let Some(found) = tree.get(&hash) {
                    return Ok(*found);
                }
                tree.bottom().height
            };
            let next = trail.last().map_or(hash, |header| header.prev_blockhash);
            let is_at_genesis = next == BlockHash::all_zeros();
            if bottom > 0 && (is_at_genesis || trail.len() >= steps + FORK) {
                self.extend_down(bottom - 1).await?;
                steps = trail.len();
                continue;
            }
            if is_at_genesis || self.view().header(&next).is_some() || trail.len() > PERIOD as usize * FORK {
                return Err(io::Error::other(format!("block {hash} does not connect to our chain")));
            }
            let stored = self.view().stored.get(&next).copied();
            trail.push(match stored {
                Some(header) => header,
                None => {
                    self.first(self.sources(None).await?, move |rpc| async move { header(&rpc, next).await }).await?
                }
            });
        }
    }

    /// The headers from `top` down to the height `last`. If some are in memory, it returns only those.
    pub async fn headers(&self, top: BestBlock, last: u32) -> io::Result<Vec<Header>> {
        let known: Vec<Header> = {
            let view = self.view();
            let chain = iter::successors(view.header(&top.block_hash), |it| view.header(&it.header.prev_blockhash));
            chain.take_while(|it| it.height >= last).take(HEADERS as usize).map(|it| it.header).collect()
        };
        if known.is_empty() { self.descend(top, last).await } else { Ok(known) }
    }

    /// The block of the best chain at this height.
    pub async fn block_hash(&self, height: u32) -> io::Result<BlockHash> {
        let tip = self.soon(|view| view.tip().map(|tip| tip.height)).await?;
        if height > tip {
            return Err(io::Error::other(format!("the chain ends at block {tip}")));
        }
        if self.view().hash_at(height).is_none() {
            let hashes = self.each(self.synced().await?, move |rpc| hash_at(rpc, height)).await?;
            if let Some(hash) = hashes.first().filter(|hash| hashes.iter().all(|other| other == *hash)) {
                return Ok(*hash);
            }
            // One of them lies, and the headers in between prove which.
            self.extend_down(height).await?;
        }
        self.view().hash_at(height).ok_or_else(|| io::Error::other(format!("block {height} is unknown")))
    }

    pub async fn block(&self, hash: BlockHash) -> io::Result<Arc<Block>> {
        let recent = || self.recent.lock();
        if let Some((_, block)) = recent().iter().find(|(other, _)| *other == hash) {
            return Ok(block.clone());
        }
        let (network, height) = {
            let view = self.view();
            (view.network, view.header(&hash).map(|known| known.height))
        };
        let fetch = move |rpc: Rpc| async move {
            let hex: String = match rpc.call(Method::GetBlock, &[json!(hash), json!(0)]).await {
                Err(Failure::Refused { code, message }) if message.contains("pruned") => {
                    return Err(Failure::Refused { code, message: "has pruned it: add a bitcoind that has it".into() });
                }
                answer => answer?,
            };
            let verified = move || {
                // In two steps, which is several times faster than `deserialize_hex`.
                let block = consensus::deserialize(&Vec::from_hex(&hex).ok()?).ok();
                block.filter(|block| is_whole(block, hash, network, height))
            };
            rpc.compute(move || verified().ok_or_else(|| Failure::Lie(format!("sent a falsified block {hash}")))).await
        };
        let block = Arc::new(self.first(self.sources(height).await?, fetch).await?);
        let mut recent = recent();
        recent.truncate(RECENT - 1);
        recent.push_front((hash, block.clone()));
        Ok(block)
    }

    async fn extend_down(&self, height: u32) -> io::Result<()> {
        let bottom = self.view().tree().map(|tree| tree.bottom()).filter(|bottom| bottom.height > height);
        if let Some(bottom) = bottom {
            let parent = BestBlock::new(bottom.header.prev_blockhash, bottom.height - 1);
            let older = self.descend(parent, period_start(height)).await?;
            self.view().extend_down(&older);
        }
        Ok(())
    }

    /// The headers from `top` down to the height `last`.
    async fn descend(&self, top: BestBlock, last: u32) -> io::Result<Vec<Header>> {
        let mut headers: Vec<Header> = Vec::new();
        while let Some(height) = top.height.checked_sub(headers.len() as u32).filter(|height| *height >= last) {
            let hash = headers.last().map_or(top.block_hash, |header| header.prev_blockhash);
            let stored = self.view().stored.get(&hash).copied();
            if let Some(header) = stored {
                headers.push(header);
                continue;
            }
            let fetch = move |rpc: Rpc| async move {
                if hash_at(rpc.clone(), height).await.ok() != Some(hash) {
                    // The block is not in this bitcoind's best chain.
                    return Ok(vec![header(&rpc, hash).await?]);
                }
                let mut older = headers_at(&rpc, height.saturating_sub(HEADERS - 1).max(last)..=height).await?;
                older.reverse();
                let expected = [hash].into_iter().chain(older.iter().map(|header| header.prev_blockhash));
                match older.iter().zip(expected).all(|(header, hash)| header.block_hash() == hash) {
                    true => Ok(older),
                    false => Err(Failure::Away("its chain changed while we read it".into())),
                }
            };
            headers.extend(self.first(self.sources(None).await?, fetch).await?);
        }
        Ok(headers)
    }
}

/// Whether the tree lacks the node's newest block, and a bitcoind has come far enough to help.
fn needs_anchor(view: &View) -> bool {
    match (view.floor, view.unknown_floor()) {
        (_, Some(floor)) => {
            let mut infos = view.reports.values().filter_map(|report| view.on_our_network(report));
            infos.any(|info| info.blocks >= floor.height)
        }
        (Some(None), _) if view.tree().is_none() => {
            let all_asked = view.reports.values().all(|report| report.look.is_some() || report.is_slow(Instant::now()));
            all_asked && !downloaded(view).is_empty()
        }
        _ => false,
    }
}

/// The bitcoinds that have finished their first download, with their heights.
fn downloaded(view: &View) -> Vec<(Id, u32)> {
    let synced = view.synced(Instant::now()).into_iter().filter_map(|id| Some((id, view.reports.get(&id)?.info()?)));
    // A bitcoind in regtest reports a download whenever nobody has mined for a day.
    let done = synced.filter(|(_, info)| !info.initial_download || view.network == Network::Regtest);
    done.map(|(id, info)| (id, info.blocks)).collect()
}

async fn hash_at(rpc: Rpc, height: u32) -> Result<BlockHash, Failure> {
    rpc.call(Method::GetBlockHash, &[json!(height)]).await
}

pub async fn header(rpc: &Rpc, hash: BlockHash) -> Result<Header, Failure> {
    parse_header(&rpc.call::<String>(Method::GetBlockHeader, &[json!(hash), json!(false)]).await?, hash)
}

/// The headers of the bitcoind's best chain, oldest first.
pub async fn headers_at(rpc: &Rpc, heights: RangeInclusive<u32>) -> Result<Vec<Header>, Failure> {
    let hashes = rpc.batch(Method::GetBlockHash, heights.map(|height| json!([height])).collect()).await?;
    let hashes: Vec<BlockHash> = hashes.into_iter().collect::<Result<_, _>>()?;
    let headers =
        rpc.batch::<String>(Method::GetBlockHeader, hashes.iter().map(|hash| json!([hash, false])).collect()).await?;
    headers.into_iter().zip(hashes).map(|(hex, hash)| parse_header(&hex?, hash)).collect()
}

fn parse_header(hex: &str, hash: BlockHash) -> Result<Header, Failure> {
    let header = deserialize_hex::<Header>(hex).ok().filter(|header| header.validate_pow(header.target()) == Ok(hash));
    header.ok_or_else(|| Failure::Lie(format!("its block {hash} lacks the work that consensus demands")))
}

/// Whether the block has exactly the transactions and witnesses that its hash commits to.
fn is_whole(block: &Block, hash: BlockHash, network: Network, height: Option<u32>) -> bool {
    const COMMITMENT: [u8; 6] = [0x6a, 0x24, 0xaa, 0x21, 0xa9, 0xed];
    let Some(coinbase) = block.txdata.first().filter(|first| first.is_coinbase()) else { return false };
    let txids: Vec<_> = block.txdata.iter().map(Transaction::compute_txid).collect();
    let root = merkle_tree::calculate_root(txids.iter().map(|txid| txid.to_raw_hash()));
    // Without its witnesses a block has the same hash, but shows no preimages.
    let scripts = || coinbase.output.iter().map(|output| output.script_pubkey.as_bytes());
    let has_segwit = network != Network::Bitcoin || height.is_some_and(|height| height >= SEGWIT_HEIGHT);
    let needs_witnesses = has_segwit && scripts().any(|script| script.len() >= 38 && script.starts_with(&COMMITMENT));
    let has_witnesses = block.txdata.iter().flat_map(|tx| &tx.input).any(|input| !input.witness.is_empty());
    block.block_hash() == hash
        && root == Some(block.header.merkle_root.to_raw_hash())
        // Repeating the last transactions does not change the root.
        && txids.iter().collect::<HashSet<_>>().len() == txids.len()
        // The library does not know the height, so it cannot judge a block without witnesses.
        && if has_witnesses { block.check_witness_commitment() } else { !needs_witnesses }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, TxOut, Witness, constants::genesis_block};

    use super::*;

    #[test]
    fn a_witness_commitment_needs_its_witnesses_only_since_segwit() {
        let mut block = genesis_block(Network::Bitcoin);
        let before_and_since = |block: &Block| {
            [SEGWIT_HEIGHT - 1, SEGWIT_HEIGHT].map(|at| is_whole(block, block.block_hash(), Network::Bitcoin, Some(at)))
        };
        assert_eq!(before_and_since(&block), [true, true]);

        let commitment = Block::compute_witness_commitment(&block.witness_root().unwrap(), &[0; 32]);
        let script = [&[0x6a, 0x24, 0xaa, 0x21, 0xa9, 0xed][..], &commitment[..]].concat();
        block.txdata[0].output.push(TxOut { value: Amount::ZERO, script_pubkey: script.into() });
        block.header.merkle_root = block.compute_merkle_root().unwrap();
        assert_eq!(before_and_since(&block), [true, false]);

        for (byte, is_committed) in [(0_u8, true), (1, false)] {
            block.txdata[0].input[0].witness = Witness::from_slice(&[[byte; 32]]);
            assert_eq!(before_and_since(&block), [is_committed; 2]);
        }
    }
}
