//! Reads what wallets save: a PSBT or a transaction, as bytes, in base64 or in hex, also inside Bitcoin Core's JSON.

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use bitcoin::{Psbt, Transaction, consensus, psbt, secp256k1::Secp256k1};
use holdfast_input::file;
use holdfast_proto::fundings::{Proposal, check_signatures};
use miniscript::psbt::PsbtExt;
use serde_json::Value;

pub(crate) const MAGIC: &[u8] = b"psbt\xff";

/// Errors complete a sentence about the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalletFile {
    Psbt(Box<Psbt>),
    Transaction(Transaction),
}

impl WalletFile {
    pub fn parse(saved: &[u8]) -> Result<Self, String> {
        let decoded = from_text(saved);
        let bytes = decoded.as_deref().unwrap_or(saved);
        if !bytes.starts_with(MAGIC) {
            let transaction = consensus::deserialize(bytes).map(Self::Transaction);
            return transaction
                .map_err(|_| "is neither a PSBT nor a transaction, as bytes, in base64 or in hex".into());
        }
        match Psbt::deserialize(crate::psbt_v2::to_version_0(bytes).as_deref().unwrap_or(bytes)) {
            Ok(psbt) => Ok(Self::Psbt(Box::new(psbt))),
            Err(psbt::Error::Version(_) | psbt::Error::MustHaveUnsignedTx) => {
                Err("is not a complete PSBT of version 0 or 2: export it again".into())
            }
            Err(error) => Err(format!("is a damaged PSBT ({error}): export it again")),
        }
    }

    pub fn proposal(&self) -> Result<Proposal, String> {
        match self {
            Self::Psbt(psbt) => Proposal::new(psbt),
            Self::Transaction(_) => Err("is a transaction, which does not show its UTXOs: export it as a PSBT".into()),
        }
    }

    /// Hardware wallets sign, but do not finalise.
    pub fn signed(self) -> Result<Transaction, String> {
        let transaction = match self {
            Self::Transaction(transaction) => transaction,
            Self::Psbt(mut psbt) => {
                for index in 0..psbt.inputs.len() {
                    if psbt.inputs[index].final_script_witness.is_none() {
                        finalise(&mut psbt, index)?;
                    }
                }
                psbt.extract_tx_unchecked_fee_rate()
            }
        };
        check_signatures(&transaction).map(|()| transaction)
    }
}

fn finalise(psbt: &mut Psbt, index: usize) -> Result<(), String> {
    // Miniscript panics if an input names an output that its parent lacks.
    let mut inputs = psbt.unsigned_tx.input.iter().zip(&psbt.inputs);
    let has_coins = inputs.all(|(input, described)| {
        described.non_witness_utxo.iter().all(|parent| parent.output.len() > input.previous_output.vout as usize)
    });
    match has_coins && psbt.finalize_inp_mut(&Secp256k1::verification_only(), index).is_ok() {
        true => Ok(()),
        false => Err(format!("input {index} lacks a valid signature: sign it with all keys that it needs")),
    }
}

fn from_text(saved: &[u8]) -> Option<Vec<u8>> {
    let text = file::decoded(saved).ok()?;
    let json: Value = serde_json::from_str(&text).unwrap_or_default();
    let inner = [&json["psbt"], &json["hex"], &json].into_iter().find_map(Value::as_str);
    let digits: String = inner.unwrap_or(&text).split_whitespace().collect();
    hex::decode(&digits).ok().or_else(|| BASE64_STANDARD_NO_PAD.decode(digits.trim_end_matches('=')).ok())
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_STANDARD;
    use bitcoin::{
        Amount, EcdsaSighashType, Network, OutPoint, PrivateKey, ScriptBuf, TxIn, TxOut, Witness, absolute::LockTime,
        ecdsa, sighash::SighashCache, transaction::Version,
    };

    use super::*;

    fn key() -> PrivateKey {
        PrivateKey::from_slice(&[7; 32], Network::Regtest).unwrap()
    }

    fn p2wpkh() -> ScriptBuf {
        ScriptBuf::new_p2wpkh(&key().public_key(&Secp256k1::new()).wpubkey_hash().unwrap())
    }

    fn spending(coin: ScriptBuf) -> Psbt {
        let paying = |previous_output, sat| Transaction {
            version: Version::TWO,
            lock_time: LockTime::ZERO,
            input: vec![TxIn { previous_output, ..TxIn::default() }],
            output: vec![TxOut { value: Amount::from_sat(sat), script_pubkey: coin.clone() }],
        };
        let parent = paying(OutPoint::null(), 10_000);
        let mut psbt = Psbt::from_unsigned_tx(paying(OutPoint::new(parent.compute_txid(), 0), 9_000)).unwrap();
        psbt.inputs[0].non_witness_utxo = Some(parent);
        psbt
    }

    fn sign(mut psbt: Psbt) -> WalletFile {
        let secp = Secp256k1::new();
        let (digest, sighash_type) = psbt.sighash_ecdsa(0, &mut SighashCache::new(&psbt.unsigned_tx)).unwrap();
        let signature = ecdsa::Signature { signature: secp.sign_ecdsa(&digest, &key().inner), sighash_type };
        psbt.inputs[0].partial_sigs.insert(key().public_key(&secp), signature);
        WalletFile::Psbt(Box::new(psbt))
    }

    #[test]
    fn every_way_to_save_it_reads_the_same() {
        let (psbt, signed) = (spending(p2wpkh()), sign(spending(p2wpkh())).signed().unwrap());
        for (bytes, name, expected) in [
            (psbt.serialize(), "psbt", WalletFile::Psbt(Box::new(psbt))),
            (consensus::serialize(&signed), "hex", WalletFile::Transaction(signed)),
        ] {
            let text = BASE64_STANDARD.encode(&bytes);
            for saved in [
                bytes.clone(),
                hex::encode_upper(&bytes).into_bytes(),
                format!("\u{feff} {}\r\n{}\r\n", &text[..64], &text[64..]).into_bytes(),
                format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect(),
                format!("{{\n  \"{name}\": \"{text}\",\n  \"complete\": true\n}}\n").into_bytes(),
                format!("\"{text}\"\n").into_bytes(),
            ] {
                assert_eq!(WalletFile::parse(&saved).as_ref(), Ok(&expected));
            }
            (0..bytes.len()).for_each(|length| assert!(WalletFile::parse(&bytes[..length]).is_err(), "{length}"));
        }
    }

    #[test]
    fn a_proposal_has_the_final_txid_and_no_signature() {
        let mut nested = spending(p2wpkh().to_p2sh());
        nested.inputs[0].redeem_script = Some(p2wpkh());
        for psbt in [spending(p2wpkh()), nested] {
            assert!(WalletFile::Psbt(Box::new(psbt.clone())).signed().unwrap_err().contains("signature"));
            let (proposal, signed) = (Proposal::new(&psbt).unwrap(), sign(psbt));
            assert_eq!(
                [signed.proposal(), Proposal::new(proposal.psbt())],
                [Ok(proposal.clone()), Ok(proposal.clone())]
            );
            assert_eq!(proposal.transaction().compute_txid(), signed.signed().unwrap().compute_txid());
            assert_eq!(proposal.fee_sat(), 1000);
        }
    }

    #[test]
    fn inputs_that_could_change_the_txid_are_refused() {
        let legacy = ScriptBuf::new_p2pkh(&key().public_key(&Secp256k1::new()).pubkey_hash());
        for (coin, redeemed) in [(legacy.clone(), p2wpkh()), (legacy.to_p2sh(), p2wpkh()), (legacy.to_p2sh(), legacy)] {
            let mut psbt = spending(coin);
            psbt.inputs[0].redeem_script = Some(redeemed);
            psbt.inputs[0].witness_utxo = Some(TxOut { value: Amount::from_sat(10_000), script_pubkey: p2wpkh() });
            assert!(Proposal::new(&psbt).unwrap_err().contains("input 0 is not SegWit"));
        }
        let mut open = spending(p2wpkh());
        open.inputs[0].sighash_type = Some(EcdsaSighashType::AllPlusAnyoneCanPay.into());
        assert!(Proposal::new(&open).unwrap_err().contains("SIGHASH_ALL"));
        assert!(sign(open.clone()).signed().unwrap_err().contains("SIGHASH_ALL"));
        for (schnorr, is_whole) in [(&[0x81u8; 64][..], true), (&[1; 65], true), (&[0x81; 65], false)] {
            open.unsigned_tx.input[0].witness = Witness::from_slice(&[schnorr]);
            assert_eq!(check_signatures(&open.unsigned_tx).is_ok(), is_whole);
        }
        let mut unknown = spending(p2wpkh());
        unknown.unsigned_tx.input[0].previous_output.vout = 1;
        assert!(Proposal::new(&unknown).unwrap_err().contains("does not show the UTXO"));
        assert!(WalletFile::Psbt(Box::new(unknown)).signed().is_err());
    }
}
