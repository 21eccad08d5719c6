//! Removes closed channels from the graph. LDK would keep them for two weeks, and LND bans peers that pass them on.

use std::{sync::Arc, time::Duration};

use bitcoin::{WScriptHash, hashes::Hash};
use holdfast_chain::Bitcoind;
use holdfast_proto::front::v1;
use lightning_block_sync::{BlockData, BlockSource};
use tokio::{task::block_in_place, time::sleep};

use super::intake::Intake;

const LOOK: Duration = Duration::from_secs(10);
/// A channel stays for this many blocks, because a splice may continue it (BOLT 7).
const DELAY: u32 = 12;
/// How many blocks a new leader reads again. Its graph was saved up to an hour ago.
const CATCH_UP: u32 = 24;
/// The length of a funding script.
const TWO_OF_TWO: usize = 71;
/// How many scripts fit into one message to a front.
const SCRIPTS: usize = 2000;

/// Runs until dropped.
pub async fn remove(bitcoind: Arc<Bitcoind>, intake: Arc<Intake>) {
    let mut next = 0;
    loop {
        sleep(LOOK).await;
        let Ok(tip) = bitcoind.height().await else { continue };
        next = next.max(tip.saturating_sub(DELAY + CATCH_UP));
        while next + DELAY <= tip
            && let Ok(hash) = bitcoind.block_hash(next).await
            && let Ok(BlockData::FullBlock(block)) = bitcoind.get_block(&hash).await
        {
            // Only a miner could show such a script without both signatures, and would only hide a channel from us.
            let inputs = block.txdata.iter().flat_map(|transaction| &transaction.input);
            let scripts = inputs.filter_map(|input| input.witness.last()).filter(|script| script.len() == TWO_OF_TWO);
            let scripts: Vec<_> = scripts.map(|script| WScriptHash::hash(script)[..].to_vec()).collect();
            for scripts in scripts.chunks(SCRIPTS) {
                block_in_place(|| intake.close(v1::Spends { height: next, scripts: scripts.to_vec() }));
            }
            next += 1;
        }
    }
}
