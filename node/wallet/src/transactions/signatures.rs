//! Checks the signatures of a transaction from the mempool that spends only the wallet's coins.
//!
//! The wallet adopts such a transaction, and the node takes it for the proof of a restore. No proof of work covers it, so
//! without this check any bitcoind could invent one.

use bitcoin::{
    CompressedPublicKey, ScriptBuf, Transaction, TxOut, XOnlyPublicKey, ecdsa,
    secp256k1::SECP256K1,
    sighash::{Prevouts, SighashCache},
    taproot,
};

use crate::wallet::Wallet;

impl Wallet {
    /// Whether the transaction spends only the wallet's coins, and lacks a valid signature for one of them.
    pub fn is_forged(&self, tx: &Transaction) -> bool {
        let coins: Option<Vec<TxOut>> = {
            let inner = self.lock();
            let coin = |outpoint| Some(inner.wallet.scripts().txout(outpoint)?.1.clone());
            tx.input.iter().map(|input| coin(input.previous_output)).collect()
        };
        coins.is_some_and(|coins| !is_signed(tx, &coins))
    }
}

/// `coins` has the output that each input spends.
fn is_signed(tx: &Transaction, coins: &[TxOut]) -> bool {
    let mut hashes = SighashCache::new(tx);
    !coins.is_empty() && (0..coins.len()).all(|index| verify(&mut hashes, index, coins).is_some())
}

/// The wallet has P2WPKH coins, and taproot coins without scripts.
fn verify(hashes: &mut SighashCache<&Transaction>, index: usize, coins: &[TxOut]) -> Option<()> {
    let witness = hashes.transaction().input.get(index)?.witness.to_vec();
    let TxOut { script_pubkey: script, value } = coins.get(index)?;
    match &witness[..] {
        [signature] if script.is_p2tr() => {
            let signature = taproot::Signature::from_slice(signature).ok()?;
            let key = XOnlyPublicKey::from_slice(&script.as_bytes()[2..]).ok()?;
            let hash = hashes.taproot_key_spend_signature_hash(index, &Prevouts::All(coins), signature.sighash_type);
            SECP256K1.verify_schnorr(&signature.signature, &hash.ok()?.into(), &key).ok()
        }
        [signature, key] => {
            let signature = ecdsa::Signature::from_slice(signature).ok()?;
            let is_of_coin = |key: &CompressedPublicKey| ScriptBuf::new_p2wpkh(&key.wpubkey_hash()) == *script;
            let key = CompressedPublicKey::from_slice(key).ok().filter(is_of_coin)?;
            let hash = hashes.p2wpkh_signature_hash(index, script, *value, signature.sighash_type).ok()?;
            SECP256K1.verify_ecdsa(&hash.into(), &signature.signature, &key.0).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bitcoin::{
        Amount, EcdsaSighashType, OutPoint, TapSighashType, TxIn, Witness, key::TapTweak, secp256k1::Keypair,
    };
    use lightning::chain::Listen;

    use super::*;
    use crate::tests::{Memory, block, open, pay};

    #[test]
    fn only_signatures_of_the_coins_keys_over_this_transaction_count() {
        let [ours, other] = [1, 2].map(|byte| Keypair::from_seckey_slice(SECP256K1, &[byte; 32]).unwrap());
        let scripts = [
            ScriptBuf::new_p2wpkh(&CompressedPublicKey(ours.public_key()).wpubkey_hash()),
            ScriptBuf::new_p2tr(SECP256K1, ours.x_only_public_key().0, None),
        ];
        let coins = scripts.map(|script_pubkey| TxOut { script_pubkey, value: Amount::from_sat(5000) });
        let signed_by = |first: Keypair, second: Keypair| {
            let mut tx = Transaction { input: vec![TxIn::default(); 2], ..pay(ScriptBuf::new(), 9000, 1) };
            let mut hashes = SighashCache::new(tx.clone());
            let hash = hashes.p2wpkh_signature_hash(0, &coins[0].script_pubkey, coins[0].value, EcdsaSighashType::All);
            let signature = SECP256K1.sign_ecdsa(&hash.unwrap().into(), &first.secret_key());
            tx.input[0].witness = Witness::p2wpkh(&ecdsa::Signature::sighash_all(signature), &first.public_key());
            let hash = hashes.taproot_key_spend_signature_hash(1, &Prevouts::All(&coins), TapSighashType::Default);
            let key = second.tap_tweak(SECP256K1, None).to_keypair();
            let signature = SECP256K1.sign_schnorr_no_aux_rand(&hash.unwrap().into(), &key);
            tx.input[1].witness = Witness::from_slice(&[signature.serialize()]);
            tx
        };
        let mut tx = signed_by(ours, ours);
        assert!(is_signed(&tx, &coins));
        assert!(!is_signed(&signed_by(other, ours), &coins) && !is_signed(&signed_by(ours, other), &coins));
        tx.output[0].value = Amount::from_sat(8000);
        assert!(!is_signed(&tx, &coins));
    }

    #[test]
    fn an_unsigned_spend_of_our_coin_is_forged_and_a_deposit_is_not() {
        let wallet = open(&Arc::new(Memory::default()));
        let deposit = pay(wallet.new_address().script_pubkey(), 5000, 1);
        let tip = wallet.best_block();
        wallet.block_connected(&block(tip.block_hash, tip.height, vec![deposit.clone()]), tip.height + 1);
        let input = TxIn { previous_output: OutPoint::new(deposit.compute_txid(), 0), ..Default::default() };
        assert!(wallet.is_forged(&Transaction { input: vec![input], ..pay(ScriptBuf::new(), 4000, 2) }));
        assert!(!wallet.is_forged(&deposit));
    }
}
