//! Recognises the wallet's scripts without their derivation paths.

use std::collections::HashMap;

use bitcoin::{
    CompressedPublicKey, Script, WPubkeyHash,
    bip32::{ChildNumber, Xpub},
    hashes::Hash,
};
use parking_lot::Mutex;

use super::secp::secp;

/// How many addresses of each branch count as ours: more than a wallet ever gives out, and few enough that a restored
/// wallet finds them all.
pub(super) const WINDOW: u32 = 50_000;

/// How many of them a withdrawal may pay without naming their keys.
pub(super) const FIRST: u32 = 20;

/// Which addresses of the wallet count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branches {
    Both,
    /// Those that nobody is given.
    Change,
}

impl Branches {
    pub(super) fn has(self, branch: ChildNumber) -> bool {
        self == Self::Both || u32::from(branch) == 1
    }
}

/// The addresses of both branches of a BIP 84 account, derived as far as needed so far.
pub(super) struct OwnScripts {
    branches: Vec<Xpub>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// Each with its branch.
    indexes: HashMap<WPubkeyHash, (ChildNumber, u32)>,
    /// The first index that is not derived yet.
    next: u32,
}

impl OwnScripts {
    pub(super) fn new(account: &Xpub) -> Self {
        let branch = |index| account.ckd_pub(secp(), ChildNumber::Normal { index }).ok();
        Self { branches: [0, 1].into_iter().filter_map(branch).collect(), known: Mutex::default() }
    }

    /// Whether a script is P2WPKH of a key whose index is below `end`. The first foreign script derives all of those.
    pub(super) fn contains(&self, script: &Script, branches: Branches, end: u32) -> bool {
        if !script.is_p2wpkh() {
            return false;
        }
        let Ok(wanted) = WPubkeyHash::from_slice(&script.as_bytes()[2..]) else { return false };
        let mut known = self.known.lock();
        while !known.indexes.contains_key(&wanted) && known.next < end {
            let child = ChildNumber::Normal { index: known.next };
            known.indexes.extend(self.branches.iter().filter_map(|branch| {
                // An index has no key with a probability of 2^-127.
                let key = CompressedPublicKey(branch.ckd_pub(secp(), child).ok()?.public_key);
                Some((key.wpubkey_hash(), (branch.child_number, u32::from(child))))
            }));
            known.next += 1;
        }
        // The answer must not depend on what earlier calls have derived (P5).
        known.indexes.get(&wanted).is_some_and(|(branch, index)| branches.has(*branch) && *index < end)
    }
}
