//! The scripts of all receive keys. An exchange has very many, and BDK's index takes five times this memory for each.

use std::collections::BTreeSet;

use bitcoin::Script;

/// The lengths of a key's two scripts.
const P2WPKH: usize = 22;
const BOTH: usize = P2WPKH + 34;

#[derive(Clone, Default)]
pub(crate) struct ReceiveScripts {
    bytes: Vec<u8>,
    /// The end of each script, and the index of its key.
    by_end: BTreeSet<([u8; 4], u32)>,
}

impl ReceiveScripts {
    pub(crate) fn keys(&self) -> u32 {
        (self.bytes.len() / BOTH) as u32
    }

    /// Call it for each key in order: with its P2WPKH script, and then with its taproot script.
    pub(crate) fn push(&mut self, script: &Script) {
        let index = self.keys();
        self.by_end.extend(script.as_bytes().last_chunk().map(|end| (*end, index)));
        self.bytes.extend_from_slice(script.as_bytes());
    }

    pub(crate) fn truncate(&mut self, keys: u32) {
        self.bytes.truncate(keys as usize * BOTH);
        self.by_end.retain(|(_, index)| *index < keys);
    }

    pub(crate) fn of_key(&self, index: u32) -> Option<[&Script; 2]> {
        let (p2wpkh, taproot) = self.bytes.as_chunks::<BOTH>().0.get(index as usize)?.split_at(P2WPKH);
        Some([p2wpkh, taproot].map(Script::from_bytes))
    }

    pub(crate) fn key_of(&self, script: &Script) -> Option<u32> {
        let end: [u8; 4] = *script.as_bytes().last_chunk()?;
        let mut candidates = self.by_end.range((end, 0)..=(end, u32::MAX)).map(|(_, index)| *index);
        candidates.find(|index| self.of_key(*index).is_some_and(|both| both.contains(&script)))
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::ScriptBuf;

    use super::*;

    #[test]
    fn scripts_with_the_same_end_stay_apart() {
        let both = |key: u8| [22, 34].map(|length| ScriptBuf::from([vec![key], vec![0; length - 1]].concat()));
        let mut all = ReceiveScripts::default();
        (0..3).flat_map(both).for_each(|script| all.push(&script));
        all.truncate(2);
        for (key, found) in [(0, Some(0)), (1, Some(1)), (2, None), (3, None)] {
            assert_eq!(both(key).map(|script| all.key_of(&script)), [found; 2]);
        }
        assert_eq!(all.key_of(Script::new()), None);
    }
}
