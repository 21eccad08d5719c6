//! Follows closed channels through the blocks: which transaction has closed each, and what became of its outputs.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::{
    Block, BlockHash, OutPoint, Transaction, TxOut, Txid,
    hashes::{Hash, sha256},
};
use holdfast_proto::error::Error;

use super::bitcoind::Bitcoind;
use crate::rules::channel::{Bytes, Digest};

/// The relevant parts of the blocks read so far.
#[derive(Default)]
pub struct Chain {
    newest: Option<(u32, BlockHash)>,
    /// The transactions that spend a funding output, or an output of a followed transaction.
    spenders: HashMap<OutPoint, Arc<Mined>>,
    /// The transactions that have closed a channel, and those that spend their outputs.
    followed: HashMap<Txid, Generation>,
    /// By payment hash. Claiming a payment on chain reveals its preimage.
    pub preimages: BTreeMap<Digest, [u8; 32]>,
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

impl Chain {
    /// Reads the new blocks, and returns the height of the last one. `first` returns where to begin.
    pub fn read(
        &mut self,
        bitcoind: &Bitcoind,
        fundings: &HashSet<OutPoint>,
        first: impl FnOnce() -> Result<u32, Error>,
    ) -> Result<u32, Error> {
        if let Some((height, hash)) = self.newest
            && bitcoind.block_hash(height).ok() != Some(hash)
        {
            // A reorganisation has replaced it. That is rare, so all blocks are read again.
            *self = Self::default();
        }
        let next = match self.newest {
            Some((height, _)) => height + 1,
            None => first()?,
        };
        let tip = bitcoind.height()?;
        for height in next..=tip {
            let hash = bitcoind.block_hash(height)?;
            self.add(height, bitcoind.block(&hash)?, fundings);
            self.newest = Some((height, hash));
        }
        Ok(tip)
    }

    fn add(&mut self, height: u32, block: Block, fundings: &HashSet<OutPoint>) {
        for transaction in block.txdata {
            let mut generation = None;
            let mut spent = vec![];
            for input in &transaction.input {
                let next = match self.followed.get(&input.previous_output.txid) {
                    _ if fundings.contains(&input.previous_output) => Some(Generation::Closing),
                    Some(Generation::Closing) => Some(Generation::Second),
                    Some(Generation::Second) => None,
                    None => continue,
                };
                generation = generation.or(next);
                spent.push(input.previous_output);
                for preimage in input.witness.iter().filter_map(|element| <[u8; 32]>::try_from(element).ok()) {
                    self.preimages.insert(Bytes(sha256::Hash::hash(&preimage).to_byte_array()), preimage);
                }
            }
            if spent.is_empty() {
                continue;
            }
            if let Some(generation) = generation {
                self.followed.insert(transaction.compute_txid(), generation);
            }
            let mined = Arc::new(Mined { height, transaction });
            self.spenders.extend(spent.into_iter().map(|outpoint| (outpoint, Arc::clone(&mined))));
        }
    }

    pub fn spender(&self, outpoint: &OutPoint) -> Option<&Mined> {
        self.spenders.get(outpoint).map(|mined| &**mined)
    }

    /// The unspent outputs of the transaction that has closed a channel, and of those that spend its outputs, each with
    /// the height of its block.
    pub fn unspent(&self, closing: &Mined) -> BTreeMap<OutPoint, (TxOut, u32)> {
        let mut outputs = closing.outputs();
        let second: Vec<_> = outputs.iter().filter_map(|(outpoint, _)| self.spender(outpoint)).collect();
        outputs.extend(second.into_iter().flat_map(Mined::outputs));
        outputs.into_iter().filter(|(outpoint, _)| self.spender(outpoint).is_none()).collect()
    }
}

impl Mined {
    fn outputs(&self) -> Vec<(OutPoint, (TxOut, u32))> {
        let txid = self.transaction.compute_txid();
        let output = |(vout, output): (u32, &TxOut)| (OutPoint { txid, vout }, (output.clone(), self.height));
        (0..).zip(&self.transaction.output).map(output).collect()
    }
}
