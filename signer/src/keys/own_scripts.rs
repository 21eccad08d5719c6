//! Recognises the wallet's scripts without their derivation paths.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use bitcoin::{
    CompressedPublicKey, Script, WPubkeyHash,
    bip32::{ChildNumber, Xpub},
    hashes::Hash,
};

use super::secp::secp;

/// How many addresses of each branch count as ours: more than a wallet ever gives out, and few enough that a restored
/// wallet finds them all.
pub(super) const WINDOW: u32 = 50_000;

/// How many of them a withdrawal may pay without naming their keys.
pub(super) const FIRST: u32 = 20;

/// The addresses of both branches of a BIP 84 account, derived as far as needed so far.
pub(super) struct OwnScripts {
    branches: Vec<Xpub>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    indexes: HashMap<WPubkeyHash, u32>,
    /// The first index that is not derived yet.
    next: u32,
}

impl OwnScripts {
    pub(super) fn new(account: &Xpub) -> Self {
        let branch = |index| account.ckd_pub(secp(), ChildNumber::Normal { index }).ok();
        Self { branches: [0, 1].into_iter().filter_map(branch).collect(), known: Mutex::default() }
    }

    /// Whether a script is P2WPKH of a key whose index is below `end`. The first foreign script derives all of those.
    pub(super) fn contains(&self, script: &Script, end: u32) -> bool {
        if !script.is_p2wpkh() {
            return false;
        }
        let Ok(wanted) = WPubkeyHash::from_slice(&script.as_bytes()[2..]) else { return false };
        // A poisoned lock is safe to use: each step inserts the hashes before it raises the index.
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        while !known.indexes.contains_key(&wanted) && known.next < end {
            let child = ChildNumber::Normal { index: known.next };
            // An index has no key with a probability of 2^-127.
            let keys = self.branches.iter().filter_map(|branch| branch.ckd_pub(secp(), child).ok());
            known
                .indexes
                .extend(keys.map(|key| (CompressedPublicKey(key.public_key).wpubkey_hash(), u32::from(child))));
            known.next += 1;
        }
        // The answer must not depend on what earlier calls have derived (P5).
        known.indexes.get(&wanted).is_some_and(|index| *index < end)
    }
}
