//! Idempotency keys: if the answer to a call is lost, the command repeats the call with the same key, and it is still
//! carried out once.

use std::{
    cell::OnceCell,
    fmt,
    io::{self, Write},
    time::{Duration, Instant, UNIX_EPOCH},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::node;
use serde_json::json;

use crate::{cluster::Cluster, failure::Failure, key_files::Unfinished};

/// The option of every command that must not be carried out twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Once {
    /// Idempotency key: a command that you repeat with the same key is carried out only once [default: a new key]
    #[arg(long, value_name = "KEY", value_parser = given_key)]
    idempotency_key: Option<String>,
}

/// Refuses an empty key, such as an unset shell variable. Taken for no key, it would let a repeated command pay again.
pub fn given_key(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("the key is empty: give one, or omit the option") } else { Ok(text.to_owned()) }
}

impl Once {
    /// Like [`Self::key`], for a command that would spend again under a new key. `command` says whom it pays how much, as
    /// the user has typed it. Call this right before the call to the node, because it [stores](crate::key_files) a new key.
    pub async fn stored_key(self, cluster: &Cluster, command: &str) -> Result<Key, Failure> {
        let is_given = self.idempotency_key.is_some();
        let (key, files) = (self.key()?, cluster.key_files());
        if is_given && !files.has(&key.0) {
            return Ok(key);
        }
        if let Err(error) = files.folder() {
            tell_key(&key, &error, cluster.interactive);
            return Ok(key);
        }
        let command = format!("{} {command}", cluster.info().await?.node_id);
        if is_given {
            files.resume(&command, &key.0);
            return Ok(key);
        }
        match files.begin(&command, &key.0) {
            Ok(None) => {}
            Ok(Some(earlier)) => return Err(unfinished(&earlier, &key)),
            Err(error) => tell_key(&key, &error, cluster.interactive),
        }
        Ok(key)
    }

    /// The key that was given, or a new one. Never empty, because the node would carry out each repeated call.
    pub fn key(self) -> Result<Key, Failure> {
        if let Some(key) = self.idempotency_key {
            return Ok(Key(key));
        }
        holdfast_client::new_key().map(Key).map_err(|error| Failure::new(Exit::Software, error.to_string()))
    }
}

fn unfinished(Unfinished { key, began, path }: &Unfinished, new: &Key) -> Failure {
    let began = node::timestamp(began.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() * 1000));
    let message = format!("an equal command began at {began}, and ended without an outcome: it may have paid");
    let hint = format!(
        "to finish that one, repeat the command with `--idempotency-key {key}`; nothing is done twice\n  \
         to pay a second time, repeat it with `--idempotency-key {new}`\n  \
         if you know its outcome already, delete {}",
        path.display()
    );
    Failure::new(Exit::TryAgain, message).hint(hint).fact("idempotency_key", key.as_str())
}

/// Prints a key that cannot be stored. For programs, it is one line of JSON.
fn tell_key(key: &Key, error: &io::Error, interactive: bool) {
    let message = format!("cannot store the idempotency key ({error})");
    let hint = format!("if this command ends without an outcome, repeat it with `--idempotency-key {key}`");
    let text = match interactive {
        true => format!("{message}: {hint}"),
        false => json!({ "note": { "message": message, "hint": hint, "idempotency_key": key.0 } }).to_string(),
    };
    // If this cannot be written, there is nowhere left to report it.
    let _ = writeln!(io::stderr(), "{text}");
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key(String);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How long to wait for an outcome, over all leaders that are asked for it. Starts with the first request.
pub struct Wait {
    whole: Duration,
    began: OnceCell<Instant>,
}

impl Wait {
    pub fn of(whole: Duration) -> Self {
        Self { whole, began: OnceCell::new() }
    }

    /// The time left for the next request.
    pub fn left(&self) -> Option<prost_types::Duration> {
        let gone = self.began.get_or_init(Instant::now).elapsed();
        Some(node::duration(self.whole.saturating_sub(gone)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_new_unless_it_is_given() {
        let key = |given: Option<&str>| Once { idempotency_key: given.map(str::to_owned) }.key().unwrap().to_string();
        assert_eq!(key(Some("order-17")), "order-17");
        assert_eq!(key(None).len(), 32);
        assert_ne!(key(None), key(None));
    }
}
