//! What taproot addresses need beside their scripts: a note of those that were given out, and a search of the blocks in
//! which a leader of an earlier release has overlooked them.

use std::collections::{BTreeSet, HashMap};

use bdk_wallet::{
    AddressInfo,
    chain::{BlockId, CheckPoint},
};
use bitcoin::{Block, BlockHash, TxOut};
use holdfast_model::{Deposit, KvKey};

use crate::{
    addresses::scripts::Form,
    storage::records::{Kv, infallible},
    wallet::{Inner, Wallet},
};

/// Has an empty record for each address, by index, and the record [`SEARCHED`].
const NAMESPACE: &str = "taproot";
const SEARCHED: &str = "searched";
/// Has an empty record for each block whose taproot deposits were reported, by hash.
const REPORTED: &str = "taproot-blocks";

impl Wallet {
    /// A new receive address.
    pub fn new_taproot_address(&self) -> AddressInfo {
        let mut inner = self.lock();
        let (address, tip) = (inner.new_address(Form::Taproot), inner.wallet.latest_checkpoint());
        inner.taproot.given.insert(address.index);
        infallible(self.kv().write(NAMESPACE, "", &address.index.to_string(), Vec::new()));
        if inner.taproot.searched.is_none() {
            inner.taproot.store(self.kv(), tip.block_id());
        }
        self.record(&mut inner);
        address
    }

    /// The first block that only a leader of an earlier release has seen. [`Wallet::scan`] it, and ask again.
    pub fn overlooked_height(&self) -> Option<u32> {
        let inner = self.lock();
        let next = inner.taproot.searched? + 1;
        (next <= inner.wallet.latest_checkpoint().height()).then_some(next)
    }

    /// Notes that the block's taproot deposits are being reported, and returns whether that is the first time. The height
    /// cannot tell: after a reorganisation, the search begins well before the fork.
    pub(crate) fn note_taproot_deposits(&self, inner: &Inner, block: &Block) -> bool {
        let is_ours = |output: &TxOut| output.script_pubkey.is_p2tr() && inner.wallet.is_mine(&output.script_pubkey);
        let hash = block.block_hash().to_string();
        let is_first =
            block.txdata.iter().flat_map(|tx| &tx.output).any(is_ours) && self.kv().read(REPORTED, "", &hash).is_err();
        if is_first {
            infallible(self.kv().write(REPORTED, "", &hash, Vec::new()));
        }
        is_first
    }
}

pub(crate) struct Taproot {
    /// The indexes of the receive keys that were given out in this form.
    pub given: BTreeSet<u32>,
    /// The height up to which all blocks were searched for them. `None` before the first address.
    searched: Option<u32>,
}

impl Taproot {
    pub(crate) fn load(loaded: &HashMap<KvKey, Vec<u8>>, tip: &CheckPoint) -> Self {
        let records: Vec<_> = loaded.iter().filter(|(key, _)| key.primary == NAMESPACE).collect();
        let searched = records.iter().find(|(key, _)| key.key == SEARCHED).map(|(_, bytes)| {
            // Searching too many blocks only takes time.
            let block: BlockId = serde_json::from_slice(bytes).unwrap_or_default();
            match tip.get(block.height).is_some_and(|known| known.hash() == block.hash) {
                true => block.height,
                false => block.height.saturating_sub(Deposit::WATCHED_BLOCKS),
            }
        });
        Self { given: records.iter().filter_map(|(key, _)| key.key.parse().ok()).collect(), searched }
    }

    pub(crate) fn has_overlooked(&self, height: u32) -> bool {
        self.searched.is_some_and(|searched| searched < height)
    }

    /// Drops the note about a settled block, unless the search for overlooked deposits may still come to it.
    pub(crate) fn forget(&self, kv: &Kv, block: BlockHash, tip: u32) {
        if !self.has_overlooked(tip) {
            infallible(kv.remove(REPORTED, "", &block.to_string(), false));
        }
    }

    /// Notes the new tip, unless an overlooked block comes before it.
    pub(crate) fn connected(&mut self, kv: &Kv, block: BlockId) {
        if self.searched.is_some_and(|searched| block.height <= searched + 1) {
            self.store(kv, block);
        }
    }

    pub(crate) fn scanned(&mut self, kv: &Kv, block: BlockId) {
        if self.searched.is_some_and(|searched| block.height == searched + 1) {
            self.store(kv, block);
        }
    }

    fn store(&mut self, kv: &Kv, block: BlockId) {
        self.searched = Some(block.height);
        // Cannot fail: a number and a string.
        infallible(kv.write(NAMESPACE, "", SEARCHED, serde_json::to_vec(&block).expect("block ids encode")));
    }
}
