//! Labels of addresses, transactions and coins (BIP 329).

use std::sync::Arc;

use holdfast_commit::{kv::BufferedKv, queue::CommitQueue};
use holdfast_model::{Deposit, Effect, Page};
use holdfast_proto::error::Error;
use holdfast_requests::restore::OWNER_LOST;
use holdfast_wallet::{Form, TellDeposit, Wallet};
use lightning::util::persist::KVStoreSync;

const NAMESPACE: &str = "labels";
/// The longest label, in bytes, that BIP 329 requires wallets to accept.
const LONGEST: usize = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Address,
    Transaction,
    Output,
}

impl Kind {
    pub const ALL: [Self; 3] = [Self::Address, Self::Transaction, Self::Output];

    /// The name in BIP 329.
    pub fn name(self) -> &'static str {
        match self {
            Self::Address => "addr",
            Self::Transaction => "tx",
            Self::Output => "output",
        }
    }
}

/// Checks a label, which may be empty.
pub fn check(label: &str) -> Result<&str, Error> {
    if label.len() > LONGEST {
        return Err(Error::misuse("label", format!("must be at most {LONGEST} bytes, is {}", label.len())));
    }
    if label.chars().any(char::is_control) {
        return Err(Error::misuse("label", "must not contain control characters"));
    }
    Ok(label)
}

pub fn get(kv: &impl KVStoreSync, kind: Kind, reference: &str) -> Option<String> {
    let bytes = kv.read(NAMESPACE, kind.name(), reference).ok()?;
    String::from_utf8(bytes).ok()
}

/// An empty label removes the old one.
pub fn set(kv: &impl KVStoreSync, kind: Kind, reference: &str, label: &str) -> Result<(), Error> {
    let done = match label {
        "" => kv.remove(NAMESPACE, kind.name(), reference, false),
        label => kv.write(NAMESPACE, kind.name(), reference, label.as_bytes().to_vec()),
    };
    done.map_err(|error| Error::Internal(error.to_string()))
}

/// A page of the labels, by kind and reference.
pub fn page(kv: &BufferedKv, page: &Page<(Kind, String)>) -> Vec<(Kind, String, String)> {
    let mut labels = Vec::new();
    for kind in Kind::ALL {
        let after = match &page.after {
            Some((last, _)) if kind < *last => continue,
            Some((last, reference)) if kind == *last => Some(reference.as_str()),
            _ => None,
        };
        let records = kv.page(NAMESPACE, kind.name(), after, page.limit - labels.len()).into_iter();
        labels
            .extend(records.map(|(reference, bytes)| (kind, reference, String::from_utf8_lossy(&bytes).into_owned())));
    }
    labels
}

pub fn all(kv: &BufferedKv) -> Vec<(Kind, String, String)> {
    page(kv, &Page { after: None, limit: usize::MAX })
}

/// Counts the addresses of lost commits as given out, and labels them, so that an operator can find their deposits.
pub fn skip_lost_addresses(wallet: &Wallet, kv: &BufferedKv, next_indexes: [u32; 2]) {
    let [first, _] = wallet.next_indexes();
    wallet.skip_to(next_indexes);
    let [end, _] = wallet.next_indexes();
    for index in first..end {
        for form in [Form::P2wpkh, Form::Taproot] {
            let address = wallet.address_of(&wallet.given(index, form)).to_string();
            if let Err(error) = set(kv, Kind::Address, &address, OWNER_LOST) {
                tracing::warn!(address, %error, "cannot label a lost address");
            }
        }
    }
}

/// Commits deposits, with the labels of their addresses.
pub fn deposit_recorder(queue: &Arc<CommitQueue>, kv: &Arc<BufferedKv>) -> Box<TellDeposit> {
    let (queue, kv) = (queue.clone(), kv.clone());
    Box::new(move |deposit| {
        let label = get(&*kv, Kind::Address, &deposit.address);
        queue.effect(Effect::Deposit(Deposit { label, ..deposit }));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_kept_by_kind_replaced_and_removed() {
        let kv = BufferedKv::new(Arc::default(), []);
        set(&kv, Kind::Address, "x", "rent").unwrap();
        set(&kv, Kind::Transaction, "x", "paid").unwrap();
        set(&kv, Kind::Address, "x", "the rent").unwrap();
        assert_eq!(get(&kv, Kind::Address, "x").as_deref(), Some("the rent"));
        assert_eq!(get(&kv, Kind::Output, "x"), None);
        assert_eq!(all(&kv).len(), 2);
        set(&kv, Kind::Address, "x", "").unwrap();
        assert_eq!(all(&kv), [(Kind::Transaction, "x".to_owned(), "paid".to_owned())]);
    }

    #[test]
    fn pages_of_labels_continue_across_their_kinds() {
        let kv = BufferedKv::new(Arc::default(), []);
        let stored = [(Kind::Address, "b"), (Kind::Address, "c"), (Kind::Transaction, "a"), (Kind::Output, "a")];
        stored.iter().for_each(|(kind, reference)| set(&kv, *kind, reference, "x").unwrap());
        for (seen, (kind, reference)) in (1..).zip(stored) {
            let next = page(&kv, &Page { after: Some((kind, reference.into())), limit: 2 });
            let next = Vec::from_iter(next.iter().map(|(kind, reference, _)| (*kind, reference.as_str())));
            assert_eq!(next, stored[seen..stored.len().min(seen + 2)]);
        }
    }

    #[test]
    fn a_label_is_short_and_has_one_line() {
        assert!(check(&"x".repeat(255)).is_ok() && check("").is_ok());
        assert!(check(&"x".repeat(256)).is_err() && check("a\nb").is_err());
    }
}
