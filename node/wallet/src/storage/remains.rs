//! The little that the wallet keeps of settled transactions, and its records.

use std::collections::{BTreeMap, BTreeSet};

use bdk_wallet::KeychainKind;
use bitcoin::{
    Amount, OutPoint, TxOut, Txid,
    consensus::{self, Decodable},
    hashes::Hash,
};
use holdfast_model::KvKey;
use serde::de::Error;

use crate::{
    addresses::scripts::{AddressIndex, Form, Received, Scripts, places},
    storage::records::{Kv, NAMESPACE, RecordsError, infallible},
};

/// The secondary namespace, within the wallet's.
const SETTLED: &str = "settled";
/// Begins the name of a record of spent outputs whose txids have the same first byte. Each replica keeps all records in
/// memory, where one for each output would take 500 bytes. These take 67 for each, in Bitcoin's encoding.
const SPENT: &str = "spent-";
/// How many keys share one record of what they have received.
const KEYS_A_RECORD: u32 = 256;

#[derive(Default)]
pub(crate) struct Remains {
    /// The spent outputs of which only one side is in memory: the transaction that has made one, or its spender. Without
    /// this, the first would seem to have a coin, and the second to spend a stranger's.
    pub spent: Vec<(OutPoint, TxOut)>,
    /// The addresses that settled transactions have paid to.
    pub received: BTreeMap<AddressIndex, Received>,
}

/// One address in a record: whether it is for change, its index, whether it is taproot, its payments, and their sum.
type Entry = (bool, u32, bool, u64, u64);

impl Remains {
    pub(crate) fn load<'a>(kv: impl IntoIterator<Item = (&'a KvKey, &'a Vec<u8>)>) -> Result<Self, RecordsError> {
        let mut all = Self::default();
        for (key, bytes) in kv.into_iter().filter(|(key, _)| Self::has(key)) {
            let malformed = |error| RecordsError::Parse { key: key.key.clone(), error };
            if key.key.starts_with(SPENT) {
                let mut rest = bytes.as_slice();
                while !rest.is_empty() {
                    let spent = Decodable::consensus_decode(&mut rest);
                    all.spent.push(spent.map_err(|error| malformed(Error::custom(error)))?);
                }
                continue;
            }
            for entry in serde_json::from_slice::<Vec<Entry>>(bytes).map_err(malformed)? {
                let (is_change, index, is_taproot, payments, sat) = entry;
                let keychain = if is_change { KeychainKind::Internal } else { KeychainKind::External };
                let form = if is_taproot { Form::Taproot } else { Form::P2wpkh };
                all.received
                    .insert(AddressIndex { keychain, index, form }, Received { payments, sum: Amount::from_sat(sat) });
            }
        }
        Ok(all)
    }

    /// Whether a record is one of these.
    pub(crate) fn has(key: &KvKey) -> bool {
        key.primary == NAMESPACE && key.secondary == SETTLED
    }
}

/// Writes or removes the records of the spent outputs that may have `changed`.
pub(crate) fn write_spent(kv: &Kv, all: &Scripts, changed: impl Iterator<Item = OutPoint>) {
    for byte in BTreeSet::from_iter(changed.map(|coin| coin.txid[0])) {
        let mut least = [0; 32];
        least[0] = byte;
        let outputs = all.spent_from(OutPoint::new(Txid::from_byte_array(least), 0));
        let outputs = outputs.take_while(|(coin, _)| coin.txid[0] == byte);
        let bytes: Vec<u8> = outputs.flat_map(|spent| consensus::serialize(&spent)).collect();
        let key = format!("{SPENT}{byte:02x}");
        if bytes.is_empty() {
            infallible(kv.remove(NAMESPACE, SETTLED, &key, false));
        } else if !kv.read(NAMESPACE, SETTLED, &key).is_ok_and(|stored| stored == bytes) {
            infallible(kv.write(NAMESPACE, SETTLED, &key, bytes));
        }
    }
}

/// Writes the records that contain the `changed` addresses.
pub(crate) fn write_received(
    kv: &Kv,
    all: &BTreeMap<AddressIndex, Received>,
    changed: impl Iterator<Item = AddressIndex>,
) {
    let records: BTreeSet<_> = changed.map(|place| (place.keychain, place.index / KEYS_A_RECORD)).collect();
    for (keychain, number) in records {
        let is_change = keychain == KeychainKind::Internal;
        let entry = |(place, paid): (&AddressIndex, &Received)| -> Entry {
            (is_change, place.index, place.form == Form::Taproot, paid.payments, paid.sum.to_sat())
        };
        let entries = all.range(places(keychain, number * KEYS_A_RECORD..(number + 1) * KEYS_A_RECORD)).map(entry);
        // Cannot fail: numbers and booleans.
        let bytes = serde_json::to_vec(&Vec::from_iter(entries)).expect("the totals encode");
        infallible(kv.write(NAMESPACE, SETTLED, &format!("received-{}-{number}", u8::from(is_change)), bytes));
    }
}
