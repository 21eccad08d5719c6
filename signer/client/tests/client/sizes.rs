//! Wallet transactions whose coins come from very large transactions, over gRPC.

use std::time::Duration;

use bitcoin::{
    Amount, CompressedPublicKey, OutPoint, Psbt, ScriptBuf, Transaction, TxIn, TxOut, Witness, absolute::LockTime,
    transaction::Version,
};
use holdfast_proto::identity::Role;
use holdfast_signer::keys::NodeKeys;
use holdfast_signer_client::{Destinations, Error, RemoteKeys, announce_term};
use zeroize::Zeroizing;

use super::signer::{SEED, Server, TERM};

#[test]
fn deposits_from_batched_payouts_are_spent_together() {
    let server = Server::start();
    let (config, credentials) = (server.config(Duration::from_secs(20)), server.credentials(Role::Replica));
    announce_term(&config, &credentials, TERM).unwrap();
    let keys = RemoteKeys::connect(config, credentials, TERM, Destinations::Signer).unwrap();
    // An answer above 4 MiB; a request above 8 MiB; and witnesses, which prove nothing to the signer.
    for (deposits, bytes, witness_bytes) in [(200, 25_000, 0), (200, 99_000, 0), (100, 1_000, 390_000)] {
        let psbt = sweep(deposits, bytes, witness_bytes);
        let signed = keys.sign_wallet_psbt(&psbt).unwrap();
        assert!(signed.inputs.iter().all(|input| input.partial_sigs.len() == 1));
    }
    let error = keys.sign_wallet_psbt(&sweep(400, 99_000, 0)).unwrap_err();
    assert!(matches!(&error, Error::Misuse { why, .. } if why.contains("fewer UTXOs")), "{error}");
}

/// Spends deposits whose transactions have about this many bytes, and a witness of this size.
fn sweep(deposits: u32, bytes: usize, witness_bytes: usize) -> Psbt {
    let keys = NodeKeys::new(Zeroizing::new(SEED), bitcoin::Network::Regtest).unwrap();
    let (key, source) = keys.wallet().first_key();
    let script_pubkey = ScriptBuf::new_p2wpkh(&CompressedPublicKey(key).wpubkey_hash());
    let ours = |sat| TxOut { value: Amount::from_sat(sat), script_pubkey: script_pubkey.clone() };
    let payout = |number| Transaction {
        version: Version::TWO,
        lock_time: LockTime::from_consensus(number),
        input: vec![TxIn { witness: Witness::from_slice(&[vec![0; witness_bytes]]), ..TxIn::default() }],
        output: vec![ours(100_000), TxOut { value: Amount::ZERO, script_pubkey: vec![0; bytes].into() }],
    };
    let payouts: Vec<_> = (0..deposits).map(payout).collect();
    let input =
        |payout: &Transaction| TxIn { previous_output: OutPoint::new(payout.compute_txid(), 0), ..TxIn::default() };
    let transaction = Transaction {
        version: Version::TWO,
        lock_time: LockTime::ZERO,
        input: payouts.iter().map(input).collect(),
        output: vec![TxOut {
            script_pubkey: keys.wallet().first_change_script(),
            ..ours(u64::from(deposits) * 99_900)
        }],
    };
    let mut psbt = Psbt::from_unsigned_tx(transaction).unwrap();
    for (input, payout) in psbt.inputs.iter_mut().zip(payouts) {
        input.non_witness_utxo = Some(payout);
        input.bip32_derivation.insert(key, source.clone());
    }
    psbt
}
