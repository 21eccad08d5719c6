//! The proofs that the wallet's transactions are mined.

use bitcoin::{BlockHash, Txid, hashes::Hash};
use holdfast_store::postgres::{MinedAt, PgReader, ProofRow};

use crate::server::{Server, open};

#[tokio::test(flavor = "multi_thread")]
async fn p3_a_proof_is_missing_after_a_rescan_or_a_reorganisation_until_the_leader_replaces_it() {
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let [ours, fork] = [1, 2].map(|number| BlockHash::hash(&[number]));
    let known = MinedAt { txid: Txid::hash(&[1]), height: 10, block_hash: Some(ours) };
    let settled = MinedAt { block_hash: None, ..known };
    let rescanned = MinedAt { txid: Txid::hash(&[2]), ..known };
    let reorganised = MinedAt { block_hash: Some(fork), ..known };
    let moved = MinedAt { height: 11, ..settled };
    let all = [rescanned, known, reorganised, settled, moved];
    assert_eq!(reader.without_proof(&all).await.unwrap(), all);

    let row = ProofRow { block_hash: ours, txids: vec![known.txid], proof: vec![7] };
    reader.store_block_proof(1, 10, &row).await.unwrap();
    assert_eq!(reader.without_proof(&all).await.unwrap(), [rescanned, reorganised, moved]);

    let next = ProofRow { block_hash: fork, ..row.clone() };
    reader.store_block_proof(0, 10, &next).await.unwrap();
    assert_eq!(reader.block_proof(10).await.unwrap(), Some(row), "a stale leader stores nothing");
    assert!(reader.is_newest_term(1).await.unwrap() && !reader.is_newest_term(0).await.unwrap());
    reader.store_block_proof(1, 10, &next).await.unwrap();
    assert_eq!(reader.without_proof(&all).await.unwrap(), [rescanned, known, moved]);
}
