//! Content-addressed chunks: a large value is stored in pieces, each under its hash, so that a change costs only the pieces
//! that differ.
//!
//! The list of hashes is split in the same way, until the rest is small. The result is a tree, and its root is stored in
//! the value's row.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bitcoin::hashes::{Hash as _, sha256};
use fastcdc::v2020::FastCDC;
use foldhash::fast::RandomState;

/// Shorter values are not split. A row of this size still fits a page without TOAST.
const ROOT_MAX: usize = 1500;
const CHUNK_MIN: usize = 256;
const CHUNK_AVERAGE: usize = 1024;
/// Below the size at which Postgres moves a value out of its row.
const CHUNK_MAX: usize = 1900;
/// Each level is about 32 times smaller than the one below, so real trees have at most five.
const DEPTH_MAX: i16 = 8;

pub(crate) type ChunkHash = [u8; 32];
/// Each commit looks up all hashes of the manager, which is slow with the standard hasher.
pub(crate) type Hashes = HashSet<ChunkHash, RandomState>;

/// A value in pieces.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    /// How many levels of hashes are between `root` and the value.
    pub depth: i16,
    pub root: Vec<u8>,
    /// The pieces of the value, then those of the list of their hashes, and so on.
    levels: Vec<Level>,
    /// The pieces that [`cut`] did not take over from the earlier tree.
    added: Vec<(ChunkHash, Arc<[u8]>)>,
    /// The pieces of the earlier tree that it left behind. `None` if that tree had no pieces.
    removed: Option<Vec<ChunkHash>>,
}

#[derive(Debug, Default)]
struct Level {
    hashes: Vec<ChunkHash>,
    pieces: Vec<Arc<[u8]>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChunkError {
    #[error("chunk {} is missing", hex::encode(.0))]
    Missing(ChunkHash),
    #[error("chunk {} does not match its hash", hex::encode(.0))]
    Altered(ChunkHash),
    #[error("a list of hashes has {0} bytes, which is not a multiple of 32")]
    Ragged(usize),
    #[error("the tree has depth {0}; 0 to 8 are possible")]
    Depth(i16),
}

/// Splits a value. `before` is the tree of a similar value: comparing with its pieces is a hundred times faster than hashing.
pub(crate) fn cut(value: &[u8], before: Tree) -> Tree {
    let had_pieces = !before.levels.is_empty();
    let mut known = before.levels.into_iter();
    let mut levels: Vec<Level> = Vec::new();
    let mut changes = Changes::default();
    loop {
        let bytes = levels.last().map_or(value, |level| level.hashes.as_flattened());
        if bytes.len() <= ROOT_MAX {
            let root = bytes.to_vec();
            changes.removed.extend(known.flat_map(|level| level.hashes));
            let removed = had_pieces.then_some(changes.removed);
            return Tree { depth: levels.len() as i16, root, levels, added: changes.added, removed };
        }
        let level = cut_level(bytes, known.next().unwrap_or_default(), &mut changes);
        levels.push(level);
    }
}

#[derive(Default)]
struct Changes {
    added: Vec<(ChunkHash, Arc<[u8]>)>,
    removed: Vec<ChunkHash>,
}

fn cut_level(bytes: &[u8], known: Level, changes: &mut Changes) -> Level {
    let chunker = FastCDC::new(bytes, CHUNK_MIN, CHUNK_AVERAGE, CHUNK_MAX);
    let count = known.hashes.len();
    let mut unused: Vec<_> = known.pieces.into_iter().map(Some).collect();
    let mut places: Option<HashMap<&ChunkHash, usize, RandomState>> = None;
    let mut level = Level { hashes: Vec::with_capacity(count + 8), pieces: Vec::with_capacity(count + 8) };
    let (mut at, mut next) = (0, 0);
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
        // Content defines the end of every piece but the last, so the same content ends in the same place.
        let same = if next + 1 < count { unused[next].take_if(|piece| rest.starts_with(piece)) } else { None };
        let (name, piece) = match same {
            Some(piece) => (known.hashes[next], piece),
            None => {
                let (_, end) = chunker.cut(at, rest.len());
                let piece: Arc<[u8]> = bytes[at..end].into();
                let name = hash(&piece);
                // If the value has grown or shrunk here, the next known piece tells by how much.
                let places = places.get_or_insert_with(|| known.hashes.iter().zip(0..).collect());
                next = places.get(&name).map_or(next, |place| *place);
                changes.added.push((name, piece.clone()));
                (name, piece)
            }
        };
        next += 1;
        at += piece.len();
        level.hashes.push(name);
        level.pieces.push(piece);
    }
    changes.removed.extend(known.hashes.iter().zip(unused).filter_map(|(name, piece)| piece.map(|_| *name)));
    level
}

/// Joins a value and checks every piece against its hash.
pub(crate) fn join(
    depth: i16,
    root: &[u8],
    chunks: &HashMap<ChunkHash, impl AsRef<[u8]>>,
) -> Result<Vec<u8>, ChunkError> {
    if !(0..=DEPTH_MAX).contains(&depth) {
        return Err(ChunkError::Depth(depth));
    }
    let mut level = root.to_vec();
    for _ in 0..depth {
        let (hashes, []) = level.as_chunks::<32>() else {
            return Err(ChunkError::Ragged(level.len()));
        };
        let mut next = Vec::with_capacity(hashes.len() * CHUNK_AVERAGE);
        for name in hashes {
            let bytes = chunks.get(name).ok_or(ChunkError::Missing(*name))?.as_ref();
            if hash(bytes) != *name {
                return Err(ChunkError::Altered(*name));
            }
            next.extend_from_slice(bytes);
        }
        level = next;
    }
    Ok(level)
}

/// The chunks to insert and delete so that the database holds exactly those of a tree.
#[derive(Default)]
pub(crate) struct Difference {
    pub gained: HashMap<ChunkHash, Arc<[u8]>>,
    pub lost: Vec<ChunkHash>,
}

impl Tree {
    /// If the tree was cut from one with pieces, `stored` must be exactly the hashes of those. Only what has changed since is
    /// then looked up.
    pub fn difference(&self, stored: &Hashes) -> Difference {
        let gained = self.added.iter().filter(|(hash, _)| !stored.contains(hash)).cloned().collect();
        let mut lost: Hashes = self.removed.as_ref().map_or_else(|| stored.clone(), |it| it.iter().copied().collect());
        // A piece may have moved, or occur twice.
        for hash in self.levels.iter().flat_map(|level| &level.hashes) {
            lost.remove(hash);
        }
        Difference { gained, lost: lost.into_iter().collect() }
    }
}

pub(crate) fn hash(bytes: &[u8]) -> ChunkHash {
    sha256::Hash::hash(bytes).to_byte_array()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Like a manager: one incompressible record of about 3.2 kB for each channel.
    fn synthetic(channels: u64) -> Vec<u8> {
        let mut value = Vec::new();
        for channel in 0..channels {
            for block in 0..100u64 {
                value.extend_from_slice(&hash(&[channel.to_be_bytes(), block.to_be_bytes()].concat()));
            }
        }
        value
    }

    fn chunks(tree: &Tree) -> HashMap<ChunkHash, Vec<u8>> {
        let pieces = tree.levels.iter().flat_map(|level| level.hashes.iter().zip(&level.pieces));
        pieces.map(|(hash, bytes)| (*hash, bytes.to_vec())).collect()
    }

    fn written(stored: &Hashes, after: &Tree) -> usize {
        let Difference { gained, lost } = after.difference(stored);
        gained.values().map(|bytes| 32 + bytes.len()).sum::<usize>() + 32 * lost.len() + after.root.len()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_value_survives_being_cut_and_changed(
            seed in any::<u64>(),
            length in 0usize..200_000,
            edits in prop::collection::vec((any::<prop::sample::Index>(), 0usize..500, 0usize..500), 0..4),
        ) {
            let mut value = synthetic(1 + length as u64 / 3200);
            value.truncate(length);
            value.iter_mut().zip(seed.to_be_bytes()).for_each(|(byte, with)| *byte ^= with);
            let mut tree = cut(&value, Tree::default());
            prop_assert!(tree.root.len() <= ROOT_MAX);
            prop_assert_eq!(&join(tree.depth, &tree.root, &chunks(&tree)).unwrap(), &value);
            let mut stored: Hashes = chunks(&tree).into_keys().collect();
            for (count, (place, gone, come)) in (1..).zip(edits) {
                let place = place.index(value.len() + 1);
                value.splice(place..(place + gone).min(value.len()), vec![come as u8; come]);
                tree = cut(&value, tree);
                let Difference { gained, lost } = tree.difference(&stored);
                prop_assert!(gained.keys().all(|hash| stored.insert(*hash)));
                prop_assert!(lost.iter().all(|hash| stored.remove(hash)));
                prop_assert_eq!(&chunks(&tree).into_keys().collect::<Hashes>(), &stored);
                prop_assert_eq!(&join(tree.depth, &tree.root, &chunks(&tree)).unwrap(), &value);
                let alone = cut(&value, Tree::default());
                let common = chunks(&alone).keys().filter(|hash| stored.contains(*hash)).count();
                // Each edit may leave a few pieces that end elsewhere than those of a fresh cut.
                prop_assert!(common + 8 * count >= stored.len(), "{common} of {}", stored.len());
            }
        }

        /// Blocks repeat, move and vanish, so that pieces occur twice and the tree changes its depth. A commit that fails
        /// leaves the database as it was, and the next one has no earlier tree.
        #[test]
        fn the_differences_leave_the_database_with_exactly_the_chunks_of_the_last_value(
            commits in prop::collection::vec((prop::collection::vec(0usize..20, 0..40), prop::bool::weighted(0.2)), 1..8),
        ) {
            let blocks = synthetic(20);
            let mut database = HashMap::<ChunkHash, Arc<[u8]>>::new();
            let mut earlier = Tree::default();
            for (numbers, fails) in commits {
                let value: Vec<u8> = numbers.iter().flat_map(|number| &blocks[number * 3200..][..3200]).copied().collect();
                let tree = cut(&value, std::mem::take(&mut earlier));
                if fails {
                    continue;
                }
                let Difference { gained, lost } = tree.difference(&database.keys().copied().collect());
                database.extend(gained);
                prop_assert!(lost.iter().all(|hash| database.remove(hash).is_some()));
                prop_assert_eq!(join(tree.depth, &tree.root, &database).unwrap(), value);
                prop_assert_eq!(database.len(), chunks(&tree).len());
                earlier = tree;
            }
        }

        #[test]
        fn a_missing_or_altered_chunk_is_noticed(pick in any::<prop::sample::Index>(), at in any::<prop::sample::Index>()) {
            let tree = cut(&synthetic(30), Tree::default());
            let mut chunks = chunks(&tree);
            let name = **pick.get(&chunks.keys().collect::<Vec<_>>());
            let mut bytes = chunks.remove(&name).unwrap();
            prop_assert_eq!(join(tree.depth, &tree.root, &chunks), Err(ChunkError::Missing(name)));
            let at = at.index(bytes.len());
            bytes[at] ^= 1;
            chunks.insert(name, bytes);
            prop_assert_eq!(join(tree.depth, &tree.root, &chunks), Err(ChunkError::Altered(name)));
        }
    }

    #[test]
    fn the_empty_value_and_hostile_roots() {
        let empty = cut(&[], Tree::default());
        assert_eq!((empty.depth, empty.root.len(), chunks(&empty).len()), (0, 0, 0));
        assert_eq!(join(1, &[0; 33], &chunks(&empty)), Err(ChunkError::Ragged(33)));
        assert_eq!(join(-1, &[], &chunks(&empty)), Err(ChunkError::Depth(-1)));
        assert_eq!(join(9, &[], &chunks(&empty)), Err(ChunkError::Depth(9)));
    }

    #[test]
    fn a_changed_channel_costs_kilobytes_whatever_the_size() {
        for channels in [100, 1000] {
            let mut value = synthetic(channels);
            let begin = std::time::Instant::now();
            let before = cut(&value, Tree::default());
            let first = begin.elapsed();
            let stored = chunks(&before).into_keys().collect();
            // Two channels of a forward change in several places, and one grows by an HTLC.
            for channel in [channels as usize / 3, channels as usize / 2] {
                for at in [100, 900, 3000] {
                    value[channel * 3200 + at] ^= 1;
                }
            }
            value.splice(3200 * 7 + 500..3200 * 7 + 500, [9u8; 120]);
            let begin = std::time::Instant::now();
            let after = cut(&value, before);
            let again = begin.elapsed();
            let cost = written(&stored, &after);
            println!(
                "{channels} channels: {cost} of {} bytes written; cut in {first:?}, again in {again:?}",
                value.len()
            );
            assert!(cost < 24_000, "{cost}");
        }
    }
}
