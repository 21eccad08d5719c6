//! Remembers which transactions count and which coins are unspent. Payments wait while the wallet takes in a block, so a
//! change costs only as much as the transactions that it can affect. BDK decides among those.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    convert::Infallible,
    sync::Arc,
};

use bdk_wallet::{
    LocalOutput,
    chain::{
        BlockId, CanonicalizationParams, ChainOracle, ChainPosition, ConfirmationBlockTime, IndexedTxGraph, TxGraph,
        TxUpdate, local_chain, tx_graph,
    },
};
use bitcoin::{Amount, BlockHash, OutPoint, Transaction, Txid};
use holdfast_model::TransactionPlace;

use crate::{
    addresses::scripts::Scripts,
    storage::records::is_pruned,
    transactions::{
        history::{Mined, MinedLog, Movement},
        unconfirmed::parents,
    },
};

pub(crate) type Indexed = IndexedTxGraph<ConfirmationBlockTime, Scripts>;
pub(crate) type Position = ChainPosition<ConfirmationBlockTime>;

#[derive(Default)]
pub(crate) struct View {
    /// The transactions that are in the best chain, or may still get there.
    pub positions: HashMap<Txid, Position>,
    /// All others.
    pub lost: BTreeSet<Txid>,
    /// Those with a position that concern the wallet, and of these the unconfirmed and the mined ones.
    pub relevant: BTreeMap<TransactionPlace, (Arc<Transaction>, Position)>,
    pub unconfirmed: BTreeSet<Txid>,
    pub mined: MinedLog,
    /// The block rewards.
    pub rewards: BTreeSet<Txid>,
    pub unspent: BTreeMap<(Amount, OutPoint), LocalOutput>,
    /// The coins that a block has created and none has spent, and their value.
    mined_coins: HashSet<OutPoint>,
    pub mined_coins_sat: u64,
    blocks: Blocks,
    /// The transactions at each height, in any fork.
    anchored: HashMap<u32, Vec<Txid>>,
}

impl View {
    pub(crate) fn of(indexed: &Indexed, blocks: &local_chain::ChangeSet) -> Self {
        let mut view = Self::default();
        view.blocks.apply(blocks);
        for (txid, anchors) in indexed.graph().all_anchors() {
            anchors.iter().for_each(|anchor| view.anchored.entry(anchor.block_id.height).or_default().push(*txid));
        }
        view.decide(indexed, indexed.graph());
        view
    }

    /// Call it after each change. `touched` are the transactions that may be new, or may have new outputs of the wallet.
    pub(crate) fn follow(
        &mut self,
        indexed: &Indexed,
        blocks: &local_chain::ChangeSet,
        found: &tx_graph::ChangeSet<ConfirmationBlockTime>,
        mut touched: Vec<Txid>,
    ) {
        self.blocks.apply(blocks);
        touched.extend(blocks.blocks.keys().filter_map(|height| self.anchored.get(height)).flatten());
        touched.extend(found.first_seen.keys().chain(found.last_seen.keys()).chain(found.last_evicted.keys()));
        for (anchor, txid) in &found.anchors {
            self.anchored.entry(anchor.block_id.height).or_default().push(*txid);
            touched.push(*txid);
        }
        let affected = self.affected(indexed.graph(), touched);
        self.decide(indexed, &affected);
    }

    /// The height of the block of the best chain in which the wallet has seen a transaction.
    pub(crate) fn height(&self, txid: &Txid) -> Option<u32> {
        match self.positions.get(txid)? {
            ChainPosition::Confirmed { anchor, transitively: None } => Some(anchor.block_id.height),
            _ => None,
        }
    }

    /// Returns the position of a transaction that concerns the wallet in its lists.
    pub(crate) fn place(&self, txid: Txid) -> Option<TransactionPlace> {
        Some(place(txid, self.positions.get(&txid)?)).filter(|place| self.relevant.contains_key(place))
    }

    pub(crate) fn block(&self, height: u32) -> Option<BlockHash> {
        self.blocks.0.get(&height).copied()
    }

    /// Forgets settled transactions. Returns the removal of the old blocks that have no others.
    pub(crate) fn remove(&mut self, txids: &HashSet<Txid>, tip: u32) -> local_chain::ChangeSet {
        for txid in txids {
            self.remove_position(*txid);
            self.lost.remove(txid);
            self.rewards.remove(txid);
            self.mined.remove(txid);
        }
        self.positions.shrink_to_fit();
        self.anchored.retain(|_, anchored| {
            anchored.retain(|txid| !txids.contains(txid));
            !anchored.is_empty()
        });
        let is_needless = |height: &u32| is_pruned(*height, tip) && !self.anchored.contains_key(height);
        let pruned = self.blocks.0.keys().copied().filter(is_needless).map(|height| (height, None)).collect();
        self.blocks.apply(&pruned);
        pruned
    }

    fn remove_position(&mut self, txid: Txid) {
        if let Some(position) = self.positions.remove(&txid) {
            self.relevant.remove(&place(txid, &position));
        }
    }

    /// These transactions with their parents, children and rivals, and so on. The search ends at those in blocks, because
    /// no other transaction can change their position.
    fn affected(&self, graph: &TxGraph<ConfirmationBlockTime>, mut ahead: Vec<Txid>) -> TxGraph<ConfirmationBlockTime> {
        let mut all: HashSet<Txid> = ahead.iter().copied().collect();
        while let Some(txid) = ahead.pop() {
            let Some(tx) = graph.get_tx(txid) else { continue };
            let children = graph.tx_spends(txid).flat_map(|(_, spenders)| spenders).copied();
            let rivals = tx.input.iter().flat_map(|input| graph.outspends(input.previous_output)).copied();
            let is_open = |txid: &Txid| self.height(txid).is_none();
            let near = parents(&tx).filter(is_open).chain(children).chain(rivals);
            ahead.extend(near.filter(|txid| all.insert(*txid) && is_open(txid)));
        }
        let mut update = TxUpdate::<ConfirmationBlockTime>::default();
        for node in all.into_iter().filter_map(|txid| graph.get_tx_node(txid)) {
            let txid = node.txid;
            update.anchors.extend(node.anchors.iter().map(|anchor| (*anchor, txid)));
            update.seen_ats.extend([node.first_seen, node.last_seen].into_iter().flatten().map(|at| (txid, at)));
            update.evicted_ats.extend(graph.get_last_evicted(txid).map(|at| (txid, at)));
            update.txs.push(node.tx);
        }
        let mut part = TxGraph::default();
        let _ = part.apply_update(update);
        part
    }

    /// Works out the positions of a part of the transactions, and all that follows from them.
    fn decide(&mut self, indexed: &Indexed, part: &TxGraph<ConfirmationBlockTime>) {
        for node in part.full_txs() {
            self.remove_position(node.txid);
        }
        let Ok(tip) = self.blocks.get_chain_tip();
        let canonical = part.list_canonical_txs(&self.blocks, tip, CanonicalizationParams::default());
        self.positions.extend(canonical.map(|known| (known.tx_node.txid, known.chain_position)));
        for node in part.full_txs() {
            let movement = Movement::of(&indexed.index, node.txid, node.tx);
            let spent = movement.tx.input.iter().zip(&movement.spent_sat).filter(|(_, sat)| sat.is_some());
            let made = (0..).zip(&movement.paid).filter(|(_, keychain)| keychain.is_some());
            let made = made.map(|(vout, _)| OutPoint::new(node.txid, vout));
            let coins: Vec<OutPoint> = spent.map(|(input, _)| input.previous_output).chain(made).collect();
            coins.iter().for_each(|coin| self.note_coin(indexed, *coin));
            include(&mut self.lost, node.txid, !self.positions.contains_key(&node.txid));
            if !coins.is_empty() {
                self.note_transaction(node.txid, movement);
            }
        }
    }

    fn note_transaction(&mut self, txid: Txid, movement: Movement) {
        let position = self.positions.get(&txid).copied();
        include(&mut self.unconfirmed, txid, position.is_some_and(|position| position.is_unconfirmed()));
        include(&mut self.rewards, txid, movement.tx.is_coinbase());
        if let Some(ChainPosition::Confirmed { anchor, .. }) = position {
            let BlockId { height, hash: block } = anchor.block_id;
            self.mined.insert(Mined { height, block, txid, change_sat: movement.change_sat() });
        } else {
            self.mined.remove(&txid);
        }
        if let Some(position) = position {
            self.relevant.insert(place(txid, &position), (movement.tx, position));
        }
    }

    /// Works out whether an output is an unspent coin.
    pub(crate) fn note_coin(&mut self, indexed: &Indexed, outpoint: OutPoint) {
        let Some((place, txout)) = indexed.index.txout(outpoint) else { return };
        let made = self.positions.get(&outpoint.txid).filter(|_| indexed.index.spent(outpoint).is_none());
        let spent = indexed.graph().outspends(outpoint).iter().find_map(|spender| self.positions.get(spender));
        if let (Some(&chain_position), None) = (made, spent) {
            let (keychain, derivation_index, txout) = (place.keychain, place.index, txout.clone());
            let coin = LocalOutput { outpoint, txout, keychain, is_spent: false, derivation_index, chain_position };
            self.unspent.insert((coin.txout.value, outpoint), coin);
        } else {
            self.unspent.remove(&(txout.value, outpoint));
        }
        if self.mined_coins.remove(&outpoint) {
            self.mined_coins_sat -= txout.value.to_sat();
        }
        if made.is_some_and(Position::is_confirmed) && !spent.is_some_and(Position::is_confirmed) {
            self.mined_coins.insert(outpoint);
            self.mined_coins_sat += txout.value.to_sat();
        }
    }
}

fn place(txid: Txid, position: &Position) -> TransactionPlace {
    TransactionPlace::new(position.confirmation_height_upper_bound(), txid)
}

fn include(set: &mut BTreeSet<Txid>, txid: Txid, is_member: bool) {
    if is_member {
        set.insert(txid);
    } else {
        set.remove(&txid);
    }
}

/// The best chain. BDK's is a linked list, which it would walk for each transaction.
#[derive(Default)]
struct Blocks(BTreeMap<u32, BlockHash>);

impl Blocks {
    fn apply(&mut self, change: &local_chain::ChangeSet) {
        for (height, hash) in &change.blocks {
            match hash {
                Some(hash) => self.0.insert(*height, *hash),
                None => self.0.remove(height),
            };
        }
    }
}

impl ChainOracle for Blocks {
    type Error = Infallible;

    fn is_block_in_chain(&self, block: BlockId, _: BlockId) -> Result<Option<bool>, Infallible> {
        Ok(self.0.get(&block.height).map(|hash| *hash == block.hash))
    }

    fn get_chain_tip(&self) -> Result<BlockId, Infallible> {
        Ok(self.0.last_key_value().map(|(&height, &hash)| BlockId { height, hash }).unwrap_or_default())
    }
}
