//! A replica gets no signature of a cold wallet without the signers' confirmation.

use bitcoin::{
    Amount, Network, Psbt, ScriptBuf, Transaction, TxIn, TxOut, Txid, Witness,
    absolute::LockTime,
    hashes::Hash,
    secp256k1::{self, Secp256k1},
    transaction::Version,
};
use holdfast_proto::fundings::{FundingId, digest};

use super::{
    pins::{OURS, THIEFS, exit, pins, secret},
    *,
};

const SIGNATURE: [u8; 64] = [0xab; 64];

#[tokio::test]
async fn only_a_confirmed_funding_is_approved_and_handed_over() {
    let output = |sat| TxOut { value: Amount::from_sat(sat), script_pubkey: ScriptBuf::new().to_p2wsh() };
    let (input, outputs) = (vec![TxIn::default()], vec![output(1000); 3]);
    let tx = Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input, output: outputs };
    let (id, txid, mut psbt) = (FundingId::of_key("a", 2), tx.compute_txid(), Psbt::from_unsigned_tx(tx).unwrap());
    psbt.inputs[0].witness_utxo = Some(output(4000));
    psbt.inputs[0].final_script_witness = Some(Witness::from_slice(&[SIGNATURE]));
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), psbt.serialize()).unwrap();

    for (by, for_id, for_txid, indexes, expected) in [
        (OURS, id, txid, vec![0u32, 2], Exit::Ok),
        (THIEFS, id, txid, vec![0, 2], Exit::NoPermission),
        (OURS, id, Txid::all_zeros(), vec![0, 2], Exit::NoPermission),
        (OURS, FundingId::of_key("b", 2), txid, vec![0, 2], Exit::NoPermission),
        (OURS, id, txid, vec![0], Exit::NoPermission),
    ] {
        let signed = secp256k1::Message::from_digest(digest(Network::Regtest, for_id, for_txid, &indexes));
        let output = |index: &u32| v1::FundingOutput { output_index: Some(index.cast_signed()), ..Default::default() };
        let funding = v1::Funding {
            state: v1::FundingState::NeedsSignature.into(),
            txid: txid.to_string(),
            outputs: indexes.iter().map(output).collect(),
            confirmation: hex::encode(
                Secp256k1::new().sign_ecdsa(&signed, &secret(by).private_key).serialize_compact(),
            ),
            ..Default::default()
        };
        for step in ["verify", "publish"] {
            let calls = ["propose_funding", "get_funding", "publish_funding"];
            let fake = calls.into_iter().fold(Fake::leading(), |fake, call| fake.answers(call, &funding));
            let (asked, line) = (fake.asked.clone(), format!("funding {step} {id} {}", file.path().display()));
            assert_eq!(exit(&pins(), &line, fake).await, expected, "{step}");
            let seen: Vec<u8> = asked.take_all().into_iter().flat_map(|(_, request)| request).collect();
            let is_told = (hex::encode(&seen) + &*String::from_utf8_lossy(&seen)).contains(&hex::encode(SIGNATURE));
            assert_eq!(is_told, step == "publish" && expected == Exit::Ok);
        }
    }
}
