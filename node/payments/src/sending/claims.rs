//! Finds the preimages with which payees have claimed lost [payments](super::lost) and
//! [forwards](crate::forwarding::lost) on chain.
//!
//! Nobody else sees them. The signers get blocks without witnesses, and an old channel monitor does not know the HTLC. The
//! database may even lack the channel. So the leader reads every HTLC claim in the blocks since the backup.
//!
//! It begins a day before the backup, and reads at most the last 2016 unpruned blocks. `database decide --failed` waits
//! for that, and refuses a payment that the payee has claimed or still can. It answers `UNAVAILABLE` while the replicas'
//! bitcoinds are six or more blocks behind the signers.
//!
//! The signers count an HTLC as paid once it is unclaimed 144 blocks after its expiry. An operator can declare that
//! payment failed only if the search has read all blocks since the backup.

use std::{collections::HashMap, sync::Arc};

use bitcoin::{BlockHash, Witness, block::Header};
use holdfast_chain::{Bitcoind, explain};
use holdfast_proto::error::Error;
use lightning::{
    chain::channelmonitor::ANTI_REORG_DELAY,
    types::payment::{PaymentHash, PaymentPreimage},
};
use lightning_block_sync::{BlockData, BlockSource};
use parking_lot::{Mutex, MutexGuard};

/// The search begins this long before the backup, because neither a block's timestamp nor our clock is exact.
const MARGIN_S: u64 = 24 * 3600;
/// Without a backup, the search would read the whole chain. No HTLC of ours lasts longer than these two weeks.
const MOST_BLOCKS: usize = 2016;

pub struct ChainClaims {
    bitcoind: Arc<Bitcoind>,
    /// The blocks that this leader has read. One search at a time holds the lock.
    searched: tokio::sync::Mutex<HashMap<BlockHash, Header>>,
    preimages: Mutex<HashMap<PaymentHash, PaymentPreimage>>,
}

/// Which of the blocks since the backup a search has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Searched {
    All,
    /// The older ones are pruned, or too many.
    Newest,
}

impl ChainClaims {
    pub fn new(bitcoind: Arc<Bitcoind>) -> Self {
        Self { bitcoind, searched: Default::default(), preimages: Mutex::default() }
    }

    /// Returns the preimage of this hash if a search has found it.
    pub(super) fn preimage(&self, hash: &[u8]) -> Option<PaymentPreimage> {
        self.preimages().get(&PaymentHash(hash.try_into().ok()?)).copied()
    }

    /// Reads the blocks since this Unix time that a bitcoind still has. It fetches no block twice.
    ///
    /// Fails if bitcoind lacks a block that is final for signers at `signers_height`. They no longer wait for an HTLC that
    /// was claimed in it.
    pub(super) async fn search(&self, since_s: u64, signers_height: Option<u32>) -> Result<Searched, Error> {
        let mut searched = self.searched.lock().await;
        let tip = self.bitcoind.height().await.map_err(unavailable)?;
        if let Some(height) = signers_height.filter(|height| tip + ANTI_REORG_DELAY <= *height) {
            return Err(unavailable(format!("it is at block {tip}, and the signers at {height}: let it catch up")));
        }
        let mut hash = self.bitcoind.block_hash(tip).await.map_err(unavailable)?;
        for height in (self.bitcoind.oldest_block().max(1)..=tip).rev().take(MOST_BLOCKS) {
            let header = match searched.get(&hash) {
                Some(header) => *header,
                None => self.read(hash).await?,
            };
            searched.insert(hash, header);
            if u64::from(header.time) + MARGIN_S < since_s || height == 1 {
                return Ok(Searched::All);
            }
            hash = header.prev_blockhash;
        }
        Ok(Searched::Newest)
    }

    async fn read(&self, hash: BlockHash) -> Result<Header, Error> {
        let block = self.bitcoind.get_block(&hash).await.map_err(|error| unavailable(explain(error)))?;
        let BlockData::FullBlock(block) = block else { return Err(unavailable("it has returned only a header")) };
        let preimages = block.txdata.iter().flat_map(|tx| &tx.input).filter_map(|input| preimage_in(&input.witness));
        self.preimages().extend(preimages.map(|preimage| (PaymentHash::from(preimage), preimage)));
        Ok(block.header)
    }

    fn preimages(&self) -> MutexGuard<'_, HashMap<PaymentHash, PaymentPreimage>> {
        self.preimages.lock()
    }
}

/// On either side's commitment, a claim has the preimage just before the HTLC's script (BOLT 3).
fn preimage_in(witness: &Witness) -> Option<PaymentPreimage> {
    witness.second_to_last()?.try_into().ok().map(PaymentPreimage)
}

fn unavailable(why: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("bitcoind's blocks, in which a payee may have claimed a lost payment: {why}"))
}
