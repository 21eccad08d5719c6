//! Tokens: what they permit, and how they are made and verified. A token is a macaroon under a key that only the gateways
//! have, so neither a replica nor the database can make one.

pub mod id;
pub mod in_use;
pub mod list;
mod macaroon;
pub mod revoked;
#[cfg(test)]
pub mod testing;

use std::path::Path;

use aws_lc_rs::hmac;
use holdfast_proto::{roles::OperatorRole, scope::Scope, tls::read_private};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use zeroize::Zeroizing;

use self::macaroon::Macaroon;

const ROLE: &str = "role";
/// As LND spells it.
const EXPIRY: &str = "time-before";
const PAYMENT_LIMIT: &str = "payment-limit-msat";
const DAILY_LIMIT: &str = "daily-limit-msat";
const SCOPE: &str = "scope";
/// Ends the id of a token that sees the preimages of open invoices. It is no caveat, because any holder can add those.
pub const WITH_PREIMAGES: &str = "-preimages";
/// Ends the id of a token that may screen channels without being an admin's.
pub const FOR_SCREENING: &str = "-screening";
/// The calls that screen channels, in LND's API and in ours.
const SCREENING_CALLS: [&str; 2] = ["ChannelAcceptor", "ScreenChannels"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Not secret. Logs, budgets and revocations name it.
    pub id: String,
    pub role: OperatorRole,
    pub expires: Option<OffsetDateTime>,
    /// The most that one call may spend, with its fees.
    pub payment_limit_msat: Option<u64>,
    pub daily_limit_msat: Option<u64>,
    /// Without one, it acts for the whole node.
    pub scope: Option<Scope>,
}

impl Token {
    /// For calls that need none.
    pub fn nobody() -> Self {
        Self {
            id: String::new(),
            role: OperatorRole::None,
            expires: None,
            payment_limit_msat: None,
            daily_limit_msat: None,
            scope: None,
        }
    }

    /// Whether the token may make the call of this name, which needs `role`.
    pub fn may_call(&self, name: &str, role: OperatorRole) -> bool {
        // Channels concern all scopes.
        let screens = self.id.ends_with(FOR_SCREENING) && self.role >= OperatorRole::Invoice && self.scope.is_none();
        self.role >= role || screens && SCREENING_CALLS.contains(&name)
    }

    /// With an open invoice's preimage, a node on the route could take the payment.
    pub fn sees_preimages(&self) -> bool {
        self.role >= OperatorRole::Invoice && self.id.ends_with(WITH_PREIMAGES)
    }

    pub fn is_limited(&self) -> bool {
        self.payment_limit_msat.or(self.daily_limit_msat).is_some()
    }

    pub fn has_expired(&self) -> bool {
        self.expires.is_some_and(|expires| expires <= OffsetDateTime::now_utc())
    }

    /// Each caveat can only take something away. One with a time also adds that to `expiries`.
    fn restrict(&mut self, caveat: &[u8], expiries: &mut Vec<OffsetDateTime>) -> Option<()> {
        fn lower<T: Ord + Copy>(limit: &mut Option<T>, to: T) {
            *limit = Some(limit.map_or(to, |before| before.min(to)));
        }
        match std::str::from_utf8(caveat).ok()?.split_once(' ')? {
            (ROLE, word) => self.role = self.role.min(role(word).ok()?),
            (EXPIRY, time) => {
                let time = OffsetDateTime::parse(time, &Rfc3339).ok()?;
                expiries.push(time);
                lower(&mut self.expires, time);
            }
            (PAYMENT_LIMIT, msat) => lower(&mut self.payment_limit_msat, msat.parse().ok()?),
            (DAILY_LIMIT, msat) => lower(&mut self.daily_limit_msat, msat.parse().ok()?),
            (SCOPE, name) if self.scope.as_ref().is_none_or(|scope| scope.to_string() == name) => {
                self.scope = Some(name.parse().ok()?)
            }
            _ => return None,
        }
        // Opening and closing channels costs money that no budget counts, and concerns all scopes.
        if self.is_limited() || self.scope.is_some() {
            self.role = self.role.min(OperatorRole::Spend);
        }
        Some(())
    }
}

pub struct TokenKey(Zeroizing<Vec<u8>>);

impl TokenKey {
    pub fn load(file: &Path) -> Result<Self, String> {
        let text = read_private(file)
            .map_err(|error| format!("api.token_key: {error}: `holdfast-gateway init` creates it"))?;
        let key = hex::decode(text.trim_ascii()).ok().map(Zeroizing::new).filter(|key| key.len() == 32);
        key.map(Self).ok_or_else(|| format!("api.token_key: {} must contain 64 hex digits", file.display()))
    }

    /// A key for another purpose, which all gateways of the node share.
    pub fn derive(&self, purpose: &str) -> hmac::Key {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose.as_bytes());
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }

    /// The token as clients send it, in hex.
    pub fn issue(&self, token: &Token) -> Result<Zeroizing<String>, String> {
        let expires = token.expires.map(|time| time.format(&Rfc3339)).transpose().map_err(|error| error.to_string())?;
        let caveats = [
            (ROLE, Some(token.role.to_string())),
            (EXPIRY, expires),
            (PAYMENT_LIMIT, token.payment_limit_msat.map(|msat| msat.to_string())),
            (DAILY_LIMIT, token.daily_limit_msat.map(|msat| msat.to_string())),
            (SCOPE, token.scope.as_ref().map(Scope::to_string)),
        ];
        let caveats: Vec<_> =
            caveats.into_iter().filter_map(|(name, value)| Some(format!("{name} {}", value?))).collect();
        let macaroon =
            Macaroon { identifier: token.id.as_bytes(), caveats: caveats.iter().map(String::as_bytes).collect() };
        Ok(Zeroizing::new(hex::encode(&*macaroon.sign(&self.0))))
    }

    /// The preimage that every gateway chooses for this keysend, in hex. It reveals nothing of any token.
    pub fn preimage(&self, keysend: &str) -> String {
        let chain = |key: &[u8], data: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), data);
        hex::encode(chain(chain(b"holdfast keysend", self.0.as_slice()).as_ref(), keysend.as_bytes()))
    }

    /// Returns the token, and the times in all its caveats. The error completes "the token ...". Does not check expiry
    /// and revocation.
    pub fn verify(&self, text: &[u8]) -> Result<(Token, Vec<OffsetDateTime>), &'static str> {
        let bytes = Zeroizing::new(hex::decode(text.trim_ascii()).map_err(|_| "is not hex")?);
        let macaroon = Macaroon::verify(&bytes, &self.0)?;
        let mut token = Token { id: macaroon.id(), role: OperatorRole::Admin, ..Token::nobody() };
        let mut expiries = Vec::new();
        for caveat in macaroon.caveats {
            token.restrict(caveat, &mut expiries).ok_or("has a caveat that the gateway does not know")?;
        }
        Ok((token, expiries))
    }

    /// Returns the id of the macaroon in these bytes if this key has made it, whatever caveats it has gained.
    pub fn id_of(&self, bytes: &[u8]) -> Option<String> {
        Macaroon::verify(bytes, &self.0).ok().map(|macaroon| macaroon.id())
    }
}

pub fn role(word: &str) -> Result<OperatorRole, String> {
    let roles = [OperatorRole::Read, OperatorRole::Invoice, OperatorRole::Spend, OperatorRole::Admin];
    roles.into_iter().find(|role| role.as_str() == word).ok_or_else(|| "must be read, invoice, spend or admin".into())
}

/// The name of a token or a webhook.
pub fn name(text: &str) -> Result<String, String> {
    match (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
        true => Ok(text.to_owned()),
        false => Err(format!("the name {text:?} must be 1 to 64 letters, digits, hyphens and underscores")),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        testing::{key, narrowed, shop},
        *,
    };

    fn verified(text: &str) -> Result<Token, &'static str> {
        key(1).verify(text.as_bytes()).map(|(token, _)| token)
    }

    #[test]
    fn no_change_to_a_token_gives_it_other_rights() {
        let text = key(1).issue(&shop()).unwrap();
        assert_eq!(verified(&text), Ok(shop()));
        assert!(key(2).verify(text.as_bytes()).is_err());
        let bytes = hex::decode(&*text).unwrap();
        for at in 0..bytes.len() {
            assert!(key(1).verify(hex::encode(&bytes[..at]).as_bytes()).is_err());
            for bit in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << bit;
                // The location is not signed.
                assert!(verified(&hex::encode(changed)).ok().is_none_or(|token| token == shop()));
            }
        }
    }

    #[test]
    fn a_token_for_screening_gains_only_the_calls_that_screen() {
        let screener = Token { id: format!("kyc-1{FOR_SCREENING}"), role: OperatorRole::Invoice, ..Token::nobody() };
        let gained = |token: &Token| {
            let higher = crate::table::all().iter().filter(|method| method.role > token.role);
            let allowed = higher.filter(|method| token.may_call(method.descriptor.name(), method.role));
            allowed.map(|method| method.descriptor.full_name()).collect::<Vec<_>>()
        };
        assert_eq!(gained(&screener), ["lnrpc.Lightning.ChannelAcceptor", "holdfast.node.v1.Node.ScreenChannels"]);
        let text = key(1).issue(&screener).unwrap();
        for caveat in ["role read", "scope shop"] {
            assert!(gained(&verified(&narrowed(&text, caveat)).unwrap()).is_empty(), "{caveat}");
        }
        assert!(gained(&Token { id: "kyc-screening-1".into(), ..screener }).is_empty());
    }

    #[test]
    fn its_holder_can_narrow_a_token_and_never_widen_it() {
        let text = key(1).issue(&shop()).unwrap();
        let with = |caveat| verified(&narrowed(&text, caveat));
        for wider in ["role admin", "daily-limit-msat 10", "payment-limit-msat 6", "time-before 2099-01-01T00:00:00Z"] {
            assert_eq!(with(wider), Ok(shop()));
        }
        assert_eq!(with("role read").unwrap().role, OperatorRole::Read);
        assert!(with("time-before 2020-01-01T00:00:00.123456789Z").unwrap().has_expired());
        assert!(with("ipaddr 10.0.0.1").is_err() && with("role root").is_err() && with("scope mint").is_err());
        let admin = key(1).issue(&Token { role: OperatorRole::Admin, ..Token::nobody() }).unwrap();
        assert_eq!(verified(&narrowed(&admin, "daily-limit-msat 1")).unwrap().role, OperatorRole::Spend);
    }
}
