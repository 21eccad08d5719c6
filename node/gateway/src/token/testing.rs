//! Keys and macaroons for tests.

use aws_lc_rs::hmac;
use holdfast_proto::roles::OperatorRole;
use time::OffsetDateTime;
use zeroize::Zeroizing;

use super::{Token, TokenKey};

pub fn key(byte: u8) -> TokenKey {
    TokenKey(Zeroizing::new(vec![byte; 32]))
}

pub fn shop() -> Token {
    let expires = OffsetDateTime::from_unix_timestamp(1_900_000_000).ok();
    Token {
        id: "shop-1".into(),
        role: OperatorRole::Spend,
        expires,
        payment_limit_msat: Some(5),
        daily_limit_msat: Some(9),
        scope: "shop".parse().ok(),
    }
}

/// Adds a caveat as a client does, without the key.
pub fn narrowed(token: &str, caveat: &str) -> String {
    let bytes = hex::decode(token).unwrap();
    let (head, signature) = (&bytes[..bytes.len() - 35], &bytes[bytes.len() - 32..]);
    let next = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, signature), caveat.as_bytes());
    hex::encode([head, &[2, caveat.len() as u8], caveat.as_bytes(), &[0, 0, 6, 32], next.as_ref()].concat())
}
