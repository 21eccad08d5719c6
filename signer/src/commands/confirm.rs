//! Makes sure that you know what a command is about to do.

use std::{
    env,
    ffi::OsStr,
    io::{self, BufRead, IsTerminal, Write},
};

use bitcoin::{Network, secp256k1::PublicKey};

use super::failure::{Exit, Failure};

/// `--expect-node-id`: passes if `found` is the expected node id. If none was given, prints `found` and the command
/// that confirms it.
pub fn confirm(found: &PublicKey, network: Network, expected: Option<&PublicKey>) -> Result<(), Failure> {
    match expected {
        Some(expected) if expected == found => Ok(()),
        Some(expected) => {
            let why = format!("this seed belongs to node {found}, not to the expected {expected}; nothing was created");
            Err(Failure::new(Exit::Data, why))
        }
        None => {
            println!("{found}");
            let again: Vec<_> = env::args_os().map(|word| quote(&word)).collect();
            let why = format!(
                "this seed belongs to node {found} on network {network}; nothing was created. If that is your node, \
                 confirm it:\n  {} --expect-node-id {found}",
                again.join(" ")
            );
            Err(Failure::new(Exit::Usage, why))
        }
    }
}

/// Asks a person at the terminal. A script must pass `--yes`.
pub fn ask(yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    let not_confirmed = |why: &str| Failure::new(Exit::Usage, format!("not confirmed; nothing was done{why}"));
    if !io::stdin().is_terminal() {
        return Err(not_confirmed(": there is no terminal to ask, so repeat it with --yes"));
    }
    eprint!("Type yes to continue: ");
    let mut answer = String::new();
    let read = io::stderr().flush().and_then(|()| io::stdin().lock().read_line(&mut answer));
    match read.is_ok() && answer.trim() == "yes" {
        true => Ok(()),
        false => Err(not_confirmed("")),
    }
}

/// Quotes a word for a shell.
fn quote(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    match !word.is_empty() && word.chars().all(plain) {
        true => word.into_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_shells() {
        for (word, quoted) in [
            ("signer.toml", "signer.toml"),
            ("", "''"),
            ("my file", "'my file'"),
            ("it's", r"'it'\''s'"),
            ("$x", "'$x'"),
        ] {
            assert_eq!(quote(OsStr::new(word)), quoted);
        }
    }
}
