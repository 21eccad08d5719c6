//! A simulated chain that can reorganise, with one mempool. Of conflicting transactions, the mempool keeps the first.

use std::{
    collections::HashMap,
    future::ready,
    mem,
    sync::{Arc, Mutex},
};

use bitcoin::{
    Amount, Block, BlockHash, Network, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Txid, Witness, Work,
    absolute::LockTime, block, constants::genesis_block, hashes::Hash, relative, transaction::Version,
};
use lightning::chain::{BestBlock, chaininterface::BroadcasterInterface};
use lightning_block_sync::{AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource};

pub struct Chain {
    blocks: Vec<Block>,
    mempool: Vec<Transaction>,
    known: HashMap<Txid, Known>,
    spent: HashMap<OutPoint, Txid>,
    faucet: u32,
    /// Disconnected blocks and their parents.
    undone: HashMap<BlockHash, (Block, BestBlock)>,
    /// The number of reorganisations. It gives the blocks of each branch other hashes.
    branch: u32,
}

struct Known {
    tx: Transaction,
    height: Option<u32>,
}

impl Chain {
    pub fn new() -> Self {
        let blocks = vec![genesis_block(Network::Regtest)];
        let undone = HashMap::new();
        Self { blocks, mempool: vec![], known: HashMap::new(), spent: HashMap::new(), faucet: 0, undone, branch: 0 }
    }

    pub fn height(&self) -> u32 {
        self.blocks.len() as u32 - 1
    }

    pub fn tip(&self) -> BestBlock {
        self.at(self.height())
    }

    fn at(&self, height: u32) -> BestBlock {
        BestBlock::new(self.hash(height), height)
    }

    /// The last block that a node whose tip is `tip` has in common with the chain.
    pub fn fork_point(&self, mut tip: BestBlock) -> BestBlock {
        while tip.height > self.height() || self.hash(tip.height) != tip.block_hash {
            tip = self.undone[&tip.block_hash].1;
        }
        tip
    }

    pub fn block(&self, height: u32) -> &Block {
        &self.blocks[height as usize]
    }

    pub fn hash(&self, height: u32) -> BlockHash {
        self.block(height).block_hash()
    }

    /// The best chain, from the first block on.
    pub fn hashes(&self) -> Vec<BlockHash> {
        let parents = self.blocks.iter().skip(1).map(|block| block.header.prev_blockhash);
        parents.chain([self.tip().block_hash]).collect()
    }

    /// A block of the best chain, or one that was disconnected.
    pub fn any_block(&self, hash: BlockHash) -> &Block {
        self.position(hash).map_or_else(|| &self.undone[&hash].0, |height| &self.blocks[height])
    }

    fn position(&self, hash: BlockHash) -> Option<usize> {
        let as_parent = || self.blocks[1..].iter().rposition(|block| block.header.prev_blockhash == hash);
        if hash == self.tip().block_hash { Some(self.blocks.len() - 1) } else { as_parent() }
    }

    /// A transaction that pays `value` to `script` out of thin air. It still has to be submitted.
    pub fn fund(&mut self, script: ScriptBuf, value: Amount) -> Transaction {
        self.faucet += 1;
        let input = TxIn {
            previous_output: OutPoint { txid: faucet(), vout: self.faucet },
            script_sig: ScriptBuf::new(),
            sequence: Sequence::MAX,
            witness: Witness::from_slice(&[[1; 64]]),
        };
        let output = vec![TxOut { script_pubkey: script, value }];
        Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output }
    }

    /// Adds a transaction to the mempool, unless it is not final yet, or an input is unknown or spent.
    pub fn submit(&mut self, tx: &Transaction) -> bool {
        let txid = tx.compute_txid();
        if self.known.contains_key(&txid) {
            return true;
        }
        if !tx.input.iter().all(|input| self.spendable(tx, input)) {
            return false;
        }
        for input in &tx.input {
            self.spent.insert(input.previous_output, txid);
        }
        self.known.insert(txid, Known { tx: tx.clone(), height: None });
        self.mempool.push(tx.clone());
        true
    }

    fn spendable(&self, tx: &Transaction, input: &TxIn) -> bool {
        let next = self.height() + 1;
        if let LockTime::Blocks(height) = tx.lock_time
            && input.sequence != Sequence::MAX
            && height.to_consensus_u32() >= next
        {
            return false;
        }
        let parent = input.previous_output;
        if self.spent.contains_key(&parent) {
            return false;
        }
        if parent.txid == faucet() {
            return true;
        }
        let Some(known) = self.known.get(&parent.txid) else { return false };
        match input.sequence.to_relative_lock_time() {
            Some(relative::LockTime::Blocks(n)) if n.value() > 0 => {
                known.height.is_some_and(|height| height + u32::from(n.value()) <= next)
            }
            _ => true,
        }
    }

    /// Mines a block from the whole mempool.
    pub fn mine(&mut self) {
        self.mine_some(|| true);
    }

    /// Takes everything out of the mempool, as if it had never been sent.
    pub fn withhold(&mut self) -> Vec<Transaction> {
        let withheld = mem::take(&mut self.mempool);
        for tx in &withheld {
            self.known.remove(&tx.compute_txid());
            for input in &tx.input {
                self.spent.remove(&input.previous_output);
            }
        }
        withheld
    }

    /// Disconnects the last `depth` blocks, and mines one more than that. The transactions of the old blocks get into
    /// the new ones sooner or later, as `take` decides. None is replaced by a conflicting one.
    pub fn reorganise(&mut self, depth: u32, mut take: impl FnMut() -> bool) {
        let kept = self.height() - depth;
        for height in kept + 1..=self.height() {
            self.undone.insert(self.hash(height), (self.block(height).clone(), self.at(height - 1)));
        }
        let undone = self.blocks.drain(kept as usize + 1..);
        let undone: Vec<_> = undone.flat_map(|block| block.txdata.into_iter().skip(COINBASES)).collect();
        for tx in &undone {
            if let Some(known) = self.known.get_mut(&tx.compute_txid()) {
                known.height = None;
            }
        }
        // Parents first, as before.
        let later = mem::replace(&mut self.mempool, undone);
        self.mempool.extend(later);
        self.branch += 1;
        (0..=depth).for_each(|_| self.mine_some(&mut take));
    }

    /// Whether a transaction may be in the next block: its parents are mined, and its locktimes have passed.
    fn minable(&self, tx: &Transaction, next: u32) -> bool {
        let locked = |input: &TxIn| match tx.lock_time {
            LockTime::Blocks(height) => input.sequence != Sequence::MAX && height.to_consensus_u32() >= next,
            LockTime::Seconds(_) => false,
        };
        tx.input.iter().all(|input| {
            let parent = input.previous_output.txid;
            let waits = match input.sequence.to_relative_lock_time() {
                Some(relative::LockTime::Blocks(blocks)) => u32::from(blocks.value()),
                _ => 0,
            };
            let height =
                if parent == faucet() { Some(0) } else { self.known.get(&parent).and_then(|known| known.height) };
            !locked(input) && height.is_some_and(|height| height + waits <= next)
        })
    }

    fn mine_some(&mut self, mut take: impl FnMut() -> bool) {
        let height = self.height() + 1;
        let mut block = genesis_block(Network::Regtest);
        block.header.version = block::Version::TWO;
        block.header.prev_blockhash = self.hash(self.height());
        block.header.time = 1_700_000_000 + height * 600;
        block.txdata = vec![self.coinbase(height)];
        for tx in mem::take(&mut self.mempool) {
            if self.minable(&tx, height) && take() {
                if let Some(known) = self.known.get_mut(&tx.compute_txid()) {
                    known.height = Some(height);
                }
                block.txdata.push(tx);
            } else {
                self.mempool.push(tx);
            }
        }
        // The node checks the witnesses.
        let commitment = Block::compute_witness_commitment(&block.witness_root().unwrap(), &[0; 32]);
        let script = [&[0x6a, 0x24, 0xaa, 0x21, 0xa9, 0xed][..], &commitment[..]].concat();
        block.txdata[0].output.push(TxOut { value: Amount::ZERO, script_pubkey: script.into() });
        block.txdata[0].input[0].witness.push([0; 32]);
        // The signer checks the work.
        block.header.merkle_root = block.compute_merkle_root().unwrap();
        while block.header.validate_pow(block.header.target()).is_err() {
            block.header.nonce += 1;
        }
        self.blocks.push(block);
    }

    /// Differs between branches.
    fn coinbase(&self, height: u32) -> Transaction {
        let script_sig = ScriptBuf::builder().push_int(height.into()).push_int(self.branch.into()).into_script();
        let input = TxIn { script_sig, ..TxIn::default() };
        let output = TxOut { value: Amount::ZERO, script_pubkey: ScriptBuf::new() };
        Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output: vec![output] }
    }

    /// Whether a transaction is in the mempool or a block.
    pub fn knows(&self, txid: &Txid) -> bool {
        self.known.contains_key(txid)
    }

    pub fn unconfirmed(&self, txid: Txid) -> Option<&Transaction> {
        self.known.get(&txid).filter(|known| known.height.is_none()).map(|known| &known.tx)
    }

    pub fn height_of(&self, txid: &Txid) -> Option<u32> {
        self.known.get(txid).and_then(|known| known.height)
    }

    pub fn output(&self, outpoint: &OutPoint) -> Option<TxOut> {
        self.known.get(&outpoint.txid)?.tx.output.get(outpoint.vout as usize).cloned()
    }

    /// All outputs that neither a block nor the mempool spends.
    pub fn unspent(&self) -> Vec<TxOut> {
        let outputs = self
            .known
            .iter()
            .flat_map(|(txid, known)| (0..).map(|vout| OutPoint::new(*txid, vout)).zip(&known.tx.output));
        outputs.filter(|(outpoint, _)| !self.spent.contains_key(outpoint)).map(|(_, output)| output.clone()).collect()
    }

    /// The value of the unspent outputs whose script `is_owned`.
    pub fn owned_sat(&self, is_owned: impl Fn(&ScriptBuf) -> bool) -> u64 {
        self.unspent().iter().filter(|output| is_owned(&output.script_pubkey)).map(|output| output.value.to_sat()).sum()
    }

    pub fn spender(&self, outpoint: &OutPoint) -> Option<&Transaction> {
        self.spent.get(outpoint).map(|txid| &self.known[txid].tx)
    }
}

/// Each block begins with one.
const COINBASES: usize = 1;

fn faucet() -> Txid {
    Txid::from_byte_array([0xfa; 32])
}

/// A broadcaster that submits transactions immediately.
pub struct Direct(pub Arc<Mutex<Chain>>);

impl BroadcasterInterface for Direct {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        let mut chain = self.0.lock().unwrap();
        for tx in transactions {
            chain.submit(tx);
        }
    }
}

/// The chain as bitcoind would show it.
pub struct Source(pub Arc<Mutex<Chain>>);

impl BlockSource for Source {
    fn get_header<'a>(&'a self, hash: &'a BlockHash, _: Option<u32>) -> AsyncBlockSourceResult<'a, BlockHeaderData> {
        let chain = self.0.lock().unwrap();
        let (header, height) = match chain.position(*hash) {
            Some(height) => (chain.blocks[height].header, height as u32),
            None => (chain.undone[hash].0.header, chain.undone[hash].1.height + 1),
        };
        // Each block of regtest has a work of 2.
        let chainwork = Work::from_unprefixed_hex(&format!("{:x}", 2 * (height + 1))).unwrap();
        Box::pin(ready(Ok(BlockHeaderData { header, height, chainwork })))
    }

    fn get_block<'a>(&'a self, hash: &'a BlockHash) -> AsyncBlockSourceResult<'a, BlockData> {
        Box::pin(ready(Ok(BlockData::FullBlock(self.0.lock().unwrap().any_block(*hash).clone()))))
    }

    fn get_best_block(&self) -> AsyncBlockSourceResult<'_, (BlockHash, Option<u32>)> {
        let tip = self.0.lock().unwrap().tip();
        Box::pin(ready(Ok((tip.block_hash, Some(tip.height)))))
    }
}
