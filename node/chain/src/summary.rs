//! Tells quickly whether a block concerns a channel, so that a thousand monitors need not search each block themselves.

use std::collections::HashSet;

use bitcoin::{Block, OutPoint, Transaction, Txid, hashes::Hash};

/// The transactions of a block and the outputs that they spend, in a twentieth of its size.
pub struct BlockSummary {
    /// Sorted fingerprints.
    marks: Vec<u64>,
}

/// Stands for all outputs of a transaction.
const CREATED: u32 = u32::MAX;

impl BlockSummary {
    pub fn of(block: &Block) -> Self {
        let created = block.txdata.iter().map(|tx| mark(tx.compute_txid(), CREATED));
        let inputs = block.txdata.iter().flat_map(|tx| &tx.input);
        let spent = inputs.map(|input| mark(input.previous_output.txid, input.previous_output.vout));
        let mut marks: Vec<u64> = created.chain(spent).collect();
        marks.sort_unstable();
        Self { marks }
    }

    /// Whether the block may create or spend the output. It never wrongly says no.
    pub fn touches(&self, output: &OutPoint) -> bool {
        [CREATED, output.vout].iter().any(|vout| self.marks.binary_search(&mark(output.txid, *vout)).is_ok())
    }
}

fn mark(txid: Txid, vout: u32) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = txid.to_byte_array();
    u64::from_le_bytes([a, b, c, d, e, f, g, h]) ^ u64::from(vout)
}

/// The transactions that create or spend one of the outputs, and their descendants, with their places in the block. LDK's
/// monitors ignore all others.
pub fn touching<'a>(block: &'a Block, outputs: &HashSet<OutPoint>) -> Vec<(usize, &'a Transaction)> {
    let creators: HashSet<Txid> = outputs.iter().map(|output| output.txid).collect();
    let mut found = HashSet::new();
    let touches = |(_, tx): &(usize, &Transaction)| {
        let (txid, mut spent) = (tx.compute_txid(), tx.input.iter().map(|input| &input.previous_output));
        let touches = creators.contains(&txid) || spent.any(|one| outputs.contains(one) || found.contains(&one.txid));
        found.extend(touches.then_some(txid));
        touches
    };
    block.txdata.iter().enumerate().filter(touches).collect()
}

#[cfg(test)]
mod tests {
    use bitcoin::{Network, TxIn, constants::genesis_block};

    use super::*;

    #[test]
    fn a_block_concerns_whoever_watches_an_output_that_it_creates_or_spends() {
        let mut block = genesis_block(Network::Regtest);
        let output = |tx: &Transaction, vout| OutPoint { txid: tx.compute_txid(), vout };
        let coinbase = block.txdata[0].clone();
        let spend = |previous_output| Transaction {
            input: vec![TxIn { previous_output, ..TxIn::default() }],
            ..coinbase.clone()
        };
        let old = spend(output(&coinbase, 9));
        let (commitment, sibling) = (spend(output(&old, 0)), spend(output(&old, 1)));
        let claim = spend(output(&commitment, 3));
        let justice = spend(output(&claim, 0));
        block.txdata.extend([commitment, sibling.clone(), claim, justice]);

        let cases = [(output(&old, 0), vec![1, 3, 4]), (output(&sibling, 5), vec![2]), (output(&old, 2), vec![])];
        for (watched, places) in cases {
            let found: Vec<usize> = touching(&block, &[watched].into()).into_iter().map(|(place, _)| place).collect();
            assert_eq!((BlockSummary::of(&block).touches(&watched), &found), (!places.is_empty(), &places));
        }
    }
}
