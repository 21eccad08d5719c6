//! The addresses that a rescan looks for, far beyond those that the wallet knows it has given out.

use std::{collections::HashMap, ops::Range, thread};

use bdk_wallet::{
    KeychainKind,
    descriptor::ExtendedDescriptor,
    miniscript::{Descriptor, DescriptorPublicKey},
};
use bitcoin::{Block, ScriptBuf, bip32::ChildNumber, secp256k1::SECP256K1};

use crate::wallet::{SIGNERS_WINDOW, Wallet};

/// How many addresses in a row may be given out without a payment to any of them.
pub const MAX_UNPAID: u32 = 10_000;

pub(crate) const KEYCHAINS: [KeychainKind; 2] = [KeychainKind::External, KeychainKind::Internal];

#[derive(Default)]
pub(crate) struct Lookahead {
    scripts: HashMap<ScriptBuf, (KeychainKind, u32)>,
    /// How many of each keychain.
    derived: [u32; 2],
}

impl Wallet {
    /// Derives all addresses that can hold our coins: those that the signers let a replica pay to, and [`MAX_UNPAID`] after the
    /// last known one. The first call takes seconds. Call it before each [`Wallet::scan`].
    pub fn look_ahead(&self) {
        self.derive(|next| next.saturating_add(MAX_UNPAID).max(SIGNERS_WINDOW));
    }

    pub(crate) fn derive(&self, end: impl Fn(u32) -> u32) {
        let mut known = self.lookahead.lock().unwrap_or_else(|e| e.into_inner());
        for (at, (keychain, next)) in KEYCHAINS.into_iter().zip(self.next_indexes()).enumerate() {
            let descriptor = self.lock().wallet.public_descriptor(keychain).clone();
            for (index, script) in scripts(&descriptor, known.derived[at]..end(next)) {
                known.scripts.insert(script, (keychain, index));
                known.derived[at] = index + 1;
            }
        }
    }

    /// The addresses among those that the block pays to.
    pub(crate) fn paid_ahead(&self, block: &Block) -> Vec<(KeychainKind, u32)> {
        let known = self.lookahead.lock().unwrap_or_else(|e| e.into_inner());
        let outputs = block.txdata.iter().flat_map(|tx| &tx.output);
        outputs.filter_map(|output| known.scripts.get(&output.script_pubkey).copied()).collect()
    }
}

/// Derives the scripts of these addresses in order, on all cores. Empty unless the descriptor has the signer's form.
pub(crate) fn scripts(descriptor: &ExtendedDescriptor, indexes: Range<u32>) -> Vec<(u32, ScriptBuf)> {
    let Descriptor::Wpkh(only) = descriptor else { return Vec::new() };
    let DescriptorPublicKey::XPub(key) = only.as_inner() else { return Vec::new() };
    // The descriptor would derive this parent key again for each address.
    let Ok(branch) = key.xkey.derive_pub(SECP256K1, &key.derivation_path) else { return Vec::new() };
    let script = move |index| {
        let key = branch.ckd_pub(SECP256K1, ChildNumber::Normal { index }).ok()?;
        Some((index, ScriptBuf::new_p2wpkh(&key.to_pub().wpubkey_hash())))
    };
    let share = indexes.len().div_ceil(thread::available_parallelism().map_or(1, usize::from)).max(1000);
    let derive = |first| {
        thread::spawn({
            let indexes = (first..indexes.end).take(share);
            move || indexes.filter_map(script).collect::<Vec<_>>()
        })
    };
    let shares: Vec<_> = indexes.clone().step_by(share).map(derive).collect();
    shares.into_iter().flat_map(|share| share.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bitcoin::{Network, constants::genesis_block};
    use lightning::chain::BestBlock;

    use super::*;
    use crate::tests::{CHANGE, Memory, RECEIVE, block, open, pay};

    #[test]
    fn one_rescan_finds_coins_behind_any_gap_and_gives_their_addresses_out_no_more() {
        let lost = open(&Arc::new(Memory::default()));
        let script = |keychain, index| lost.lock().wallet.peek_address(keychain, index).script_pubkey();
        let paid = [(KEYCHAINS[0], 600), (KEYCHAINS[0], 40), (KEYCHAINS[1], 300), (KEYCHAINS[0], 20)];
        let mut previous = genesis_block(Network::Regtest).block_hash();
        let blocks = (1..).zip(paid).map(|(height, (keychain, index))| {
            let next = block(previous, height, vec![pay(script(keychain, index), 1000, height)]);
            previous = next.block_hash();
            (height, next)
        });
        let blocks: Vec<_> = blocks.collect();
        let birthday = BestBlock { block_hash: previous, height: 4 };
        let kv = Arc::new(Memory::default());
        let restored = Wallet::open(RECEIVE, CHANGE, Network::Regtest, &HashMap::new(), birthday, kv.clone()).unwrap();
        for (height, block) in &blocks {
            restored.derive(|next| next + 700);
            assert_eq!(restored.scan(block, *height).unwrap().len(), 1);
        }
        assert_eq!((open(&kv).balance().confirmed_sat, open(&kv).next_indexes()), (4000, [601, 301]));
    }
}
