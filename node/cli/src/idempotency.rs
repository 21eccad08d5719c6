//! Idempotency keys: if the answer to a call is lost, the command repeats the call with the same key, and it is still
//! carried out once.

use std::{
    cell::OnceCell,
    fmt,
    time::{Duration, Instant},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::node;

use crate::failure::Failure;

/// The option of every command that must not be carried out twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Once {
    /// Idempotency key: a command that you repeat with the same key is carried out only once [default: a new key]
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

impl Once {
    /// Like [`Self::key`], but refuses an empty key, which that takes for none.
    pub fn nonempty_key(self) -> Result<Key, Failure> {
        if self.idempotency_key.as_deref() == Some("") {
            return Err(Failure::new(Exit::Usage, "--idempotency-key is empty").hint("give a key, or omit the option"));
        }
        self.key()
    }

    /// The key that was given, or a new one. Never empty, because the node would carry out each repeated call.
    pub fn key(self) -> Result<Key, Failure> {
        if let Some(key) = self.idempotency_key.filter(|key| !key.is_empty()) {
            return Ok(Key(key));
        }
        holdfast_client::new_key().map(Key).map_err(|error| Failure::new(Exit::Software, error.to_string()))
    }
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
        assert_eq!(key(Some("")).len(), 32);
        assert_ne!(key(None), key(None));
    }
}
