//! Frees the coins of fundings that are too large to be relayed. Earlier releases built them.

use std::collections::HashSet;

use bdk_wallet::chain::ChainPosition;
use bitcoin::Txid;

use crate::{spending::selection::must_be_relayed, wallet::Wallet};

impl Wallet {
    /// Forgets our unconfirmed transactions that no mempool takes, with their descendants, and returns them all.
    pub fn forget_oversized(&self) -> HashSet<Txid> {
        let mut hopeless = HashSet::new();
        {
            let wallet = &self.lock().wallet;
            for node in wallet.unconfirmed().map(|known| known.tx_node) {
                let is_ours =
                    || node.tx.input.iter().all(|input| wallet.scripts().txout(input.previous_output).is_some());
                if must_be_relayed(node.tx.weight(), node.tx.input.len()).is_err() && is_ours() {
                    hopeless.insert(node.txid);
                    hopeless.extend(wallet.tx_graph().walk_descendants(node.txid, |_, txid| Some(txid)));
                }
            }
        }
        hopeless.iter().for_each(|txid| self.forget(*txid));
        hopeless
    }

    /// Stops counting an unconfirmed transaction.
    pub(crate) fn forget(&self, txid: Txid) {
        let mut inner = self.lock();
        let seen = match inner.wallet.get_tx(txid).map(|tx| tx.chain_position) {
            Some(ChainPosition::Unconfirmed { last_seen, .. }) => last_seen.unwrap_or(0),
            _ => return,
        };
        inner.wallet.evict(txid, seen + 1);
        self.record(&mut inner);
    }
}
