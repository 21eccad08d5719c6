//! Follows closed channels through the blocks: which transaction has closed each, and what became of its outputs.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::{
    Block, BlockHash, OutPoint, Script, Transaction, TxIn, TxOut, Txid,
    hashes::{Hash, sha256},
};
use holdfast_proto::error::Error;
use holdfast_signer_rules::channel::{Bytes, Digest};

use super::{claims::Recalled, reserve::Coins};
use crate::bitcoind::Bitcoind;

/// The relevant parts of the blocks read so far: all from some height on, and single older ones.
#[derive(Default)]
pub struct Chain {
    /// From this block on, all were read.
    first: u32,
    /// The newest of them.
    hashes: BTreeMap<u32, BlockHash>,
    singles: BTreeSet<u32>,
    /// The transactions that spend a funding output, or an output of a followed transaction.
    spenders: HashMap<OutPoint, Arc<Mined>>,
    /// The transactions that have closed a channel, and those that spend their outputs, with their heights.
    followed: HashMap<Txid, (Generation, u32)>,
    /// Outputs of followed transactions that were spent in a block that was not read.
    gone: HashSet<OutPoint>,
    /// By payment hash. Claiming a payment on chain reveals its preimage.
    pub(super) preimages: BTreeMap<Digest, [u8; 32]>,
    pub reserve: Coins,
    /// The blocks with unspent second-level outputs of old closes. Their search takes minutes, so it runs once.
    pub(super) unswept: Option<BTreeSet<u32>>,
    seconds: BTreeSet<u32>,
    /// Carries [`super::Outlook::due_since`] to the next round.
    pub(super) due_since: BTreeMap<OutPoint, u32>,
    /// By revoked commitment.
    pub(super) recalled: RefCell<HashMap<Txid, Recalled>>,
}

/// What to look for in a block.
pub(super) struct Wanted<'a> {
    /// Whether an input spends the funding output of a channel.
    pub closes: &'a dyn Fn(&TxIn) -> bool,
    pub reserve: &'a Script,
}

/// A transaction in a block.
#[derive(Debug)]
pub struct Mined {
    pub height: u32,
    pub transaction: Transaction,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Generation {
    Closing,
    Second,
}

/// After a deeper reorganisation, all blocks are read again.
const KEPT: usize = 144;

impl Chain {
    /// Forgets the blocks that a reorganisation has replaced.
    pub(super) fn undo_replaced(&mut self, bitcoind: &Bitcoind) -> Result<(), Error> {
        let Some((oldest, newest)) = self.hashes.keys().next().copied().zip(self.newest()) else { return Ok(()) };
        let best = bitcoind.block_hashes(oldest..=newest)?;
        let common = self.hashes.values().zip(&best).take_while(|(read, best)| read == best).count() as u32;
        let replaced = if common == 0 { 0 } else { oldest + common };
        self.hashes.retain(|height, _| *height < replaced);
        self.singles.retain(|height| *height < replaced);
        self.seconds.retain(|height| *height < replaced);
        self.spenders.retain(|_, mined| mined.height < replaced);
        self.followed.retain(|_, (_, height)| *height < replaced);
        self.gone.retain(|outpoint| self.followed.contains_key(&outpoint.txid));
        Ok(())
    }

    /// Reads one block in which a channel was closed. That is enough to find the unspent outputs of the close.
    pub(super) fn read_single(&mut self, bitcoind: &Bitcoind, wanted: &Wanted<'_>, height: u32) -> Result<(), Error> {
        let comes_next = self.newest().is_some_and(|newest| newest < height);
        if comes_next || self.singles.contains(&height) {
            return Ok(());
        }
        self.read_part(bitcoind, wanted, height, |_, input| (wanted.closes)(input))?;
        self.singles.insert(height);
        Ok(())
    }

    /// Reads one block with second-level transactions. Their closes must have been read.
    pub(super) fn read_second(&mut self, bitcoind: &Bitcoind, wanted: &Wanted<'_>, height: u32) -> Result<(), Error> {
        if !self.seconds.contains(&height) {
            self.read_part(bitcoind, wanted, height, |chain, input| {
                matches!(chain.followed.get(&input.previous_output.txid), Some((Generation::Closing, _)))
            })?;
            self.seconds.insert(height);
        }
        Ok(())
    }

    /// Follows the transactions of one block that have such an input, and asks which of their outputs are left.
    fn read_part(
        &mut self,
        bitcoind: &Bitcoind,
        wanted: &Wanted<'_>,
        height: u32,
        is_wanted: impl Fn(&Self, &TxIn) -> bool,
    ) -> Result<(), Error> {
        let mut block = bitcoind.block(&bitcoind.block_hash(height)?)?;
        block.txdata.retain(|transaction| transaction.input.iter().any(|input| is_wanted(self, input)));
        let outputs = block.txdata.iter().flat_map(|transaction| outputs(transaction, height));
        let outpoints: Vec<_> = outputs.map(|(outpoint, _)| outpoint).collect();
        let unspent = bitcoind.unspent(&outpoints)?;
        let spent = outpoints.into_iter().zip(unspent).filter(|(_, output)| output.is_none());
        self.gone.extend(spent.map(|(outpoint, _)| outpoint).filter(|spent| !self.spenders.contains_key(spent)));
        // The blocks after it may have been read before anything of it was followed.
        if block.txdata.iter().any(|transaction| !self.followed.contains_key(&transaction.compute_txid())) {
            self.first = u32::MAX;
        }
        self.add(height, block, wanted);
        Ok(())
    }

    /// Reads the blocks from `first` to `tip` that were not read yet, and none below `oldest`.
    pub(super) fn read(
        &mut self,
        bitcoind: &Bitcoind,
        wanted: &Wanted<'_>,
        (oldest, first, tip): (u32, u32, u32),
    ) -> Result<(), Error> {
        let unread = self.newest().map(|newest| newest + 1);
        let next = match unread {
            Some(unread) if self.first <= first.max(oldest) && oldest <= unread => unread,
            _ => {
                self.hashes.clear();
                self.first = first.min(unread.unwrap_or(first)).max(oldest);
                self.first
            }
        };
        for (height, hash) in (next..).zip(bitcoind.block_hashes(next..=tip)?) {
            self.add(height, bitcoind.block(&hash)?, wanted);
            self.hashes.insert(height, hash);
            if self.hashes.len() > KEPT {
                self.hashes.pop_first();
            }
        }
        Ok(())
    }

    fn newest(&self) -> Option<u32> {
        self.hashes.keys().next_back().copied()
    }

    fn add(&mut self, height: u32, block: Block, wanted: &Wanted<'_>) {
        for transaction in block.txdata {
            self.reserve.see(&transaction, wanted.reserve, height);
            let mut generation = None;
            let mut spent = vec![];
            for input in &transaction.input {
                let next = match self.followed.get(&input.previous_output.txid) {
                    _ if (wanted.closes)(input) => Some(Generation::Closing),
                    Some((Generation::Closing, _)) => Some(Generation::Second),
                    Some((Generation::Second, _)) => None,
                    None => continue,
                };
                generation = generation.or(next);
                spent.push(input.previous_output);
                self.gone.remove(&input.previous_output);
                for preimage in input.witness.iter().filter_map(|element| <[u8; 32]>::try_from(element).ok()) {
                    self.preimages.insert(Bytes(sha256::Hash::hash(&preimage).to_byte_array()), preimage);
                }
            }
            if spent.is_empty() {
                continue;
            }
            if let Some(generation) = generation {
                self.followed.insert(transaction.compute_txid(), (generation, height));
            }
            let mined = Arc::new(Mined { height, transaction });
            self.spenders.extend(spent.into_iter().map(|outpoint| (outpoint, Arc::clone(&mined))));
        }
    }

    pub(super) fn spender(&self, outpoint: &OutPoint) -> Option<&Mined> {
        self.spenders.get(outpoint).map(|mined| &**mined)
    }

    /// The unspent outputs of the transaction that has closed a channel, and of those that spend its outputs, each with
    /// the height of its block.
    pub(super) fn unspent(&self, closing: &Mined) -> BTreeMap<OutPoint, (TxOut, u32)> {
        let mut all = outputs(&closing.transaction, closing.height);
        let mut second: Vec<_> = all.iter().filter_map(|(outpoint, _)| self.spender(outpoint)).collect();
        // One transaction may spend hundreds of them.
        second.sort_by_key(|mined| std::ptr::from_ref(*mined));
        second.dedup_by_key(|mined| std::ptr::from_ref(*mined));
        all.extend(second.into_iter().flat_map(|mined| outputs(&mined.transaction, mined.height)));
        all.into_iter()
            .filter(|(outpoint, _)| self.spender(outpoint).is_none() && !self.gone.contains(outpoint))
            .collect()
    }
}

fn outputs(transaction: &Transaction, height: u32) -> Vec<(OutPoint, (TxOut, u32))> {
    let txid = transaction.compute_txid();
    let output = |(vout, output): (u32, &TxOut)| (OutPoint { txid, vout }, (output.clone(), height));
    (0..).zip(&transaction.output).map(output).collect()
}
