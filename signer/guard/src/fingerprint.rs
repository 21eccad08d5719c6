//! A hash of all records. Each page of the journal contains it, so the signer detects even one stale or missing record.

use std::collections::BTreeMap;

use super::{
    seal::{Mac, sha256},
    store::Name,
};

const BUCKETS: usize = 256;

/// The MAC of a record; `None` if there is no such record.
pub(super) type Change = (Name, Option<Mac>);

/// The MACs of all records, in buckets, so that a change hashes a few of them and not all.
pub(super) struct Fingerprint {
    buckets: Vec<BTreeMap<Name, Mac>>,
    hashes: Vec<[u8; 32]>,
}

impl Default for Fingerprint {
    fn default() -> Self {
        Self { buckets: vec![BTreeMap::new(); BUCKETS], hashes: vec![[0; 32]; BUCKETS] }
    }
}

impl Fingerprint {
    /// Sets the MACs of these records, and returns the changes that undo this.
    pub(super) fn replace(&mut self, macs: impl IntoIterator<Item = Change>) -> Vec<Change> {
        let mut before: Vec<_> = macs.into_iter().map(|(name, mac)| (name, self.set(name, mac))).collect();
        before.reverse();
        before
    }

    fn set(&mut self, name: Name, mac: Option<Mac>) -> Option<Mac> {
        let at = usize::from(sha256(&name.key())[0]);
        let bucket = &mut self.buckets[at];
        let before = match mac {
            Some(mac) => bucket.insert(name, mac),
            None => bucket.remove(&name),
        };
        let macs: Vec<Mac> = bucket.values().copied().collect();
        self.hashes[at] = if macs.is_empty() { [0; 32] } else { sha256(macs.as_flattened()) };
        before
    }

    pub(super) fn hash(&self) -> [u8; 32] {
        sha256(self.hashes.as_flattened())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_depends_on_every_record_and_not_on_their_history() {
        let name = |n: u16| Name::Channel([n.to_be_bytes(); 16].concat().try_into().unwrap());
        let mut fingerprint = Fingerprint::default();
        let mut seen = vec![fingerprint.hash()];
        for n in 0..1000 {
            assert_eq!(fingerprint.set(name(n), Some([n as u8; 32])), None);
            seen.push(fingerprint.hash());
        }
        for n in (0..1000).rev() {
            assert_eq!(fingerprint.hash(), seen.pop().unwrap());
            let before =
                fingerprint.replace([(name(n), Some([(n as u8).wrapping_add(1); 32])), (name(n), Some([2; 32]))]);
            assert!(!seen.contains(&fingerprint.hash()));
            fingerprint.replace(before);
            assert_eq!(fingerprint.set(name(n), None), Some([n as u8; 32]));
        }
        assert_eq!(fingerprint.hash(), seen[0]);
    }
}
