//! The wallet's blocks, transactions and promised coins, in BDK's structures and in its stored format. BDK's own `Wallet`
//! has one type of receive address, and walks the whole history for each question.

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
    mem,
};

use bdk_wallet::{
    ChangeSet, KeychainKind, LoadError, LocalOutput, WalletTx,
    chain::{
        CheckPoint, ConfirmationBlockTime, IndexedTxGraph, Indexer, Merge, TxGraph, TxUpdate, indexed_tx_graph,
        local_chain::{self, ApplyHeaderError, CannotConnectError, LocalChain},
        tx_graph,
    },
    descriptor::ExtendedDescriptor,
};
use bitcoin::{Address, Block, Network, OutPoint, Script, Transaction, Txid};

use crate::{
    addresses::scripts::{Branch, Place, Scripts},
    transactions::{
        conflicts::{DoubleSpent, double_spent},
        view::{Indexed, View},
    },
    wallet::WalletError,
};

pub(crate) struct Graph {
    network: Network,
    chain: LocalChain,
    indexed: Indexed,
    locked: BTreeSet<OutPoint>,
    view: View,
    double_spent: OnceCell<HashMap<Txid, DoubleSpent>>,
    staged: ChangeSet,
}

impl Graph {
    /// Takes the scripts of the addresses from the wallet `before`, as far as it has them.
    pub(crate) fn load(whole: ChangeSet, before: Option<Self>) -> Result<Self, WalletError> {
        if whole.is_empty() {
            return Err(WalletError::Empty);
        }
        let ChangeSet { descriptor, change_descriptor, network, local_chain, mut tx_graph, indexer, locked_outpoints } =
            whole;
        let branch = |keychain, descriptor: Option<ExtendedDescriptor>| -> Result<Branch, WalletError> {
            Ok(Branch::new(keychain, &descriptor.ok_or_else(|| Box::new(LoadError::MissingDescriptor(keychain)))?)?)
        };
        let branches =
            [branch(KeychainKind::External, descriptor)?, branch(KeychainKind::Internal, change_descriptor)?];
        let mut indexed: Indexed =
            IndexedTxGraph::new(Scripts::new(branches, &indexer, before.as_ref().map(Self::scripts)));
        drop(before);
        // BDK would ignore these.
        for (txid, at) in mem::take(&mut tx_graph.first_seen) {
            let _ = indexed.insert_seen_at(txid, at);
        }
        indexed.apply_changeset(indexed_tx_graph::ChangeSet { tx_graph, indexer: () });
        Ok(Self {
            network: network.ok_or_else(|| Box::new(LoadError::MissingNetwork))?,
            view: View::of(&indexed, &local_chain),
            chain: LocalChain::from_changeset(local_chain).map_err(|_| Box::new(LoadError::MissingGenesis))?,
            indexed,
            locked: locked_outpoints.outpoints.into_iter().filter_map(|(coin, is)| is.then_some(coin)).collect(),
            double_spent: OnceCell::new(),
            staged: ChangeSet::default(),
        })
    }

    pub(crate) fn network(&self) -> Network {
        self.network
    }

    pub(crate) fn latest_checkpoint(&self) -> CheckPoint {
        self.chain.tip()
    }

    /// Also has the transactions that were replaced.
    pub(crate) fn tx_graph(&self) -> &TxGraph<ConfirmationBlockTime> {
        self.indexed.graph()
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn scripts(&self) -> &Scripts {
        &self.indexed.index
    }

    pub(crate) fn scripts_mut(&mut self) -> &mut Scripts {
        &mut self.indexed.index
    }

    pub(crate) fn address(&self, place: Place) -> Address {
        // Both forms are witness programs.
        Address::from_script(&self.scripts().script(place), self.network).expect("our scripts have addresses")
    }

    pub(crate) fn is_mine(&self, script: &Script) -> bool {
        self.scripts().place(script).is_some()
    }

    pub(crate) fn is_change(&self, script: &Script) -> bool {
        self.scripts().place(script).is_some_and(|place| place.keychain == KeychainKind::Internal)
    }

    /// A transaction that is in the best chain, or may still get there.
    pub(crate) fn get_tx(&self, txid: Txid) -> Option<WalletTx<'_>> {
        let chain_position = *self.view.positions.get(&txid)?;
        Some(WalletTx { chain_position, tx_node: self.tx_graph().get_tx_node(txid)? })
    }

    pub(crate) fn unconfirmed(&self) -> impl Iterator<Item = WalletTx<'_>> {
        self.view.unconfirmed.iter().filter_map(|txid| self.get_tx(*txid))
    }

    /// Smallest first.
    pub(crate) fn list_unspent(&self) -> impl Iterator<Item = &LocalOutput> {
        self.view.unspent.values()
    }

    pub(crate) fn get_utxo(&self, outpoint: OutPoint) -> Option<&LocalOutput> {
        self.view.unspent.get(&(self.scripts().txout(outpoint)?.1.value, outpoint))
    }

    pub(crate) fn double_spent(&self) -> &HashMap<Txid, DoubleSpent> {
        self.double_spent.get_or_init(|| double_spent(self))
    }

    pub(crate) fn is_outpoint_locked(&self, coin: OutPoint) -> bool {
        self.locked.contains(&coin)
    }

    pub(crate) fn list_locked_outpoints(&self) -> impl Iterator<Item = OutPoint> {
        self.locked.iter().copied()
    }

    pub(crate) fn lock_outpoint(&mut self, coin: OutPoint) {
        if self.locked.insert(coin) {
            self.staged.locked_outpoints.outpoints.insert(coin, true);
        }
    }

    pub(crate) fn unlock_outpoint(&mut self, coin: OutPoint) {
        if self.locked.remove(&coin) {
            self.staged.locked_outpoints.outpoints.insert(coin, false);
        }
    }

    /// Replaces all blocks from this height on.
    pub(crate) fn apply_block(&mut self, block: &Block, height: u32) -> Result<(), ApplyHeaderError> {
        let blocks = self.chain.apply_header(&block.header, height).or_else(|error| {
            // A reorganisation went below the block that the wallet started with, so connect to an older one.
            let older = self.chain.range(..height.saturating_sub(1)).next();
            let older = older.ok_or(ApplyHeaderError::CannotConnect(error))?;
            self.chain.apply_header_connected_to(&block.header, height, older.block_id())
        })?;
        let found = self.indexed.apply_block_relevant(block, height).tx_graph;
        self.changed(blocks, found, Vec::new());
        Ok(())
    }

    pub(crate) fn apply_update(
        &mut self,
        chain: CheckPoint,
        update: TxUpdate<ConfirmationBlockTime>,
    ) -> Result<(), CannotConnectError> {
        let blocks = self.chain.apply_update(chain)?;
        // A known transaction may pay to an address that the wallet did not watch before.
        update.txs.iter().for_each(|tx| self.indexed.index.index_tx(tx));
        let shown = update.txs.iter().map(|tx| tx.compute_txid()).collect();
        let found = self.indexed.apply_update(update).tx_graph;
        self.changed(blocks, found, shown);
        Ok(())
    }

    /// Ignores a transaction that neither concerns the wallet nor conflicts with one that does.
    pub(crate) fn apply_unconfirmed(&mut self, tx: &Transaction, seen_at: u64) {
        let found = self.indexed.batch_insert_relevant_unconfirmed([(tx.clone(), seen_at)]).tx_graph;
        self.changed(local_chain::ChangeSet::default(), found, vec![tx.compute_txid()]);
    }

    pub(crate) fn evict(&mut self, txid: Txid, at: u64) {
        let found = self.indexed.insert_evicted_at(txid, at).tx_graph;
        self.changed(local_chain::ChangeSet::default(), found, Vec::new());
    }

    /// All changes since the last call.
    pub(crate) fn take_staged(&mut self) -> Option<ChangeSet> {
        self.staged.indexer = self.indexed.index.take_staged();
        self.staged.take()
    }

    fn changed(
        &mut self,
        blocks: local_chain::ChangeSet,
        found: tx_graph::ChangeSet<ConfirmationBlockTime>,
        shown: Vec<Txid>,
    ) {
        self.view.follow(&self.indexed, &blocks, &found, shown);
        self.double_spent.take();
        self.staged.local_chain.merge(blocks);
        self.staged.tx_graph.merge(found);
    }
}
