//! The wallet's blocks, transactions and promised coins, in BDK's structures and in its stored format. BDK's own `Wallet`
//! has one type of receive address, and walks the whole history for each question.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    mem,
    sync::Arc,
};

use bdk_wallet::{
    ChangeSet, KeychainKind, LoadError, LocalOutput, WalletTx,
    chain::{
        CheckPoint, ConfirmationBlockTime, IndexedTxGraph, Indexer, Merge, TxGraph, TxUpdate, indexed_tx_graph,
        local_chain::{self, ApplyHeaderError, CannotConnectError, LocalChain, MissingGenesisError},
        tx_graph,
    },
    descriptor::ExtendedDescriptor,
};
use bitcoin::{Address, Amount, Block, Network, OutPoint, Script, Transaction, TxIn, TxOut, Txid};

use crate::{
    addresses::scripts::{AddressIndex, Branch, Scripts},
    storage::remains::Remains,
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
    pub(crate) fn load(whole: ChangeSet, remains: Remains, before: Option<Self>) -> Result<Self, WalletError> {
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
        for (place, received) in remains.received {
            *indexed.index.settled_mut(place) = received;
        }
        indexed.index.load_spent(remains.spent);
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

    /// Returns any known output, even one of a settled transaction whose spender is still here.
    pub(crate) fn get_txout(&self, coin: OutPoint) -> Option<&TxOut> {
        self.tx_graph().get_txout(coin).or_else(|| self.scripts().spent(coin))
    }

    /// Returns the fee of a transaction if all its inputs are known, and cover its outputs.
    pub(crate) fn fee(&self, tx: &Transaction) -> Option<Amount> {
        if tx.is_coinbase() {
            return Some(Amount::ZERO);
        }
        let add = |sum: Amount, input: &TxIn| sum.checked_add(self.get_txout(input.previous_output)?.value);
        let spent = tx.input.iter().try_fold(Amount::ZERO, add)?;
        tx.output.iter().try_fold(spent, |left, output| left.checked_sub(output.value))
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

    pub(crate) fn address(&self, place: AddressIndex) -> Address {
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
        self.take_in(blocks, update);
        Ok(())
    }

    /// Follows a leader's records. Their blocks may replace or remove known ones.
    pub(crate) fn apply_stored(
        &mut self,
        blocks: local_chain::ChangeSet,
        update: TxUpdate<ConfirmationBlockTime>,
    ) -> Result<(), MissingGenesisError> {
        self.chain.apply_changeset(&blocks)?;
        self.take_in(blocks, update);
        Ok(())
    }

    fn take_in(&mut self, blocks: local_chain::ChangeSet, update: TxUpdate<ConfirmationBlockTime>) {
        let shown: Vec<Txid> = update.txs.iter().map(|tx| tx.compute_txid()).collect();
        for (txid, tx) in shown.iter().zip(&update.txs) {
            // A known transaction may pay to an address that the wallet did not watch before.
            let is_known = self.tx_graph().get_tx(*txid).is_some();
            for (coin, output) in (0..).map(|vout| OutPoint::new(*txid, vout)).zip(&tx.output) {
                let was_unwatched = self.scripts().txout(coin).is_none();
                self.indexed.index.index_txout(coin, output);
                // A standby looks at the transaction again only if its record changes.
                if is_known && was_unwatched && self.scripts().txout(coin).is_some() {
                    self.staged.tx_graph.txouts.insert(coin, output.clone());
                }
            }
        }
        let found = self.indexed.apply_update(update).tx_graph;
        self.changed(blocks, found, shown);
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

    /// Forgets settled transactions, and stages nothing. `links` are the outputs that they have made or spent, each with
    /// its content if the other side stays.
    ///
    /// BDK's graph cannot forget, so this copies the rest into a new one.
    pub(crate) fn remove(&mut self, txids: &HashSet<Txid>, links: &BTreeMap<OutPoint, Option<TxOut>>) {
        links.iter().for_each(|(coin, output)| self.indexed.index.set_spent(*coin, output.clone()));
        let old = self.indexed.graph();
        let outputs = old.floating_txouts().filter(|(coin, _)| !links.contains_key(coin));
        let outputs: HashMap<_, _> = outputs.map(|(coin, output)| (coin, output.clone())).collect();
        let kept: HashSet<Txid> = old.full_txs().map(|node| node.txid).filter(|txid| !txids.contains(txid)).collect();
        let scripts = self.indexed.index.take(|coin| kept.contains(&coin.txid) || outputs.contains_key(&coin));

        let mut new: Indexed = IndexedTxGraph::new(scripts);
        new.index.is_paused = true;
        let old = self.indexed.graph();
        for node in old.full_txs().filter(|node| kept.contains(&node.txid)) {
            let txid = node.txid;
            node.anchors.iter().for_each(|anchor| _ = new.insert_anchor(txid, *anchor));
            [node.first_seen, node.last_seen].into_iter().flatten().for_each(|at| _ = new.insert_seen_at(txid, at));
            old.get_last_evicted(txid).into_iter().for_each(|at| _ = new.insert_evicted_at(txid, at));
            let _ = new.insert_tx(node.tx);
        }
        outputs.into_iter().for_each(|(coin, output)| _ = new.insert_txout(coin, output));
        new.index.is_paused = false;
        self.indexed = new;

        let pruned = self.view.remove(txids, self.chain.tip().height());
        // Cannot fail: the genesis block is never pruned.
        self.chain.apply_changeset(&pruned).expect("the chain keeps its first block");
        self.double_spent.take();
    }

    /// Takes back settled transactions with their blocks, and the `outputs` that they spend. Only the `own` outputs count
    /// as the wallet's. A rescan must find any other, because only a rescan reports its deposit.
    pub(crate) fn restore(
        &mut self,
        transactions: Vec<(Arc<Transaction>, Option<ConfirmationBlockTime>)>,
        outputs: Vec<(OutPoint, TxOut)>,
        own: Vec<(OutPoint, TxOut)>,
    ) {
        let (mut update, mut blocks) = (TxUpdate::default(), local_chain::ChangeSet::default());
        let mut shown = Vec::new();
        for (tx, anchor) in transactions {
            let txid = tx.compute_txid();
            if let Some(anchor) = anchor {
                update.anchors.insert((anchor, txid));
                if self.view.block(anchor.block_id.height).is_none() {
                    blocks.blocks.insert(anchor.block_id.height, Some(anchor.block_id.hash));
                }
            }
            update.txs.push(tx);
            shown.push(txid);
        }
        // Cannot fail: this removes no block.
        self.chain.apply_changeset(&blocks).expect("the chain keeps its first block");
        own.iter().for_each(|(coin, output)| self.indexed.index.index_txout(*coin, output));
        self.indexed.index.is_paused = true;
        outputs.into_iter().for_each(|(coin, output)| _ = self.indexed.insert_txout(coin, output));
        let found = self.indexed.apply_update(update).tx_graph;
        self.indexed.index.is_paused = false;
        self.changed(blocks, found, shown);
    }

    /// Notes that only one side of a spent output is in memory or, with `None`, that this is no longer so.
    pub(crate) fn set_spent(&mut self, coin: OutPoint, output: Option<TxOut>) {
        self.indexed.index.set_spent(coin, output);
        self.view.note_coin(&self.indexed, coin);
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
        // The record of an old block is gone if it had no transaction of the wallet, although the chain here still has it.
        for block in found.anchors.iter().map(|(anchor, _)| anchor.block_id) {
            if self.view.block(block.height) == Some(block.hash) {
                self.staged.local_chain.blocks.insert(block.height, Some(block.hash));
            }
        }
        self.staged.tx_graph.merge(found);
    }
}
