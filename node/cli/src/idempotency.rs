//! Idempotency keys: if the answer to a call is lost, the command repeats the call with the same key, and it is still
//! carried out once.

use std::{
    cell::OnceCell,
    fmt,
    io::{self, Write},
    time::{Duration, Instant, UNIX_EPOCH},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::{client_key::ClientKey, error::Error, node};
use serde_json::json;

use crate::{
    cluster::Cluster,
    failure::Failure,
    key_files::{Begun, Spellings, Unfinished},
};

/// The option of every command that must not be carried out twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Once {
    /// Idempotency key: a command that you repeat with the same key is carried out only once [default: a new key]
    #[arg(long, value_name = "KEY", value_parser = given_key)]
    idempotency_key: Option<String>,
}

/// Refuses an empty key, such as an unset shell variable. Taken for no key, it would let a repeated command pay again.
pub fn given_key(text: &str) -> Result<String, String> {
    match ClientKey::parse(text) {
        Ok(key) => Ok(key.as_str().to_owned()),
        Err(_) if text.is_empty() => Err("the key is empty: give one, or omit the option".to_owned()),
        Err(Error::Misuse { why, .. }) => Err(format!("the key {why}")),
        Err(error) => Err(error.to_string()),
    }
}

impl Once {
    /// Like [`Self::key`], for a command that would spend again under a new key. Call this right before the call to
    /// the node, because it [stores](crate::key_files) a new key.
    pub async fn stored_key(self, cluster: &Cluster, command: &Spellings) -> Result<Key, Failure> {
        let is_given = self.idempotency_key.is_some();
        let (key, files) = (self.key()?, cluster.key_files());
        if is_given && !files.has(&key.0) {
            return Ok(key);
        }
        if let Err(error) = files.folder() {
            tell_key(&key, &error, cluster.interactive);
            return Ok(key);
        }
        let node_id = &cluster.info().await?.node_id;
        if is_given {
            files.resume(node_id, command, &key.0);
            return Ok(key);
        }
        match files.begin(node_id, command, &key.0) {
            Ok(Begun::Beside(running)) => running.iter().for_each(|it| warn_of(it, &key, cluster.interactive)),
            Ok(Begun::Stopped(earlier)) => return Err(unfinished(&earlier, &key)),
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

fn unfinished(earlier: &[Unfinished], new: &Key) -> Failure {
    let (mut messages, mut hints) = (Vec::new(), Vec::new());
    for Unfinished { key, began, path, is_running, .. } in earlier {
        let began = node::timestamp(began.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() * 1000));
        let state = if *is_running { "still runs or is suspended" } else { "ended without an outcome" };
        messages.push(format!("an equal command began at {began}, and {state}: it may have paid"));
        let which = if earlier.len() == 1 { "that one".to_owned() } else { format!("the one of {began}") };
        hints.push(format!(
            "to finish {which}, repeat the command with `--idempotency-key {key}`; nothing is done twice"
        ));
        if !is_running {
            hints.push(format!("if you know its outcome already, delete {}", path.display()));
        }
    }
    hints.push(format!("to pay once more, repeat the command with `--idempotency-key {new}`"));
    let keys = Vec::from_iter(earlier.iter().map(|it| it.key.as_str()));
    Failure::new(Exit::TryAgain, messages.join("; "))
        .hint(hints.join("\n  "))
        .fact("idempotency_key", keys.first().copied())
        .fact("idempotency_keys", keys)
}

fn warn_of(running: &Unfinished, own: &Key, interactive: bool) {
    let message = format!("an equal command still runs under the idempotency key {}", running.key);
    note(&message, "this one has a key of its own, so both may pay", own, interactive);
}

/// Prints a key that cannot be stored.
fn tell_key(key: &Key, error: &io::Error, interactive: bool) {
    let message = format!("cannot store the idempotency key ({error})");
    let hint = format!("if this command ends without an outcome, repeat it with `--idempotency-key {key}`");
    note(&message, &hint, key, interactive);
}

/// For programs, a note is one line of JSON.
fn note(message: &str, hint: &str, key: &Key, interactive: bool) {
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
