//! Remembers the certificate chains that were verified in this second, because a gateway signs all its orders with one.
//!
//! A verdict depends only on the chain, on the authority's file, and on the time in whole seconds. So the same check would
//! give the same verdict again. Each version of that file has a memory of its own.

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::identity::Identity;

/// A replica can pad the chain of an order, and so make any number of valid ones.
const MOST: usize = 8;

#[derive(Default)]
pub(super) struct CheckedChains(Mutex<Vec<Checked>>);

struct Checked {
    at_s: u64,
    chain: Vec<Vec<u8>>,
    identity: Identity,
}

impl CheckedChains {
    /// Returns the identity that `chain` proves at the time `now`. Calls `check`, unless that has succeeded for the same two.
    pub(super) fn identity(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
        check: impl FnOnce() -> Result<Identity, String>,
    ) -> Result<Identity, String> {
        let at_s = now.as_secs();
        let chain: Vec<Vec<u8>> = chain.iter().map(|certificate| certificate.to_vec()).collect();
        if let Some(known) = self.0.lock().iter().find(|known| known.at_s == at_s && known.chain == chain) {
            return Ok(known.identity.clone());
        }
        let identity = check()?;
        let mut all = self.0.lock();
        all.retain(|known| known.at_s == at_s);
        if all.len() < MOST {
            all.push(Checked { at_s, chain, identity: identity.clone() });
        }
        Ok(identity)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::identity::Role;

    #[test]
    fn only_the_same_chain_in_the_same_second_is_spared_its_check() {
        let chains = CheckedChains::default();
        let ask = |chain: &[u8], second: u64, verdict: Result<Identity, String>| {
            let chain: Vec<_> = chain.iter().map(|byte| CertificateDer::from(vec![*byte])).collect();
            chains.identity(&chain, UnixTime::since_unix_epoch(Duration::from_secs(second)), || verdict)
        };
        let alice: Result<Identity, String> = Ok(Identity::new("d", Role::Operator, "alice").unwrap());
        let refused: Result<Identity, String> = Err("it has expired".to_owned());
        assert_eq!(ask(&[1, 2], 7, refused.clone()), refused);
        assert_eq!(ask(&[1, 2], 7, alice.clone()), alice);
        assert_eq!(ask(&[1, 2], 7, refused.clone()), alice);
        for (chain, second) in [(vec![1, 2], 8), (vec![1, 2], 6), (vec![1], 7), (vec![3, 2], 7)] {
            assert_eq!(ask(&chain, second, refused.clone()), refused, "{chain:?} at {second}");
        }
    }
}
