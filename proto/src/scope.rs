//! Scopes keep the clients of gateways apart.
//!
//! A gateway puts the scope before each idempotency key. The node commits a key with the thing that it creates, so the
//! keys also record who owns what.

use std::{fmt, str::FromStr};

use bitcoin::hashes::{Hash, sha256};

use crate::{client_key, error::Error, node::v1::OwnedKind};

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

    /// Puts the scope before a client's key, unless it is there already. A key that would become too long is hashed.
    pub fn key(&self, kind: OwnedKind, key: &str) -> String {
        let prefix = self.prefix(kind);
        if key.is_empty() || key.starts_with(&prefix) {
            key.to_owned()
        } else if prefix.len() + key.len() <= client_key::LONGEST {
            format!("{prefix}{key}")
        } else {
            format!("{prefix}{}", sha256::Hash::hash(key.as_bytes()))
        }
    }

    /// Returns what a gateway would have made of the same client's key for another kind. A key without a scope stays as it is.
    pub fn as_kind(key: &str, kind: OwnedKind) -> String {
        match (Self::of_key(key), key.splitn(4, ':').nth(3)) {
            (Some(scope), Some(clients)) => scope.key(kind, clients),
            _ => key.to_owned(),
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_a_payment_leads_to_that_of_a_withdrawal_at_any_length() {
        let scope: Scope = "spot".parse().unwrap();
        for key in (1..=300).map(|length| "k".repeat(length)).chain(["a:b".into(), "scope:spot:transaction:k".into()]) {
            let as_withdrawal = Scope::as_kind(&scope.key(OwnedKind::Spend, &key), OwnedKind::Transaction);
            assert_eq!(as_withdrawal, scope.key(OwnedKind::Transaction, &key));
        }
        assert_eq!(Scope::as_kind("a:b:c:d", OwnedKind::Transaction), "a:b:c:d");
    }
}
