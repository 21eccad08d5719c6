//! Finds the graph's closed channels in each block. LDK would keep them for two weeks, and LND bans peers that pass them
//! on.

use std::{sync::Arc, time::Duration};

use bitcoin::{Block, WScriptHash, hashes::Hash};
use holdfast_chain::Bitcoind;
use holdfast_ops::tick;
use holdfast_proto::front::v1;
use lightning_block_sync::{BlockData, BlockSource};
use tokio::{task::block_in_place, time::sleep};

use super::intake::{Intake, SPLICE_DELAY};

/// The blocks that come within this time get one look.
const LOOK: Duration = Duration::from_secs(10);
/// A new leader reconnects to its peers before it reads old blocks.
const PEERS_FIRST: Duration = Duration::from_secs(3);
/// How many blocks we read again after a reorganisation.
const REREAD: u32 = 12;
/// How many blocks a new leader reads again at least. Its graph was saved up to an hour ago.
const CATCH_UP: u32 = 24 + SPLICE_DELAY;
/// The same at most: two weeks. LDK forgets a channel that was closed earlier, because its policies are that old.
const LONGEST_CATCH_UP: u32 = 2016;
/// The length of a funding script.
const TWO_OF_TWO: usize = 71;
/// How many scripts fit into one message to a front.
const SCRIPTS: usize = 2000;

/// Runs until dropped.
pub async fn remove(bitcoind: Arc<Bitcoind>, intake: Arc<Intake>) {
    let (mut next, mut last) = (None, None);
    sleep(PEERS_FIRST).await;
    loop {
        if let Ok(tip) = bitcoind.height().await {
            let next = next.get_or_insert_with(|| first_block(intake.newest_stored_block(), tip));
            *next = bitcoind.oldest_block().max(*next);
            while *next <= tip
                && let Ok(hash) = bitcoind.block_hash(*next).await
                && let Ok(BlockData::FullBlock(block)) = bitcoind.get_block(&hash).await
            {
                if last.take().is_some_and(|last| last != (*next - 1, block.header.prev_blockhash)) {
                    // A reorganisation has replaced blocks that we have read.
                    *next = next.saturating_sub(REREAD).max(bitcoind.oldest_block());
                    continue;
                }
                block_in_place(|| {
                    for scripts in funding_scripts(&block).chunks(SCRIPTS) {
                        intake.close(v1::Spends { height: *next, scripts: scripts.to_vec() });
                    }
                    intake.forget_closed(*next);
                });
                last = Some((*next, hash));
                *next += 1;
            }
        }
        if let Some(next) = next {
            bitcoind.reaches(next).await;
        }
        tick::next(LOOK).await;
    }
}

/// Where a new leader begins. The stored graph was up to date when it got its `newest` channel.
fn first_block(newest: Option<u32>, tip: u32) -> u32 {
    let stored = newest.map_or(tip, |newest| newest.saturating_sub(SPLICE_DELAY));
    stored.clamp(tip.saturating_sub(LONGEST_CATCH_UP), tip.saturating_sub(CATCH_UP))
}

/// Only a miner could show such a script without both signatures, and would only hide a channel from us.
fn funding_scripts(block: &Block) -> Vec<Vec<u8>> {
    let inputs = block.txdata.iter().flat_map(|transaction| &transaction.input);
    let scripts = inputs.filter_map(|input| input.witness.last()).filter(|script| script.len() == TWO_OF_TWO);
    scripts.map(|script| WScriptHash::hash(script)[..].to_vec()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_reads_the_blocks_that_its_graph_has_missed() {
        let tip = 900_000;
        let blocks = |newest| tip - first_block(newest, tip);
        assert_eq!([None, Some(tip - 6), Some(tip - 500), Some(1)].map(blocks), [96, 96, 572, 2016]);
        assert_eq!(first_block(Some(5), 20), 0);
    }
}
