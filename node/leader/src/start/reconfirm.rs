//! Loads channels that still wait for confirmations as unconfirmed, and then shows LDK their funding again.
//!
//! A running LDK 0.2 reserves a channel's short id when the channel is ready. After a restart, it reserves it at once.
//! If a reorganisation then gives that id to another channel, LDK panics, and so may every later leader.

use bitcoin::{Transaction, block::Header};
use holdfast_encoding::{Confirmation, EncodedChannel};
use lightning::{chain::Confirm, util::scid_utils::tx_index_from_scid};
use lightning_block_sync::{BlockData, BlockSource};

/// Confirmations that were taken out of an encoded manager.
#[must_use = "without them, the channels never become ready"]
#[derive(Default)]
pub struct ConfirmedFundings(Vec<Funding>);

impl ConfirmedFundings {
    /// Takes them from the channels for which we have not sent `channel_ready`.
    pub async fn take(manager: &mut Vec<u8>, channels: Vec<EncodedChannel>, blocks: &impl BlockSource) -> Self {
        let mut fundings = Vec::new();
        // Go backwards, because each change shifts the bytes after it.
        for channel in channels.iter().rev() {
            let Some(stored) = &channel.early_confirmation else { continue };
            if stored.height > 0 {
                let Some(funding) = Funding::of(stored, blocks).await else {
                    tracing::warn!(channel = %channel.id, "bitcoind did not return the block with this channel's funding");
                    continue;
                };
                fundings.push(funding);
            }
            stored.remove(manager);
        }
        Self(fundings)
    }

    /// Call this before the manager sees any other block.
    pub fn restore(self, manager: &impl Confirm) {
        for Funding { header, height, index, transaction } in self.0 {
            manager.transactions_confirmed(&header, &[(index, &transaction)], height);
        }
    }
}

/// A funding transaction, and its place in the chain.
struct Funding {
    header: Header,
    height: u32,
    index: usize,
    transaction: Transaction,
}

impl Funding {
    async fn of(stored: &Confirmation, blocks: &impl BlockSource) -> Option<Self> {
        let BlockData::FullBlock(block) = blocks.get_block(&stored.block).await.ok()? else { return None };
        let index = tx_index_from_scid(stored.short_id) as usize;
        Some(Self { header: block.header, height: stored.height, index, transaction: block.txdata.get(index)?.clone() })
    }
}
