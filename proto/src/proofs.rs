//! Proofs that a transaction is mined. The signers sign their newest block, headers lead from there to the
//! transaction's block, and a [`BlockProof`] leads from that block's header to the transaction.

use bitcoin::{
    Block, BlockHash, MerkleBlock, Network, Transaction, Txid, consensus,
    hashes::{Hash, sha256},
};

/// The most transactions in one `ProveTransactionsRequest`.
pub const PROVED_AT_ONCE: usize = 100;
/// The most headers in one `GetBlockHeadersResponse`.
pub const HEADERS_AT_ONCE: u32 = 500;

/// Returns what the node key signs for a tip. Like that of a [receipt](crate::receipts), no other call signs this digest.
pub fn tip_digest(network: Network, height: u32, hash: BlockHash) -> [u8; 32] {
    let (chain, height) = (network.chain_hash().to_bytes(), height.to_be_bytes());
    let parts: [&[u8]; 4] = [b"holdfast tip v1\0", &chain, &height, hash.as_byte_array()];
    sha256::Hash::hash(&parts.concat()).to_byte_array()
}

/// Some transactions of a block, with Merkle branches that have been verified.
#[derive(Debug, PartialEq, Eq)]
pub struct BlockProof {
    pub block_hash: BlockHash,
    pub txids: Vec<Txid>,
}

impl BlockProof {
    /// Encodes the proof for the transactions of a block that `is_wanted` selects: a `merkleblock` of BIP 37, and the coinbase.
    pub fn encode(block: &Block, is_wanted: impl Fn(&Txid) -> bool) -> Option<Vec<u8>> {
        let coinbase = block.txdata.first()?;
        let first = coinbase.compute_txid();
        let branches = MerkleBlock::from_block_with_predicate(block, |txid| *txid == first || is_wanted(txid));
        Some(consensus::serialize(&(branches, coinbase.clone())))
    }

    /// Returns `None` unless the branches lead to the header, and include the coinbase.
    ///
    /// A header does not say how deep its tree is, and a transaction of 64 bytes looks like a node of that tree. So half
    /// of one could pass for a txid. But all branches of a `merkleblock` are equally long, and no node looks like a coinbase.
    pub fn verify(bytes: &[u8]) -> Option<Self> {
        let (branches, coinbase): (MerkleBlock, Transaction) = consensus::deserialize(bytes).ok()?;
        let (mut txids, mut positions) = (Vec::new(), Vec::new());
        branches.extract_matches(&mut txids, &mut positions).ok()?;
        let has_coinbase = positions.first() == Some(&0) && txids.first() == Some(&coinbase.compute_txid());
        (has_coinbase && coinbase.is_coinbase()).then(|| Self { block_hash: branches.header.block_hash(), txids })
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, OutPoint, ScriptBuf, TxIn, TxMerkleNode, TxOut, constants::genesis_block};

    use super::*;

    /// Returns a block with a coinbase and a transaction of 64 bytes.
    fn block() -> Block {
        let mut block = genesis_block(Network::Regtest);
        let input = vec![TxIn { previous_output: OutPoint::new(Txid::hash(&[1]), 0), ..TxIn::default() }];
        let output = vec![TxOut { value: Amount::ZERO, script_pubkey: ScriptBuf::from(vec![0; 4]) }];
        block.txdata.push(Transaction { input, output, ..block.txdata[0].clone() });
        block.header.merkle_root = block.compute_merkle_root().unwrap();
        block
    }

    #[test]
    fn a_proof_holds_only_for_its_own_header() {
        let mut block = block();
        let txids = Vec::from_iter(block.txdata.iter().map(Transaction::compute_txid));
        let proof = BlockProof::encode(&block, |txid| *txid == txids[1]).unwrap();
        assert_eq!(BlockProof::verify(&proof), Some(BlockProof { block_hash: block.block_hash(), txids }));
        assert_eq!(BlockProof::verify(&proof[1..]), None);
        block.txdata[1].output[0].value = Amount::ONE_BTC;
        assert_eq!(BlockProof::verify(&BlockProof::encode(&block, |_| true).unwrap()), None);
    }

    #[test]
    fn half_of_a_short_transaction_does_not_pass_for_a_txid() {
        let block = block();
        let short = consensus::serialize(&block.txdata[1]);
        let halves = [&short[..32], &short[32..]].map(|half| Txid::from_slice(half).unwrap());
        // A tree of four leaves, whose left half is the coinbase's txid.
        let leaves = [block.txdata[0].compute_txid(), halves[0], halves[1]];
        let hashes = Vec::from(leaves.map(|txid| TxMerkleNode::from_raw_hash(txid.to_raw_hash())));
        let deeper = consensus::serialize(&(block.header, 4_u32, hashes, vec![0b1_0101_u8]));
        let (mut txids, mut positions) = (Vec::new(), Vec::new());
        consensus::deserialize::<MerkleBlock>(&deeper).unwrap().extract_matches(&mut txids, &mut positions).unwrap();
        assert_eq!(txids, [halves[1]], "BIP 37 alone accepts it");
        assert_eq!(BlockProof::verify(&[deeper, consensus::serialize(&block.txdata[0])].concat()), None);
    }
}
