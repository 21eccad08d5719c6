//! Remembers signatures of claims. LDK signs a claim again each time it rebroadcasts it.

use std::collections::HashMap;

use bitcoin::{hashes::sha256, secp256k1::ecdsa::Signature};
use parking_lot::{Mutex, MutexGuard};

/// At this size, we clear the cache.
const KEPT: usize = 4096;

/// Signatures by request digest. The signer gives the same answer to the same request (P5), so we can reuse it.
/// Rebroadcasts then work while the signer is unavailable, and do not add to its load.
#[derive(Default)]
pub(crate) struct Signed(Mutex<HashMap<sha256::Hash, Signature>>);

impl Signed {
    pub(crate) fn get(&self, request: &sha256::Hash) -> Option<Signature> {
        self.lock().get(request).copied()
    }

    pub(crate) fn keep(&self, request: sha256::Hash, signature: Signature) {
        let mut kept = self.lock();
        if kept.len() >= KEPT {
            kept.clear();
        }
        kept.insert(request, signature);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<sha256::Hash, Signature>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::hashes::Hash;

    use super::*;

    #[test]
    fn the_cache_is_bounded() {
        let signed = Signed::default();
        let signature = Signature::from_compact(&[1; 64]).unwrap();
        let request = |n: usize| sha256::Hash::hash(&n.to_be_bytes());
        for n in 0..3 * KEPT {
            signed.keep(request(n), signature);
            assert_eq!(signed.get(&request(n)), Some(signature));
            assert!(signed.lock().len() <= KEPT);
        }
        assert_eq!(signed.get(&request(0)), None);
    }
}
