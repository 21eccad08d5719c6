//! Follows deposits from their first appearance until they are confirmed.
//!
//! This is plain state without IO: transactions and blocks go in, changed deposits come out. Each change is committed together
//! with the wallet's, so a new leader continues from the rows in the database.

use std::{
    collections::{BTreeMap, HashMap, HashSet, btree_map::Entry},
    sync::Arc,
};

use bitcoin::{Block, BlockHash, OutPoint, Script, Transaction, Txid, constants::COINBASE_MATURITY};
use holdfast_model::{Deposit, DepositStanding};

/// The deposits that may still change.
pub struct DepositTracker {
    depth: u32,
    watched: BTreeMap<OutPoint, Watched>,
    /// The transactions of deposits in the mempool, and when this leader first saw them.
    unconfirmed: HashMap<Txid, (Arc<Transaction>, u64)>,
}

struct Watched {
    deposit: Deposit,
    /// The coins that its transaction spends. If another transaction spends one of them, the deposit is gone.
    spends: Vec<OutPoint>,
    /// For how many blocks the mempool has lacked it. `None` while it is there, and until this leader has looked.
    absent_blocks: Option<u32>,
}

impl Watched {
    fn stands(&mut self, standing: DepositStanding, block: Option<(u32, BlockHash)>, confirmations: u32) -> Deposit {
        (self.deposit.standing, self.deposit.block, self.deposit.confirmations) = (standing, block, confirmations);
        self.deposit.clone()
    }

    /// Its sender has given it up, or has replaced one of its ancestors.
    fn is_abandoned(&self) -> bool {
        self.absent_blocks.is_some_and(|blocks| blocks >= Deposit::WATCHED_BLOCKS)
    }

    /// A block reward cannot be spent before it matures, whatever the configuration says.
    fn depth(&self, depth: u32) -> u32 {
        if self.spends.iter().any(OutPoint::is_null) { depth.max(COINBASE_MATURITY) } else { depth }
    }
}

/// Whether the wallet must still watch a deposit when the chain is at `tip`.
pub(crate) fn may_change(deposit: &Deposit, tip: u32) -> bool {
    let is_over = matches!(deposit.standing, DepositStanding::Confirmed | DepositStanding::Gone);
    !is_over || deposit.block.is_none_or(|(at, _)| at + Deposit::WATCHED_BLOCKS > tip)
}

impl DepositTracker {
    /// A deposit is confirmed with `depth` confirmations.
    pub fn new(depth: u32) -> Self {
        Self { depth, watched: BTreeMap::new(), unconfirmed: HashMap::new() }
    }

    /// Continues from the committed deposits. `inputs` returns the coins that a transaction spends.
    pub fn load(depth: u32, committed: Vec<Deposit>, inputs: impl Fn(Txid) -> Vec<OutPoint>) -> Self {
        let watched = committed.into_iter().map(|deposit| {
            let spends = inputs(deposit.outpoint.txid);
            (deposit.outpoint, Watched { deposit, spends, absent_blocks: None })
        });
        Self { watched: watched.collect(), ..Self::new(depth) }
    }

    /// Handles an unconfirmed transaction. `address` returns the address of a script if it is one of the wallet's.
    pub fn saw(&mut self, tx: &Transaction, address: impl Fn(&Script) -> Option<String>) -> Vec<Deposit> {
        let mut changed = Vec::new();
        for (outpoint, new) in ours(tx, address) {
            match self.watched.entry(outpoint) {
                Entry::Vacant(vacant) => changed.push(vacant.insert(new).deposit.clone()),
                Entry::Occupied(mut known) => {
                    let known = known.get_mut();
                    if known.deposit.standing == DepositStanding::Gone && known.is_abandoned() {
                        changed.push(known.stands(DepositStanding::Unconfirmed, None, 0));
                    }
                    // Earlier releases did not store the inputs.
                    (known.spends, known.absent_blocks) = (new.spends, None);
                }
            }
        }
        changed
    }

    /// Handles a list of the whole mempool.
    pub fn listed(&mut self, mempool: &HashSet<Txid>) {
        self.unconfirmed.retain(|txid, _| mempool.contains(txid));
        for watched in self.watched.values_mut().filter(|w| w.deposit.standing == DepositStanding::Unconfirmed) {
            let is_absent = !mempool.contains(&watched.deposit.outpoint.txid);
            watched.absent_blocks = is_absent.then(|| watched.absent_blocks.unwrap_or(0));
        }
    }

    pub fn in_mempool(&self) -> impl Iterator<Item = &Deposit> {
        let present = self.watched.values().filter(|watched| watched.absent_blocks.is_none());
        present.map(|watched| &watched.deposit).filter(|deposit| deposit.standing == DepositStanding::Unconfirmed)
    }

    /// Keeps a transaction for the lists, if [`Self::saw`] has found a deposit in it.
    pub fn keep(&mut self, tx: &Transaction, now_s: u64) {
        let txid = tx.compute_txid();
        if self.watched.range(OutPoint::new(txid, 0)..=OutPoint::new(txid, u32::MAX)).next().is_some() {
            self.unconfirmed.entry(txid).or_insert_with(|| (Arc::new(tx.clone()), now_s));
        }
    }

    pub fn kept(&self) -> impl Iterator<Item = (&Txid, &(Arc<Transaction>, u64))> {
        self.unconfirmed.iter()
    }

    /// The coins that a deposit's transaction spends.
    pub fn inputs(&self, deposit: &OutPoint) -> &[OutPoint] {
        self.watched.get(deposit).map_or(&[], |watched| &watched.spends)
    }

    /// Handles the next block of the best chain. It replaces known blocks at its height and above.
    pub fn connected(
        &mut self,
        block: &Block,
        height: u32,
        address: impl Fn(&Script) -> Option<String>,
    ) -> Vec<Deposit> {
        let at = (height, block.block_hash());
        let mut changed = Vec::new();
        for watched in self.watched.values_mut() {
            if watched.deposit.block.is_some_and(|other| other.0 >= height && other != at) {
                changed.push(watched.stands(DepositStanding::Unconfirmed, None, 0));
            }
        }
        self.mined(block, at, height, address, &mut changed);
        for watched in self.watched.values_mut() {
            match watched.deposit.standing {
                DepositStanding::Unconfirmed => {
                    watched.absent_blocks = watched.absent_blocks.map(|blocks| blocks + 1);
                    if watched.is_abandoned() {
                        changed.push(watched.stands(DepositStanding::Gone, Some(at), 0));
                    }
                }
                DepositStanding::Mined | DepositStanding::Confirmed => watched.absent_blocks = None,
                DepositStanding::Gone => {}
            }
        }
        self.watched.retain(|_, watched| may_change(&watched.deposit, height));
        changed
    }

    /// Handles an older block of the chain during a rescan. The chain is at `tip`.
    pub fn scanned(
        &mut self,
        block: &Block,
        height: u32,
        tip: u32,
        address: impl Fn(&Script) -> Option<String>,
    ) -> Vec<Deposit> {
        let mut changed = Vec::new();
        self.mined(block, (height, block.block_hash()), tip, address, &mut changed);
        changed
    }

    fn mined(
        &mut self,
        block: &Block,
        at: (u32, BlockHash),
        tip: u32,
        address: impl Fn(&Script) -> Option<String>,
        changed: &mut Vec<Deposit>,
    ) {
        let mut awaited: HashMap<OutPoint, Vec<OutPoint>> = HashMap::new();
        for (outpoint, watched) in &self.watched {
            if watched.deposit.standing == DepositStanding::Unconfirmed {
                watched.spends.iter().for_each(|spent| awaited.entry(*spent).or_default().push(*outpoint));
            }
        }
        let confirmations = (tip + 1).saturating_sub(at.0);
        for tx in &block.txdata {
            for (outpoint, new) in ours(tx, &address) {
                let watched = self.watched.entry(outpoint).or_insert(new);
                // A release without taproot takes a taproot deposit's own transaction for a double spend.
                if watched.deposit.block != Some(at) || watched.deposit.standing == DepositStanding::Gone {
                    changed.push(watched.stands(DepositStanding::Mined, Some(at), confirmations));
                }
            }
            for waiting in tx.input.iter().filter_map(|input| awaited.get(&input.previous_output)).flatten() {
                // A deposit of this very transaction is no longer unconfirmed by now.
                if let Some(watched) = self.watched.get_mut(waiting)
                    && watched.deposit.standing == DepositStanding::Unconfirmed
                {
                    changed.push(watched.stands(DepositStanding::Gone, Some(at), 0));
                }
            }
        }
        for watched in self.watched.values_mut() {
            let Some(block) = watched.deposit.block.filter(|_| watched.deposit.standing == DepositStanding::Mined)
            else {
                continue;
            };
            let confirmations = (tip + 1).saturating_sub(block.0);
            if confirmations >= watched.depth(self.depth) {
                changed.push(watched.stands(DepositStanding::Confirmed, Some(block), confirmations));
            }
        }
    }
}

pub fn spends(tx: &Transaction) -> Vec<OutPoint> {
    tx.input.iter().map(|input| input.previous_output).collect()
}

/// The deposits that a transaction makes, as unconfirmed ones.
fn ours(tx: &Transaction, address: impl Fn(&Script) -> Option<String>) -> Vec<(OutPoint, Watched)> {
    let paid = (0..).zip(&tx.output);
    let mine: Vec<_> =
        paid.filter_map(|(vout, output)| Some((vout, output, address(&output.script_pubkey)?))).collect();
    if mine.is_empty() {
        // True for nearly every transaction of a block, so do not compute its hash.
        return Vec::new();
    }
    let txid = tx.compute_txid();
    let watched = mine.into_iter().map(|(vout, output, address)| {
        let outpoint = OutPoint { txid, vout };
        let deposit = Deposit {
            outpoint,
            address,
            amount_sat: output.value.to_sat(),
            label: None,
            standing: DepositStanding::Unconfirmed,
            block: None,
            confirmations: 0,
        };
        (outpoint, Watched { deposit, spends: spends(tx), absent_blocks: None })
    });
    watched.collect()
}

#[cfg(test)]
mod tests {
    use bitcoin::{Network, ScriptBuf, WPubkeyHash, constants::genesis_block, hashes::Hash};

    use super::{DepositStanding::*, *};
    use crate::tests::{block, pay};

    fn our_script() -> ScriptBuf {
        ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([5; 20]))
    }

    fn address(script: &Script) -> Option<String> {
        (*script == *our_script()).then(|| "ours".into())
    }

    /// A chain that can fork.
    struct Chain {
        deposits: DepositTracker,
        blocks: Vec<Block>,
        salt: u32,
    }

    impl Chain {
        fn new(depth: u32) -> Self {
            Self { deposits: DepositTracker::new(depth), blocks: vec![genesis_block(Network::Regtest)], salt: 0 }
        }

        fn mine(&mut self, txs: Vec<Transaction>) -> Vec<(u8, DepositStanding, u32)> {
            self.salt += 1;
            let block = block(self.blocks.last().unwrap().block_hash(), self.salt, txs);
            let height = self.blocks.len() as u32;
            let told = self.deposits.connected(&block, height, address);
            self.blocks.push(block);
            short(told)
        }

        fn undo(&mut self, blocks: usize) {
            self.blocks.truncate(self.blocks.len() - blocks);
        }

        /// Continues as another leader, from the committed deposits.
        fn takeover(&mut self) {
            let committed = self.deposits.watched.values().map(|watched| watched.deposit.clone()).collect();
            let known: Vec<_> = self
                .deposits
                .watched
                .values()
                .map(|watched| (watched.deposit.outpoint, watched.spends.clone()))
                .collect();
            let inputs = |txid| known.iter().find(|(outpoint, _)| outpoint.txid == txid).unwrap().1.clone();
            self.deposits = DepositTracker::load(self.deposits.depth, committed, inputs);
        }
    }

    #[test]
    fn a_deposit_returns_that_an_earlier_release_did_not_recognise_in_its_block() {
        let (mut deposits, mined) = (DepositTracker::new(1), block(BlockHash::all_zeros(), 1, vec![deposit(1)]));
        deposits.saw(&deposit(1), address);
        assert_eq!(short(deposits.connected(&mined, 1, |_| None)), [(1, Gone, 0)]);
        assert_eq!(short(deposits.scanned(&mined, 1, 1, address)), [(1, Mined, 1), (1, Confirmed, 1)]);
    }

    fn deposit(salt: u32) -> Transaction {
        pay(our_script(), u64::from(salt), salt)
    }

    /// Shortens deposits for comparison. Their amount is the salt.
    fn short(told: Vec<Deposit>) -> Vec<(u8, DepositStanding, u32)> {
        told.iter().map(|told| (told.amount_sat as u8, told.standing, told.confirmations)).collect()
    }

    #[test]
    fn a_deposit_is_reported_once_as_seen_mined_and_confirmed_across_takeovers() {
        let mut chain = Chain::new(3);
        assert_eq!(short(chain.deposits.saw(&deposit(1), address)), [(1, Unconfirmed, 0)]);
        assert_eq!(chain.deposits.saw(&deposit(1), address), []);
        chain.takeover();
        assert_eq!(chain.mine(vec![deposit(2), deposit(1)]), [(2, Mined, 1), (1, Mined, 1)]);
        chain.takeover();
        // Seeing it again changes nothing.
        assert_eq!(chain.deposits.saw(&deposit(1), address), []);
        assert_eq!(chain.mine(vec![]), []);
        chain.takeover();
        let mut told = chain.mine(vec![]);
        told.sort();
        assert_eq!(told, [(1, Confirmed, 3), (2, Confirmed, 3)]);
        for _ in 0..Deposit::WATCHED_BLOCKS {
            chain.takeover();
            assert_eq!(chain.mine(vec![]), []);
        }
        assert!(chain.deposits.watched.is_empty(), "nothing is kept for ever");
    }

    #[test]
    fn one_block_may_be_enough() {
        let mut chain = Chain::new(1);
        assert_eq!(chain.mine(vec![deposit(1)]), [(1, Mined, 1), (1, Confirmed, 1)]);
    }

    #[test]
    fn a_block_reward_is_confirmed_when_it_matures() {
        let mut chain = Chain::new(1);
        let mut coinbase = deposit(1);
        coinbase.input[0].previous_output = OutPoint::null();
        assert_eq!(chain.mine(vec![coinbase]), [(1, Mined, 1)]);
        for _ in 1..99 {
            assert_eq!(chain.mine(vec![]), []);
        }
        chain.takeover();
        assert_eq!(chain.mine(vec![]), [(1, Confirmed, 100)]);
    }

    #[test]
    fn a_reorganised_deposit_is_unconfirmed_until_it_is_mined_again() {
        let mut chain = Chain::new(2);
        assert_eq!(chain.mine(vec![deposit(1)]), [(1, Mined, 1)]);
        assert_eq!(chain.mine(vec![deposit(2)]), [(2, Mined, 1), (1, Confirmed, 2)]);
        chain.undo(2);
        chain.takeover();
        let mut told = chain.mine(vec![]);
        told.sort();
        assert_eq!(told, [(1, Unconfirmed, 0), (2, Unconfirmed, 0)]);
        chain.takeover();
        assert_eq!(chain.mine(vec![deposit(1)]), [(1, Mined, 1)]);
        assert_eq!(chain.mine(vec![]), [(1, Confirmed, 2)]);
        // The block that replaces its own contains the deposit as well.
        chain.undo(2);
        assert_eq!(chain.mine(vec![deposit(1)]), [(1, Unconfirmed, 0), (1, Mined, 1)]);
    }

    #[test]
    fn a_double_spent_deposit_is_gone_until_the_double_spend_is_undone() {
        let mut chain = Chain::new(2);
        chain.mine(vec![deposit(1)]);
        chain.undo(1);
        let mut thief = deposit(1);
        thief.output[0].script_pubkey = ScriptBuf::new();
        assert_eq!(chain.mine(vec![]), [(1, Unconfirmed, 0)]);
        chain.takeover();
        assert_eq!(chain.mine(vec![thief]), [(1, Gone, 0)]);
        chain.undo(1);
        chain.takeover();
        assert_eq!(chain.mine(vec![]), [(1, Unconfirmed, 0)]);
        assert_eq!(chain.mine(vec![deposit(1)]), [(1, Mined, 1)]);
    }

    #[test]
    fn a_rescan_reports_the_actual_number_of_confirmations() {
        let mut chain = Chain::new(2);
        let missed = block(BlockHash::all_zeros(), 9, vec![deposit(1)]);
        let told = short(chain.deposits.scanned(&missed, 5, 10, address));
        assert_eq!(told, [(1, Mined, 6), (1, Confirmed, 6)]);
        assert_eq!(chain.deposits.scanned(&missed, 5, 10, address), []);
    }
}
