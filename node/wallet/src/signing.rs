//! The wallet together with the signer.

use std::sync::Arc;

use bdk_wallet::SignOptions;
use bitcoin::{OutPoint, Psbt, Transaction};
use holdfast_proto::error::Error;
use holdfast_signer_client::RemoteKeys;

use crate::wallet::{Wallet, WalletError};

/// The wallet chooses coins, and the signer signs.
pub struct SigningWallet {
    wallet: Arc<Wallet>,
    keys: Arc<RemoteKeys>,
}

impl SigningWallet {
    pub fn new(wallet: Arc<Wallet>, keys: Arc<RemoteKeys>) -> Self {
        Self { wallet, keys }
    }

    /// Lets the signer sign the wallet's inputs of a transaction. Blocks while the signer is down. An error means that it
    /// refuses.
    pub fn sign(&self, mut psbt: Psbt) -> Result<Transaction, Error> {
        let internal = |error: WalletError| Error::Internal(error.to_string());
        self.wallet.describe_inputs(&mut psbt).map_err(internal)?;
        let signed = self.keys.sign_wallet_psbt(&psbt)?;
        self.wallet.extract(signed).map_err(internal)
    }
}

impl Wallet {
    /// Adds the values and key paths of the wallet's inputs to a PSBT.
    fn describe_inputs(&self, psbt: &mut Psbt) -> Result<(), WalletError> {
        let inner = self.lock();
        for (input, described) in psbt.unsigned_tx.input.iter().zip(&mut psbt.inputs) {
            if let Some(coin) = inner.wallet.get_utxo(input.previous_output) {
                // Includes the spent transaction, so that the signer can check the value.
                *described = inner.wallet.get_psbt_input(coin, None, false)?;
            }
        }
        Ok(())
    }

    /// Extracts the transaction from a PSBT. All of the wallet's inputs must be signed; others may be empty.
    fn extract(&self, mut psbt: Psbt) -> Result<Transaction, WalletError> {
        let mine: Vec<bool> = {
            let inner = self.lock();
            let unsigned = |e: &dyn std::fmt::Display| WalletError::Unsigned(e.to_string());
            #[allow(deprecated)] // Its successor reports unsigned inputs one by one, as the check below does.
            inner.wallet.finalize_psbt(&mut psbt, SignOptions::default()).map_err(|e| unsigned(&e))?;
            // Also looks at spent coins: a replacement spends those of the transaction that it replaces.
            let ours = |outpoint: OutPoint| {
                let spent = inner.wallet.tx_graph().get_txout(outpoint);
                spent.is_some_and(|output| inner.wallet.is_mine(output.script_pubkey.clone()))
            };
            psbt.unsigned_tx.input.iter().map(|input| ours(input.previous_output)).collect()
        };
        let tx = psbt.extract_tx_unchecked_fee_rate();
        match tx.input.iter().zip(mine).find(|(input, mine)| *mine && input.witness.is_empty()) {
            Some((input, _)) => Err(WalletError::Unsigned(format!("no signature for {}", input.previous_output))),
            None => Ok(tx),
        }
    }
}
