//! The key of the watchtower's fee reserve. No call of the signer signs with it, so no replica can spend its coins.

use bitcoin::{Amount, Script, ScriptBuf, Transaction, Witness};
use holdfast_proto::error::Error;

use super::{
    secret::{LockedKey, Secret},
    sign::p2wpkh,
    spendable::sign_p2wpkh,
};
use crate::memory::MemoryError;

/// One P2WPKH address outside the wallet.
pub struct Reserve {
    key: LockedKey,
    script: ScriptBuf,
}

impl Reserve {
    pub(super) fn new(key: &Secret) -> Result<Self, MemoryError> {
        Ok(Self { key: key.lock()?, script: p2wpkh(&key.public_key()) })
    }

    pub fn script(&self) -> &Script {
        &self.script
    }

    pub fn descriptor(&self) -> String {
        format!("raw({})", self.script.to_hex_string())
    }

    /// The witness of an input that spends a coin of this value.
    pub fn sign(&self, transaction: &Transaction, input: usize, value: Amount) -> Result<Witness, Error> {
        sign_p2wpkh(transaction, input, value, &self.key.open())
    }
}
