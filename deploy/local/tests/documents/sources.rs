//! Reads the programs' Rust source, for the checks of what they print.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Each source file of the programs, without its tests: a test could keep a message alive that the program has lost.
pub fn of_programs(root: &Path) -> Vec<(PathBuf, String)> {
    let folders = ["node", "signer", "proto", "deploy/local/src/bin/holdfast-demo"];
    let files = folders.iter().flat_map(|folder| crate::files(&root.join(folder), ".rs"));
    let read = |file: PathBuf| {
        let source = fs::read_to_string(&file).unwrap();
        (file, source.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned())
    };
    files.filter(|file| !is_test(file.strip_prefix(root).unwrap())).map(read).collect()
}

fn is_test(file: &Path) -> bool {
    let names = ["tests", "tests.rs", "testing", "testing.rs", "fuzz"];
    file.iter().any(|part| names.iter().any(|name| part == *name))
}

/// The text between each pair of quotes outside comments, with its escapes as they are written.
pub fn string_literals(source: &str) -> Vec<&str> {
    let bytes = source.as_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at..] {
            [b'/', b'/', ..] => at += source[at..].find('\n').unwrap_or(source.len()),
            [b'\'', b'"', b'\'', ..] | [b'\\', b'"', b'\'', ..] => at += 3,
            [b'"', ..] => {
                let start = at + 1;
                at = start;
                while at < bytes.len() && bytes[at] != b'"' {
                    at += if bytes[at] == b'\\' { 2 } else { 1 };
                }
                found.extend(source.get(start..at));
                at += 1;
            }
            _ => at += 1,
        }
    }
    found
}
