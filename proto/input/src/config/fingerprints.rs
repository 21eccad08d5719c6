//! Lets programs compare the settings that must be the same on all of them, without showing each other the values.

use std::{collections::BTreeMap, fmt::Display};

/// A short hash of each setting's meaning, by the name of its key.
///
/// Programs of different releases compare these, so never change what a name's hash is made of. The hash catches
/// mistakes, and protects no secret: add only a MAC in place of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fingerprints(pub BTreeMap<String, u32>);

impl Fingerprints {
    pub fn add(&mut self, name: &str, value: impl Display) {
        self.add_set(name, [value]);
    }

    /// Adds an optional value, or a list in which order and repetition mean nothing.
    pub fn add_set(&mut self, name: &str, values: impl IntoIterator<Item = impl Display>) {
        let mut values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
        values.sort();
        values.dedup();
        // FNV-1a. No text contains the byte 0xff, so it separates the values.
        let bytes = values.iter().flat_map(|value| value.bytes().chain([0xff]));
        let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        self.0.insert(name.to_owned(), hash);
    }

    /// The names of the settings that differ. A setting that one side lacks is unknown, and so no difference.
    pub fn differences(&self, other: &Self) -> Vec<&str> {
        let differing = self.0.iter().filter(|(name, ours)| other.0.get(*name).is_some_and(|theirs| theirs != *ours));
        differing.map(|(name, _)| name.as_str()).collect()
    }
}

impl FromIterator<(String, u32)> for Fingerprints {
    fn from_iter<I: IntoIterator<Item = (String, u32)>>(hashes: I) -> Self {
        Self(hashes.into_iter().collect())
    }
}

/// For tests: the keys of a program's commented configuration that must be "the same on every" machine, each with its
/// example. A comment says that of the table or the keys that follow it directly.
pub fn documented_as_same(commented: &str) -> BTreeMap<String, &str> {
    let mut found = BTreeMap::new();
    let mut comment = String::new();
    let mut table = String::new();
    let mut marked_table = None;
    let mut is_key_marked = false;
    let is_name = |name: &str| !name.is_empty() && !name.contains([' ', '`']);
    for line in commented.lines().map(|line| line.trim_start_matches(['#', ' '])) {
        let is_marked = comment.contains("the same on every");
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).filter(|it| is_name(it)) {
            table = format!("{name}.");
            marked_table = if is_marked { Some(table.clone()) } else { marked_table };
            is_key_marked = false;
            comment.clear();
        } else if let Some((key, example)) = line.split_once(" = ").filter(|(key, _)| is_name(key)) {
            is_key_marked |= is_marked;
            if is_key_marked || marked_table.as_ref().is_some_and(|marked| table.starts_with(marked)) {
                found.entry(format!("{table}{key}")).or_insert(example);
            }
            comment.clear();
        } else {
            is_key_marked = false;
            comment = format!("{comment} {line}");
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, values: &[&str]) -> Fingerprints {
        let mut all = Fingerprints::default();
        all.add_set(name, values);
        all
    }

    #[test]
    fn only_another_set_under_a_known_name_differs() {
        let ours = of("peers", &["a", "b"]);
        for same in [of("peers", &["b", "a", "b"]), of("newer", &["c"]), Fingerprints::default()] {
            assert!(ours.differences(&same).is_empty(), "{same:?}");
        }
        for other in [&["ab"][..], &["a"], &["a", "b", ""], &[]] {
            assert_eq!(ours.differences(&of("peers", other)), ["peers"], "{other:?}");
        }
    }

    #[test]
    fn the_hash_is_the_same_in_every_release() {
        assert_eq!(of("peers", &["b", "a"]).0["peers"], 0xe7b6_67aa);
    }

    #[test]
    fn a_comment_marks_the_table_or_the_keys_below_it() {
        let text = "free = 0\n# Must be the same\n# on every replica.\n#a = 1\nb = 2\n# Free.\nc = 3\n\n\
                    # Must be the same on every replica.\n# [t]\n# About d.\n# d = 4\n[t.u]\ne = 5\n\n[tt]\nf = 6";
        assert_eq!(Vec::from_iter(documented_as_same(text).into_keys()), ["a", "b", "t.d", "t.u.e"]);
    }
}
