//! The idempotency key of a client's call: how it arrives, which keys may begin to spend, and what a call without one hears.
//!
//! A key is never respelled. Orders and the preimages of keysends derive from it, so its retry would pay again. For the same
//! reason, no program starts to honour a key in a place where an earlier version has ignored it.

use std::collections::BTreeSet;

use bitcoin::hashes::{Hash, sha256};

use crate::{
    error::Error,
    node::v1::{self, OwnedKind},
    rule::Rule,
    scope::Scope,
};

/// The name of the requests' field.
pub const FIELD: &str = "idempotency_key";
/// The name of the HTTP header, which gRPC calls metadata.
pub const HEADER: &str = "idempotency-key";
/// The most bytes that a key may have.
pub const LONGEST: usize = 256;

/// A key that can be stored and looked up: 1 to 256 bytes of UTF-8, without NUL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientKey<'a>(&'a str);

/// The way by which a call pays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rail {
    Lightning,
    Onchain,
}

impl<'a> ClientKey<'a> {
    pub fn parse(text: &'a str) -> Result<Self, Error> {
        if text.is_empty() {
            return Err(missing());
        }
        if text.len() > LONGEST || text.contains('\0') {
            return Err(Error::misuse(FIELD, format!("must be at most {LONGEST} bytes and not contain NUL")));
        }
        Ok(Self(text))
    }

    pub fn as_str(self) -> &'a str {
        self.0
    }

    /// Fails if a retry or a lookup could easily spell this key in another way. Call it only before something new begins,
    /// because version 0.9 has paid under such keys. The key may have its scope's prefix.
    pub fn must_be_unambiguous(self, rail: Rail) -> Result<(), Error> {
        let (own, other) = match rail {
            Rail::Lightning => (OwnedKind::Spend, OwnedKind::Transaction),
            Rail::Onchain => (OwnedKind::Transaction, OwnedKind::Spend),
        };
        let chosen = after_prefix(self.0, own).unwrap_or(self.0);
        let why = if chosen.trim() != chosen {
            "begins or ends with whitespace, which a header loses: choose a key without that"
        } else if chosen.contains(char::REPLACEMENT_CHARACTER) {
            "is not UTF-8, or contains U+FFFD. Python and Node.js send headers in Latin-1: choose an ASCII key, or send \
             it in the field"
        } else if after_prefix(chosen, other).is_some() {
            "has a scope's prefix for the other kind of payment, Lightning or on-chain: choose a new key"
        } else {
            return Ok(());
        };
        Err(Error::misuse(FIELD, why))
    }

    /// Returns the other texts under which the same client's key may be stored: trimmed, as a header in Latin-1 arrives, and
    /// with its scope's prefix for the other rail. A [hash](Self::may_be_hashed) leads to no more than that prefix.
    pub fn other_spellings(self) -> BTreeSet<String> {
        let rails = [OwnedKind::Spend, OwnedKind::Transaction];
        let (scope, chosen) = match rails.into_iter().find_map(|kind| after_prefix(self.0, kind)) {
            Some(chosen) => (Scope::of_key(self.0), chosen),
            None => (None, self.0),
        };
        let mut all = BTreeSet::new();
        for text in [chosen, chosen.trim()] {
            for text in [text.to_owned()].into_iter().chain(through_latin1(text)) {
                match &scope {
                    Some(scope) => all.extend(rails.map(|kind| scope.key(kind, &text))),
                    None => all.extend([text]),
                }
            }
        }
        all.retain(|text| !text.is_empty() && text != self.0);
        all
    }

    /// Whether a scope may have hashed its client's key for a withdrawal. The prefix of a payment is six bytes shorter, so a
    /// payment can have the same key unhashed, and only the store can find that.
    pub fn may_be_hashed(self) -> bool {
        after_prefix(self.0, OwnedKind::Transaction).is_some_and(|chosen| chosen.len() == 2 * sha256::Hash::LEN)
    }
}

/// Returns what a gateway makes of a text that was sent as a header in Latin-1, if it can be sent so.
fn through_latin1(text: &str) -> Option<String> {
    let bytes: Vec<u8> = text.chars().map(|letter| u8::try_from(letter).ok()).collect::<Option<_>>()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn after_prefix(key: &str, kind: OwnedKind) -> Option<&str> {
    key.strip_prefix(&Scope::of_key(key)?.prefix(kind))
}

/// Returns the key of a call that has this `header`, and this value in its `field`.
///
/// Bytes that are not UTF-8 become U+FFFD, as in version 0.9. So the call still finds what it has paid then, and
/// [begins nothing new](ClientKey::must_be_unambiguous).
pub fn of_header(header: &[u8], field: &str) -> Result<String, Error> {
    let key = String::from_utf8_lossy(header);
    if key.trim().is_empty() {
        return Err(Error::misuse(FIELD, "is empty in the header: give a key, such as withdrawal-17"));
    }
    if !field.is_empty() && field != key {
        return Err(Error::misuse(FIELD, "differs from the header: send only one"));
    }
    Ok(key.into_owned())
}

/// The refusal of a call that needs a key. Proxies drop headers, and protobuf cannot tell an empty field from an absent one,
/// so a client may believe that it has sent one.
pub fn missing() -> Error {
    Error::misuse(
        FIELD,
        "is missing: give each request a key of its own, such as withdrawal-17, and repeat it on a retry",
    )
}

/// Answers a call without a key, given the `lookup` of the outbound payment with its hash.
///
/// If that hash is paid or being paid, the call may be a retry, or the request of another customer who has the same invoice.
/// The `refusal` would make the first refund a payment, and the earlier success would make the second book one twice.
pub fn refuse_unless_paid(refusal: Error, lookup: Result<v1::Payment, Error>) -> Error {
    let earlier = match lookup {
        Ok(payment) if payment.status() == v1::PaymentStatus::Failed => return refusal,
        Err(Error::NotFound(_) | Error::Misuse { .. }) => return refusal,
        Err(error @ (Error::Unavailable { .. } | Error::StaleTerm { .. })) => return error,
        Ok(payment) => format!("payment {} has", payment.payment_id),
        // It belongs to another scope, or the database may have lost it.
        Err(_) => "an earlier payment may have".to_owned(),
    };
    let why = format!(
        "{earlier} this payment hash, and without an idempotency key the node cannot tell whether it was yours. Nothing \
         more is paid: find out before you refund, and send a key with each payment"
    );
    Error::may_be_done(Rule::NoKey, why)
}

/// Returns the payment hash of a keysend in hex, if its client has chosen the preimage.
pub fn keysend_hash(request: &v1::SendKeysendRequest) -> Option<String> {
    let preimage = hex::decode(&request.preimage).ok().filter(|preimage| !preimage.is_empty())?;
    Some(sha256::Hash::hash(&preimage).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_1_to_256_bytes_and_no_nul() {
        for (text, is_key) in [("", false), ("a\0", false), (" ", true), ("\u{fffd}", true)] {
            assert_eq!(ClientKey::parse(text).is_ok(), is_key, "{text:?}");
        }
        assert!(ClientKey::parse(&"\u{fc}".repeat(128)).is_ok() && ClientKey::parse(&"k".repeat(257)).is_err());
    }

    #[test]
    fn only_a_key_with_one_spelling_begins_to_pay_with_or_without_a_scope() {
        let scope: Scope = "shop".parse().unwrap();
        let latin1 = of_header(b"m\xfcller-17", "").unwrap();
        for (key, may_begin) in [
            ("m\u{fc}ller 17", [true, true]),
            ("scope:shop:spend:a", [true, false]),
            ("scope:shop:transaction:a", [false, true]),
            (" a", [false, false]),
            ("a\n", [false, false]),
            (latin1.as_str(), [false, false]),
        ] {
            let rails = [(Rail::Lightning, OwnedKind::Spend), (Rail::Onchain, OwnedKind::Transaction)];
            for ((rail, kind), may_begin) in rails.into_iter().zip(may_begin) {
                for text in [key.to_owned(), scope.key(kind, key)] {
                    let answer = ClientKey::parse(&text).unwrap().must_be_unambiguous(rail);
                    assert_eq!(answer.is_ok(), may_begin, "{text:?} on {rail:?}");
                }
            }
        }
    }

    #[test]
    fn a_key_leads_to_the_spellings_that_its_client_may_have_paid_under() {
        let cases: [(&str, &[&str]); 6] = [
            ("a", &[]),
            (" ", &[]),
            ("\u{20ac} ", &["\u{20ac}"]),
            (" ren\u{e9}", &[" ren\u{fffd}", "ren\u{e9}", "ren\u{fffd}"]),
            ("scope:s:invoice:a", &[]),
            ("scope:s:spend:a ", &["scope:s:spend:a", "scope:s:transaction:a", "scope:s:transaction:a "]),
        ];
        for (key, others) in cases {
            assert_eq!(Vec::from_iter(ClientKey::parse(key).unwrap().other_spellings()), others, "{key:?}");
        }
    }

    #[test]
    fn at_any_length_the_rails_find_each_other_or_ask_the_store() {
        let scope: Scope = "shop".parse().unwrap();
        let mut only_by_store = 0;
        for key in (1..=LONGEST).map(|length| "k".repeat(length)) {
            let [paying, sending] = [OwnedKind::Spend, OwnedKind::Transaction].map(|kind| scope.key(kind, &key));
            assert!(ClientKey::parse(&paying).unwrap().other_spellings().contains(&sending), "{}", key.len());
            let sending = ClientKey::parse(&sending).unwrap();
            if !sending.other_spellings().contains(&paying) {
                assert!(sending.may_be_hashed() && paying.len() > 250, "{}", key.len());
                only_by_store += 1;
            }
        }
        assert_eq!(only_by_store, 6);
    }

    #[test]
    fn a_call_without_a_key_is_refused_only_if_its_hash_is_known_to_be_unpaid() {
        let found = |status: v1::PaymentStatus| Ok(v1::Payment { status: status.into(), ..Default::default() });
        for unpaid in [found(v1::PaymentStatus::Failed), Err(Error::NotFound(String::new()))] {
            assert_eq!(refuse_unless_paid(missing(), unpaid), missing());
        }
        let behind = Err(Error::refused("database-behind", ""));
        for lookup in [found(v1::PaymentStatus::Pending), found(v1::PaymentStatus::Succeeded), behind] {
            assert!(matches!(refuse_unless_paid(missing(), lookup), Error::MayBeDone { rule: Rule::NoKey, .. }));
        }
        assert_eq!(refuse_unless_paid(missing(), Err(Error::unavailable(""))), Error::unavailable(""));
    }
}
