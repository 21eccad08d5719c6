//! How a PSBT shows the signer the transactions that it replaces. They have created the coins that orders are tied to.

use bitcoin::{Psbt, Transaction, Witness, consensus::serialize, psbt::raw::ProprietaryKey};

use super::parse;
use crate::error::Error;

const PREFIX: &[u8] = b"holdfast";
const SUBTYPE: u8 = 0;

/// Adds the transactions that a PSBT replaces, so that their orders and fees count for it too. Include those that they have
/// replaced in turn.
pub fn attach_creators<'a>(psbt: &mut Psbt, creators: impl IntoIterator<Item = &'a Transaction>) {
    for creator in creators {
        let mut bare = creator.clone();
        bare.input.iter_mut().for_each(|input| input.witness = Witness::new());
        let key = ProprietaryKey { prefix: PREFIX.to_vec(), subtype: SUBTYPE, key: serialize(&bare.compute_txid()) };
        psbt.proprietary.insert(key, serialize(&bare));
    }
}

/// Returns the transactions that [`attach_creators`] has added. Their keys prove nothing, so compute their txids yourself.
pub fn attached_creators(psbt: &Psbt) -> Result<Vec<Transaction>, Error> {
    let fields = psbt.proprietary.iter().filter(|(key, _)| key.prefix == PREFIX && key.subtype == SUBTYPE);
    fields.map(|(_, bytes)| parse::transaction("psbt.creators", bytes)).collect()
}
