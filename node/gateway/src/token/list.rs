//! The list of macaroons that the node stores for the gateways.
//!
//! **The list never grants access.** It only tells an operator which ids exist. Each record has a MAC under the key for
//! macaroons, so a replica can hide a record, but cannot invent one.

use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use holdfast_client::{Node, v1};
use holdfast_proto::roles::OperatorRole;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use super::{Token, TokenKey};

const PURPOSE: &str = "macaroon list";
const MAC_BYTES: usize = 32;
/// `lncli` adds an expiry of one minute to each call. One that is nearer than this says nothing about the macaroon.
const SHORTEST_EXPIRY_S: i64 = 3600;
/// The first attempt fetches the stored record, and the second replaces it. The others are for a race of gateways.
const ATTEMPTS: usize = 4;

/// What a macaroon permits. Its holder can narrow it, so the list keeps the widest rights that a gateway has seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub role: OperatorRole,
    pub expiry: Expiry,
    pub payment_limit_msat: Option<u64>,
    pub daily_limit_msat: Option<u64>,
    pub scope: Option<String>,
}

impl Rights {
    /// The rights of a macaroon that was just made.
    pub fn issued(token: &Token) -> Self {
        Self {
            role: token.role,
            expiry: token.expires.map_or(Expiry::Never, |time| Expiry::At(time.unix_timestamp())),
            payment_limit_msat: token.payment_limit_msat,
            daily_limit_msat: token.daily_limit_msat,
            scope: token.scope.as_ref().map(ToString::to_string),
        }
    }

    /// The rights of a macaroon that a client shows at `now_s`. `expiries` are the times in all its caveats.
    pub fn seen(token: &Token, expiries: &[OffsetDateTime], now_s: i64) -> Self {
        let lasting = expiries.iter().map(|time| time.unix_timestamp()).filter(|at| at - now_s >= SHORTEST_EXPIRY_S);
        let otherwise = if expiries.is_empty() { Expiry::Never } else { Expiry::Unknown };
        Self { expiry: lasting.min().map_or(otherwise, Expiry::At), ..Self::issued(token) }
    }

    /// Returns the least rights that include both.
    pub fn widest(&self, other: &Self) -> Self {
        let higher = |one: Option<u64>, other: Option<u64>| Some(one?.max(other?));
        Self {
            role: self.role.max(other.role),
            expiry: self.expiry.max(other.expiry),
            payment_limit_msat: higher(self.payment_limit_msat, other.payment_limit_msat),
            daily_limit_msat: higher(self.daily_limit_msat, other.daily_limit_msat),
            scope: if self.scope == other.scope { self.scope.clone() } else { None },
        }
    }

    /// Returns the record for the node: the MAC, and then these rights in JSON.
    fn seal(&self, key: &TokenKey, id: &str) -> Result<Vec<u8>, String> {
        let json = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        let mac = hmac::sign(&key.derive(PURPOSE), &covered(id, &json));
        Ok([mac.as_ref(), json.as_slice()].concat())
    }

    /// Returns `None` unless a holder of `key` has sealed the record for this id.
    fn open(key: &TokenKey, id: &str, record: &[u8]) -> Option<Self> {
        let (mac, json) = record.split_at_checked(MAC_BYTES)?;
        hmac::verify(&key.derive(PURPOSE), &covered(id, json), mac).ok()?;
        serde_json::from_slice(json).ok()
    }
}

/// When a macaroon ends. A later variant is the wider right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Expiry {
    /// Each call has had only an expiry that its client may have added.
    Unknown,
    /// Seconds since 1970.
    At(i64),
    Never,
}

/// Makes sure that the list has this macaroon, with at least these rights.
pub async fn register(node: &Node, key: &TokenKey, id: &str, rights: &Rights) -> Result<(), String> {
    let mut request =
        v1::RegisterTokenRequest { token_id: id.to_owned(), record: rights.seal(key, id)?, replaces: Vec::new() };
    for _ in 0..ATTEMPTS {
        let answer = node.call(&request, |mut client, q| async move { client.register_token(q).await }).await;
        let stored = answer.map_err(|failure| failure.to_string())?.record;
        let wanted = match Rights::open(key, id, &stored) {
            Some(listed) if listed.widest(rights) == listed => return Ok(()),
            Some(listed) => listed.widest(rights),
            None => rights.clone(),
        };
        request.record = wanted.seal(key, id)?;
        request.replaces = stored;
    }
    Err("the node does not keep the record".into())
}

/// Returns the listed macaroons by their ids. It leaves out the records of other keys, whose macaroons no gateway accepts.
pub async fn read(node: &Node, key: &TokenKey) -> Result<BTreeMap<String, Rights>, String> {
    let mut listed = BTreeMap::new();
    let mut request = v1::ListTokensRequest::default();
    loop {
        let page = node.call(&request, |mut client, q| async move { client.list_tokens(q).await }).await;
        let page = page.map_err(|failure| failure.to_string())?.tokens;
        match page.last() {
            Some(last) if last.token_id > request.after => request.after.clone_from(&last.token_id),
            _ => return Ok(listed),
        }
        for v1::ListedToken { token_id, record } in page {
            if let Some(rights) = Rights::open(key, &token_id, &record) {
                listed.insert(token_id, rights);
            }
        }
    }
}

/// Returns the bytes that a record's MAC covers.
fn covered(id: &str, json: &[u8]) -> Vec<u8> {
    [(id.len() as u64).to_be_bytes().as_slice(), id.as_bytes(), json].concat()
}

#[cfg(test)]
mod tests {
    use super::{
        super::testing::{key, shop},
        *,
    };

    #[test]
    fn a_replica_can_neither_change_a_record_nor_move_it_to_another_id() {
        let rights = Rights::issued(&shop());
        let record = rights.seal(&key(1), "shop-1").unwrap();
        assert_eq!(Rights::open(&key(1), "shop-1", &record), Some(rights));
        assert_eq!(Rights::open(&key(1), "shop-2", &record), None);
        assert_eq!(Rights::open(&key(2), "shop-1", &record), None);
        for at in 0..record.len() {
            let mut changed = record.clone();
            changed[at] ^= 1;
            assert_eq!(Rights::open(&key(1), "shop-1", &changed), None);
            assert_eq!(Rights::open(&key(1), "shop-1", &record[..at]), None);
        }
    }

    #[test]
    fn a_narrowed_macaroon_takes_no_right_off_the_list() {
        let whole = Rights::issued(&Token { role: OperatorRole::Admin, ..Token::nobody() });
        let narrowed = Rights::issued(&shop());
        assert_eq!(whole.widest(&narrowed), whole);
        assert_eq!(narrowed.widest(&whole), whole);
        let other = Rights { daily_limit_msat: Some(20), scope: Some("mint".into()), ..narrowed.clone() };
        assert_eq!(narrowed.widest(&other), Rights { scope: None, ..other });
    }

    #[test]
    fn the_minute_that_lncli_adds_hides_no_expiry_and_counts_as_none() {
        let expiry = |times: &[i64]| {
            let times: Vec<_> = times.iter().map(|at| OffsetDateTime::from_unix_timestamp(*at).unwrap()).collect();
            Rights::seen(&shop(), &times, 1000).expiry
        };
        assert_eq!(expiry(&[]), Expiry::Never);
        assert_eq!(expiry(&[1060]), Expiry::Unknown);
        assert_eq!(expiry(&[90_000, 1060]), Expiry::At(90_000));
        assert_eq!(expiry(&[90_000, 50_000]), Expiry::At(50_000));
    }
}
