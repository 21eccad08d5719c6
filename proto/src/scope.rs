//! Scopes keep the clients of gateways apart.
//!
//! A gateway puts the scope before each idempotency key. The node commits a key with the thing that it creates, so the
//! keys also record who owns what.

use std::{fmt, str::FromStr};

use crate::{error::Error, node::v1::OwnedKind};

/// A name of letters, digits, hyphens and underscores. So it needs no escaping in a key or in SQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope(String);

impl Scope {
    /// How its keys for this kind begin. The kind is part of it, because paying a hash must not make one own its invoice.
    pub fn prefix(&self, kind: OwnedKind) -> String {
        let kind = match kind {
            OwnedKind::Invoice => "invoice",
            OwnedKind::Spend => "spend",
            OwnedKind::Offer => "offer",
            OwnedKind::Address => "address",
            OwnedKind::Transaction => "transaction",
            OwnedKind::Unspecified => "other",
        };
        format!("scope:{self}:{kind}:")
    }

    /// The scope that an idempotency key names.
    pub fn of_key(key: &str) -> Option<Self> {
        key.strip_prefix("scope:")?.split_once(':')?.0.parse().ok()
    }
}

impl FromStr for Scope {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match (1..=64).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
            true => Ok(Self(name.to_owned())),
            false => Err(Error::misuse("scope", "must be 1 to 64 letters, digits, hyphens and underscores")),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
