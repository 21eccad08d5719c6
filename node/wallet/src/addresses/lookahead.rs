//! The addresses that a rescan looks for, far beyond those that the wallet knows it has given out.

use std::collections::HashMap;

use bdk_wallet::KeychainKind;
use bitcoin::{Block, Script, ScriptBuf};

use crate::{
    addresses::scripts::{AddressIndex, Form},
    wallet::{SIGNERS_WINDOW, Wallet},
};

/// How many addresses in a row may be given out without a payment to any of them.
pub const MAX_UNPAID: u32 = 10_000;

const SERIES: [(KeychainKind, Form); 3] = [
    (KeychainKind::External, Form::P2wpkh),
    (KeychainKind::External, Form::Taproot),
    (KeychainKind::Internal, Form::P2wpkh),
];

#[derive(Default)]
pub(crate) struct Lookahead {
    scripts: HashMap<ScriptBuf, AddressIndex>,
    /// How many of each of the [`SERIES`].
    derived: [u32; 3],
}

impl Wallet {
    /// Derives all addresses that can hold our coins: those that the signers let a replica pay to, and [`MAX_UNPAID`] after the
    /// last known one. The first call takes seconds. Call it before each [`Wallet::scan`].
    pub fn look_ahead(&self) {
        self.derive(MAX_UNPAID, SIGNERS_WINDOW);
    }

    pub(crate) fn derive(&self, gap: u32, window: u32) {
        let mut known = self.lookahead.lock();
        for (at, (keychain, form)) in SERIES.into_iter().enumerate() {
            let branch = self.lock().wallet.scripts().branch(keychain).clone();
            // The signers count no taproot address as ours.
            let (first, least) = (known.derived[at], if form == Form::Taproot { 0 } else { window });
            let end = self.next_indexes()[keychain as usize].saturating_add(gap).max(least).max(first);
            known.scripts.extend(branch.derive(first..end, &[form]));
            known.derived[at] = end;
        }
    }

    /// Finds the index of a receive address, as far ahead as [`Wallet::skip_to`] goes. That can take seconds.
    pub fn receive_index(&self, script: &Script) -> Option<u32> {
        const AT_ONCE: u32 = 1000;
        let known = self.lock().wallet.scripts().place(script).map(|place| (place.keychain, place.index));
        if let Some((keychain, index)) = known {
            return (keychain == KeychainKind::External).then_some(index);
        }
        let branch = self.lock().wallet.scripts().branch(KeychainKind::External).clone();
        let [next, _] = self.next_indexes();
        let form = if script.is_p2tr() { Form::Taproot } else { Form::P2wpkh };
        let firsts = (next..next + SIGNERS_WINDOW).step_by(AT_ONCE as usize);
        let mut ahead = firsts.flat_map(|first| branch.derive(first..first + AT_ONCE, &[form]));
        ahead.find(|(derived, _)| derived.as_script() == script).map(|(_, place)| place.index)
    }

    /// The addresses among those that the block pays to.
    pub(crate) fn paid_ahead(&self, block: &Block) -> Vec<AddressIndex> {
        let known = self.lookahead.lock();
        let outputs = block.txdata.iter().flat_map(|tx| &tx.output);
        outputs.filter_map(|output| known.scripts.get(&output.script_pubkey).copied()).collect()
    }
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
        let script =
            |(keychain, form), index| lost.lock().wallet.scripts().script(AddressIndex { keychain, index, form });
        let paid = [(SERIES[0], 600), (SERIES[0], 40), (SERIES[2], 300), (SERIES[1], 1200)];
        let mut previous = genesis_block(Network::Regtest).block_hash();
        let blocks = (1..).zip(paid).map(|(height, (series, index))| {
            let next = block(previous, height, vec![pay(script(series, index), 1000, height)]);
            previous = next.block_hash();
            (height, next)
        });
        let blocks: Vec<_> = blocks.collect();
        let birthday = BestBlock { block_hash: previous, height: 4 };
        let kv = Arc::new(Memory::default());
        let restored = Wallet::open(RECEIVE, CHANGE, Network::Regtest, &HashMap::new(), birthday, kv.clone()).unwrap();
        for (height, block) in &blocks {
            restored.derive(700, 0);
            assert_eq!(restored.scan(block, *height).unwrap().len(), 1);
        }
        assert_eq!((open(&kv).balance().confirmed_sat, open(&kv).next_indexes()), (4000, [1201, 301]));
    }
}
