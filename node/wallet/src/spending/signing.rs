//! The wallet together with the signer.

use std::sync::Arc;

use bitcoin::{Psbt, Transaction, Witness};
use holdfast_proto::error::Error;
use holdfast_signer_client::{RemoteKeys, attach_creators};

use crate::{
    transactions::{conflicts::conflicts, graph::Graph},
    wallet::{Wallet, WalletError},
};

/// The wallet chooses coins, and the signer signs.
pub struct SigningWallet {
    wallet: Arc<Wallet>,
    keys: Arc<RemoteKeys>,
}

impl SigningWallet {
    pub fn new(wallet: Arc<Wallet>, keys: Arc<RemoteKeys>) -> Self {
        Self { wallet, keys }
    }

    /// Like [`Self::sign`], for a transaction that spends only the wallet's coins. The signer also gets the transactions
    /// that it replaces, because an order may be tied to their change.
    pub fn sign_send(&self, tx: &Transaction) -> Result<Transaction, Error> {
        let mut psbt = Psbt::from_unsigned_tx(tx.clone()).map_err(|error| Error::Internal(error.to_string()))?;
        let replaced: Vec<_> = {
            let wallet = &self.wallet.lock().wallet;
            conflicts(wallet, tx).into_iter().filter_map(|txid| wallet.tx_graph().get_tx(txid)).collect()
        };
        attach_creators(&mut psbt, replaced.iter().map(Arc::as_ref));
        self.sign(psbt)
    }

    /// Lets the signer sign the wallet's inputs of a transaction. Blocks while the signer is down. An error means that it
    /// refuses.
    pub fn sign(&self, mut psbt: Psbt) -> Result<Transaction, Error> {
        describe(&self.wallet.lock().wallet, &mut psbt);
        let signed = self.keys.sign_wallet_psbt(&psbt)?;
        extract(&self.wallet.lock().wallet, signed).map_err(|error| Error::Internal(error.to_string()))
    }
}

/// Names the keys of the wallet's inputs and outputs, where the PSBT lacks them.
pub(crate) fn describe(wallet: &Graph, psbt: &mut Psbt) {
    let scripts = wallet.scripts();
    for (input, described) in psbt.unsigned_tx.input.iter().zip(&mut psbt.inputs) {
        let coin = input.previous_output;
        if let Some((place, output)) = scripts.txout(coin) {
            described.witness_utxo = Some(output.clone());
            // So that the signer can check the value.
            described.non_witness_utxo = wallet.tx_graph().get_tx(coin.txid).map(Arc::unwrap_or_clone);
            if described.bip32_derivation.is_empty() {
                described.bip32_derivation.extend([scripts.branch(place.keychain).derivation(place.index)]);
            }
        }
    }
    for (output, described) in psbt.unsigned_tx.output.iter().zip(&mut psbt.outputs) {
        let place = scripts.place(&output.script_pubkey).filter(|_| described.bip32_derivation.is_empty());
        described.bip32_derivation.extend(place.map(|place| scripts.branch(place.keychain).derivation(place.index)));
    }
}

/// Extracts the transaction from a PSBT. All of the wallet's inputs must be signed; others may be empty.
fn extract(wallet: &Graph, mut psbt: Psbt) -> Result<Transaction, WalletError> {
    for (input, signed) in psbt.unsigned_tx.input.iter().zip(&mut psbt.inputs) {
        if wallet.scripts().txout(input.previous_output).is_some() {
            signed.final_script_witness = Some(match (&signed.tap_key_sig, signed.partial_sigs.first_key_value()) {
                (Some(signature), _) => Witness::p2tr_key_spend(signature),
                (None, Some((key, signature))) => Witness::p2wpkh(signature, &key.inner),
                (None, None) => {
                    return Err(WalletError::Unsigned(format!("no signature for {}", input.previous_output)));
                }
            });
        }
    }
    Ok(psbt.extract_tx_unchecked_fee_rate())
}
