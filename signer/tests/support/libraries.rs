//! Finds the libraries that a confined signer may read only if its configuration names them.

use std::process::Command;

/// Those that this machine's linker gives `module` from outside the system's folders, as with a compiler in `/opt`.
pub fn outside_the_system(module: &str) -> Vec<String> {
    let listing = Command::new("ldd").arg(module).output().unwrap();
    assert!(listing.status.success(), "{listing:?}");
    let is_outside = |word: &&str| {
        word.starts_with('/') && !["/lib", "/usr/lib", "/usr/local/lib"].iter().any(|it| word.starts_with(it))
    };
    String::from_utf8(listing.stdout).unwrap().split_whitespace().filter(is_outside).map(String::from).collect()
}
