//! The keys that closed channels pay to, and that derive from the seed without any record of a channel.

use bitcoin::{Amount, ScriptBuf, Transaction, Witness, ecdsa};
use holdfast_proto::error::Error;
use lightning::{ln::chan_utils::get_to_countersigner_keyed_anchor_redeemscript, sign::STATIC_PAYMENT_KEY_COUNT};

use super::{
    derive::NodeKeys,
    sign::{p2wpkh, sign_p2wsh},
    spendable::sign_p2wpkh,
};

/// How to spend an output.
#[derive(Clone, Debug)]
pub enum StrayKey {
    /// Our balance in a peer's commitment (BOLT 3, `to_remote`). Only channels with anchors have a witness script.
    Payment { index: u16, witness_script: Option<ScriptBuf> },
    /// A close or a sweep of an imported node.
    Imported(ScriptBuf),
}

impl NodeKeys {
    /// Each such key, after its output script.
    pub fn stray_keys(&self) -> impl Iterator<Item = (ScriptBuf, StrayKey)> {
        let payment = (0..STATIC_PAYMENT_KEY_COUNT).flat_map(|index| {
            let key = self.static_payment_key(index).public_key();
            let script = get_to_countersigner_keyed_anchor_redeemscript(&key);
            [
                (p2wpkh(&key), StrayKey::Payment { index, witness_script: None }),
                (script.to_p2wsh(), StrayKey::Payment { index, witness_script: Some(script) }),
            ]
        });
        let imported = [self.destination_script(), self.shutdown_script()];
        payment.chain(imported.map(|script| (script.clone(), StrayKey::Imported(script))))
    }

    /// The witness of the first input, which spends `value`.
    pub fn sign_stray(&self, key: &StrayKey, transaction: &Transaction, value: Amount) -> Result<Witness, Error> {
        match key {
            StrayKey::Payment { index, witness_script: Some(script) } => {
                let signature = sign_p2wsh(transaction, 0, script, value, &self.static_payment_key(*index))?;
                Ok(Witness::from_slice(&[ecdsa::Signature::sighash_all(signature).to_vec(), script.to_bytes()]))
            }
            StrayKey::Payment { index, .. } => sign_p2wpkh(transaction, 0, value, &self.static_payment_key(*index)),
            StrayKey::Imported(script) => {
                let key = self.static_output_key(script).ok_or_else(|| Error::misuse("key", "is not ours"))?;
                sign_p2wpkh(transaction, 0, value, &key)
            }
        }
    }
}
