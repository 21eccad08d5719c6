//! Loads channels that still wait for confirmations as unconfirmed, and then shows LDK their funding again.
//!
//! A running LDK 0.2 reserves a channel's short id when the channel is ready. After a restart, it reserves it at once.
//! If a reorganisation then gives that id to another channel, LDK panics, and so may every later leader.

use std::ops::Range;

use bitcoin::{BlockHash, Transaction, block::Header};
use lightning::{
    chain::Confirm,
    sign::ecdsa::EcdsaChannelSigner,
    util::{scid_utils::tx_index_from_scid, ser::Readable},
};
use lightning_block_sync::{BlockData, BlockSource};

use super::{
    encoded::{self, EncodedChannel, READY, SENT_READY},
    monitors::ReadMonitor,
};

/// Confirmations that were taken out of an encoded manager.
#[must_use = "without them, the channels never become ready"]
#[derive(Default)]
pub struct ConfirmedFundings(Vec<Funding>);

impl ConfirmedFundings {
    /// Takes them from the channels for which we have not sent `channel_ready`.
    pub async fn take<S: EcdsaChannelSigner>(
        manager: &mut Vec<u8>,
        monitors: &[ReadMonitor<S>],
        blocks: &impl BlockSource,
    ) -> Self {
        let mut fundings = Vec::new();
        // Go backwards, because each change shifts the bytes after it.
        for channel in encoded::channels(manager, &encoded::ids(monitors)).iter().rev() {
            let Some(stored) = EncodedConfirmation::of(channel, manager) else { continue };
            if stored.height > 0 {
                let Some(funding) = stored.funding(blocks).await else {
                    tracing::warn!(channel = %channel.id, "bitcoind did not return the block with this channel's funding");
                    continue;
                };
                fundings.push(funding);
            }
            manager.splice(stored.fields, UNCONFIRMED);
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

/// A confirmation as LDK encodes it.
struct EncodedConfirmation {
    block: BlockHash,
    /// Zero if the block was disconnected. LDK keeps the short id even then.
    height: u32,
    short_id: u64,
    /// The position of the height and the short id.
    fields: Range<usize>,
}

/// Height zero, and no short id.
const UNCONFIRMED: [u8; 5] = [0; 5];

impl EncodedConfirmation {
    /// `None` if the channel is ready, or was never confirmed.
    fn of(channel: &EncodedChannel, manager: &[u8]) -> Option<Self> {
        if channel.state & (READY | SENT_READY) != 0 {
            return None;
        }
        let rest = &mut &manager[channel.at..];
        // The state, the capacity, the newest update, a key, a script, two commitment numbers and our balance.
        rest.split_off(..4 + 8 + 8 + 33)?;
        let script = u16::read(rest).ok()?;
        rest.split_off(..usize::from(script) + 3 * 8)?;
        // Five lists of HTLCs, with four flags between them. They are empty until the channel is ready.
        skip_zeros(rest, 3 * 8)?;
        rest.split_off(..4)?;
        skip_zeros(rest, 2 * 8)?;
        // Two pending fee rates, two HTLC ids, a time, the fee rate and an unused byte.
        <(Option<u32>, Option<u32>)>::read(rest).ok()?;
        skip_zeros(rest, 2 * 8)?;
        rest.split_off(..4 + 4 + 1)?;

        let block = Option::<BlockHash>::read(rest).ok()??;
        let start = manager.len() - rest.len();
        let (height, short_id) = <(u32, Option<u64>)>::read(rest).ok()?;
        Some(Self { block, height, short_id: short_id?, fields: start..manager.len() - rest.len() })
    }

    async fn funding(&self, blocks: &impl BlockSource) -> Option<Funding> {
        let BlockData::FullBlock(block) = blocks.get_block(&self.block).await.ok()? else { return None };
        let index = tx_index_from_scid(self.short_id) as usize;
        Some(Funding {
            header: block.header,
            height: self.height,
            index,
            transaction: block.txdata.get(index)?.clone(),
        })
    }
}

fn skip_zeros(bytes: &mut &[u8], count: usize) -> Option<()> {
    bytes.split_off(..count)?.iter().all(|byte| *byte == 0).then_some(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::{
        encoded::{AWAITING_READY, BEFORE_COUNT, PEER_DISCONNECTED, USER_ID, VERSION, ZEROS},
        *,
    };

    #[test]
    fn fuzz_encoded_manager() {
        holdfast_fuzz::fuzz(|| {
            let (id, state) = ([1; 32], (AWAITING_READY | PEER_DISCONNECTED).to_be_bytes());
            let start =
                [&[1; BEFORE_COUNT][..], &1u64.to_be_bytes(), &VERSION, &[7; USER_ID], &[0; ZEROS], &id, &state];
            let confirmation = [&[0; 146][..], &[33], &[5; 32], &100u32.to_be_bytes(), &[9], &[6; 8]];
            let sample = [start.concat(), confirmation.concat()].concat();
            let found = move |manager: &[u8]| {
                let channels = encoded::channels(manager, &HashSet::from([id, [0; 32]]));
                assert!(channels.iter().all(|one| manager[one.at..one.at + 4] == one.state.to_be_bytes()));
                channels.iter().filter_map(|one| EncodedConfirmation::of(one, manager)).collect::<Vec<_>>()
            };
            assert_eq!(found(&sample)[0].height, 100);
            let target = move |manager: &[u8]| {
                for EncodedConfirmation { height, fields, .. } in found(manager) {
                    assert!(manager[fields].starts_with(&height.to_be_bytes()));
                }
            };
            (vec![sample], target)
        });
    }
}
