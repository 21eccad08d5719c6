//! Collects the HTLCs that a peer claims before its next `commitment_signed`. LDK tells the signer only their preimages.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use holdfast_proto::lightning::MAX_HTLCS;

#[derive(Default)]
pub struct Claims(BTreeMap<Address, BTreeSet<u64>>);

impl Claims {
    pub fn add(&mut self, address: Address, htlc_id: u64) {
        let ids = self.0.entry(address).or_default();
        if ids.len() < MAX_HTLCS {
            ids.insert(htlc_id);
        }
    }

    pub fn take(&mut self, address: &Address) -> BTreeSet<u64> {
        self.0.remove(address).unwrap_or_default()
    }

    /// LDK forgets unsigned updates too.
    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.0.retain(|(other, _), _| other != peer);
    }
}
