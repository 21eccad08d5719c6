//! Remembers which transactions count and which coins are unspent. BDK would walk the wallet's whole history again for each
//! question, even about a single coin.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, HashMap},
    ops::{Deref, DerefMut},
    sync::Arc,
};

use bdk_wallet::{
    AddressInfo, ChangeSet, KeychainKind, LocalOutput, WalletTx,
    chain::{
        BlockId, CanonicalizationParams, ChainPosition, ConfirmationBlockTime, Indexer, local_chain::CannotConnectError,
    },
};
use bitcoin::{Block, OutPoint, Transaction, Txid};

use crate::{
    conflicts::{DoubleSpent, double_spent},
    history::History,
};

/// BDK's wallet, with quicker versions of its methods that walk the history.
pub(crate) struct Viewed {
    wallet: bdk_wallet::Wallet,
    view: OnceCell<View>,
}

type Position = ChainPosition<ConfirmationBlockTime>;

struct View {
    /// The transactions that are in the best chain, or may still get there.
    positions: HashMap<Txid, Position>,
    /// Those of them that concern the wallet, and of these the unconfirmed ones.
    relevant: Vec<(Txid, Arc<Transaction>, Position)>,
    unconfirmed: Vec<Txid>,
    /// In BDK's order: by keychain and address.
    outputs: Vec<LocalOutput>,
    unspent: BTreeMap<OutPoint, usize>,
    double_spent: OnceCell<HashMap<Txid, DoubleSpent>>,
    history: OnceCell<History>,
}

impl View {
    fn of(wallet: &bdk_wallet::Wallet) -> Self {
        let (graph, chain, index) = (wallet.tx_graph(), wallet.local_chain(), wallet.spk_index());
        let (mut positions, mut relevant, mut unconfirmed) = (HashMap::new(), Vec::new(), Vec::new());
        for known in graph.list_canonical_txs(chain, chain.tip().block_id(), CanonicalizationParams::default()) {
            let txid = known.tx_node.txid;
            if index.is_tx_relevant(&known.tx_node.tx) {
                relevant.push((txid, known.tx_node.tx, known.chain_position));
                unconfirmed.extend(known.chain_position.is_unconfirmed().then_some(txid));
            }
            positions.insert(txid, known.chain_position);
        }
        let output = |&((keychain, derivation_index), outpoint): &((KeychainKind, u32), OutPoint)| {
            Some(LocalOutput {
                chain_position: *positions.get(&outpoint.txid)?,
                txout: graph.get_txout(outpoint)?.clone(),
                is_spent: graph.outspends(outpoint).iter().any(|spender| positions.contains_key(spender)),
                outpoint,
                keychain,
                derivation_index,
            })
        };
        let outputs: Vec<LocalOutput> = index.outpoints().iter().filter_map(output).collect();
        let unspent = outputs.iter().enumerate().filter(|(_, output)| !output.is_spent);
        let unspent = unspent.map(|(place, output)| (output.outpoint, place)).collect();
        Self {
            positions,
            relevant,
            unconfirmed,
            outputs,
            unspent,
            double_spent: OnceCell::new(),
            history: OnceCell::new(),
        }
    }
}

impl Viewed {
    pub(crate) fn new(wallet: bdk_wallet::Wallet) -> Self {
        Self { wallet, view: OnceCell::new() }
    }

    /// Walks the history now, so that the next question need not.
    pub(crate) fn prepare(&self) {
        self.history();
        self.double_spent();
    }

    pub(crate) fn history(&self) -> &History {
        self.view().history.get_or_init(|| History::of(self))
    }

    pub(crate) fn get_tx(&self, txid: Txid) -> Option<WalletTx<'_>> {
        let chain_position = *self.view().positions.get(&txid)?;
        Some(WalletTx { chain_position, tx_node: self.wallet.tx_graph().get_tx_node(txid)? })
    }

    pub(crate) fn transactions(&self) -> impl Iterator<Item = &(Txid, Arc<Transaction>, Position)> {
        self.view().relevant.iter()
    }

    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = WalletTx<'_>> {
        self.view().unconfirmed.iter().filter_map(|txid| self.get_tx(*txid))
    }

    pub(crate) fn list_output(&self) -> impl Iterator<Item = &LocalOutput> {
        self.view().outputs.iter()
    }

    pub(crate) fn list_unspent(&self) -> impl Iterator<Item = &LocalOutput> {
        self.list_output().filter(|output| !output.is_spent)
    }

    pub(crate) fn get_utxo(&self, outpoint: OutPoint) -> Option<LocalOutput> {
        let view = self.view();
        view.unspent.get(&outpoint).map(|place| view.outputs[*place].clone())
    }

    pub(crate) fn double_spent(&self) -> &HashMap<Txid, DoubleSpent> {
        self.view().double_spent.get_or_init(|| double_spent(&self.wallet))
    }

    fn view(&self) -> &View {
        self.view.get_or_init(|| View::of(&self.wallet))
    }
}

/// The frequent changes that touch no transaction, and so keep the view.
impl Viewed {
    pub(crate) fn take_staged(&mut self) -> Option<ChangeSet> {
        self.wallet.take_staged()
    }

    pub(crate) fn reveal_next_address(&mut self, keychain: KeychainKind) -> AddressInfo {
        self.wallet.reveal_next_address(keychain)
    }

    pub(crate) fn reveal_to(&mut self, keychain: KeychainKind, index: u32) {
        self.wallet.reveal_addresses_to(keychain, index).for_each(drop);
    }

    pub(crate) fn next_unused_address(&mut self, keychain: KeychainKind) -> AddressInfo {
        self.wallet.next_unused_address(keychain)
    }

    pub(crate) fn lock_outpoint(&mut self, outpoint: OutPoint) {
        self.wallet.lock_outpoint(outpoint);
    }

    pub(crate) fn unlock_outpoint(&mut self, outpoint: OutPoint) {
        self.wallet.unlock_outpoint(outpoint);
    }

    /// Keeps the view if the block only lengthens the chain. Payments wait while the view is built again.
    pub(crate) fn apply_block(&mut self, block: &Block, height: u32) -> Result<(), CannotConnectError> {
        let (view, id) = (self.view.take(), BlockId { height, hash: block.block_hash() });
        let is_next = self.wallet.latest_checkpoint().hash() == block.header.prev_blockhash;
        self.wallet.apply_block(block, height)?;
        // BDK anchors each transaction that concerns the wallet, or conflicts with one that does.
        let mut anchors = self.wallet.tx_graph().all_anchors().values().flatten();
        if let Some(mut view) = view.filter(|_| is_next && anchors.all(|anchor| anchor.block_id != id)) {
            view.double_spent.get_mut().into_iter().flatten().for_each(|(_, lost)| lost.confirmations += 1);
            self.view = view.into();
        }
        Ok(())
    }
}

impl Deref for Viewed {
    type Target = bdk_wallet::Wallet;

    fn deref(&self) -> &Self::Target {
        &self.wallet
    }
}

/// Any other change drops the view.
impl DerefMut for Viewed {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.view.take();
        &mut self.wallet
    }
}

#[cfg(test)]
mod tests {
    use lightning::chain::Listen;

    use super::*;
    use crate::tests::{Memory, block, open, pay};

    #[test]
    fn only_a_block_without_news_keeps_the_view() {
        let wallet = open(&Arc::new(Memory::default()));
        let keeps = |block: &Block, height| {
            wallet.lock().wallet.prepare();
            wallet.block_connected(block, height);
            let viewed = &wallet.lock().wallet;
            let is_kept = viewed.view.get().is_some_and(|view| view.history.get().is_some());
            assert_eq!(*viewed.double_spent(), double_spent(viewed));
            assert_eq!(viewed.view().positions, View::of(viewed).positions);
            is_kept
        };
        let deposit = |salt| pay(wallet.new_address().script_pubkey(), 1000, salt);
        wallet.saw_unconfirmed(&deposit(1));
        let rival = block(wallet.best_block().block_hash, 1, vec![pay(Default::default(), 1000, 1)]);
        let empty = block(rival.block_hash(), 2, vec![]);
        let paying = block(empty.block_hash(), 3, vec![deposit(2)]);
        assert_eq!([keeps(&rival, 1), keeps(&empty, 2), keeps(&paying, 3)], [false, true, false]);
        assert_eq!(wallet.double_spent().len(), 1);
        // The chain forks, and then returns to blocks that the wallet knows.
        let fork = block(rival.block_hash(), 4, vec![]);
        assert_eq!([keeps(&fork, 2), keeps(&empty, 2), keeps(&paying, 3)], [false; 3]);
    }
}
