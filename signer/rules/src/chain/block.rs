//! A block that the leader shows.

use std::collections::HashMap;

use bitcoin::{BlockHash, OutPoint, Transaction, Txid, block::Header, merkle_tree::calculate_root};

use crate::{Refusal, Rule};

/// A block whose transactions match its header, indexed so that each channel can look up its own.
pub struct Block {
    pub(super) header: Header,
    pub(super) hash: BlockHash,
    pub(super) transactions: HashMap<Txid, Transaction>,
    /// The outputs that the transactions spend, and by which of them.
    pub(super) spends: HashMap<OutPoint, Txid>,
}

impl Block {
    /// `chain`. A block without any transaction is only a header.
    pub fn new(height: u32, block: bitcoin::Block) -> Result<Self, Refusal> {
        let txids: Vec<Txid> = block.txdata.iter().map(Transaction::compute_txid).collect();
        if !txids.is_empty() {
            let root = calculate_root(txids.iter().map(|txid| txid.to_raw_hash()));
            if root != Some(block.header.merkle_root.to_raw_hash()) {
                return Rule::Chain.refuse(format!("the transactions of block {height} do not match its header"));
            }
            check_coinbase(height, &block)?;
        }
        let (header, hash, mut spends) = (block.header, block.block_hash(), HashMap::new());
        for (transaction, txid) in block.txdata.iter().zip(&txids) {
            spends.extend(transaction.input.iter().map(|input| (input.previous_output, *txid)));
        }
        Ok(Self { header, hash, transactions: txids.into_iter().zip(block.txdata).collect(), spends })
    }

    /// Whether this is only a header.
    pub(super) fn is_bare(&self) -> bool {
        self.transactions.is_empty()
    }
}

/// The coinbase states the height (BIP 34). Without it, a replica could pass off inner nodes of the Merkle tree as
/// transactions, and so hide the real ones.
fn check_coinbase(height: u32, block: &bitcoin::Block) -> Result<(), Refusal> {
    let states_it = match block.bip34_block_height() {
        Ok(stated) => stated == u64::from(height),
        // Heights up to 16 are encoded in another way. Only test networks state them.
        Err(_) => height <= 16,
    };
    match states_it && block.coinbase().is_some_and(|first| first.is_coinbase()) {
        true => Ok(()),
        false => Rule::Chain.refuse(format!("the coinbase of block {height} does not state this height")),
    }
}
