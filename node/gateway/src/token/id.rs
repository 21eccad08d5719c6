//! A macaroon's id, such as `shop-3fa94c07d21e`: its name, eight random digits, four check digits, and perhaps a right.
//!
//! Nothing stores the ids. So only the check digits tell a mistyped one, whose revocation would stop nobody.

use aws_lc_rs::hmac;

use super::{FOR_SCREENING, TokenKey, WITH_PREIMAGES};

const RANDOM_DIGITS: usize = 8;
const CHECK_DIGITS: usize = 4;

/// `random` is in hex. `right` is empty, [`WITH_PREIMAGES`] or [`FOR_SCREENING`].
pub fn new(key: &TokenKey, name: &str, random: &str, right: &str) -> String {
    let random = &random[..RANDOM_DIGITS];
    let check = hex::encode(hmac::sign(&key.derive("macaroon id"), format!("{name}-{random}{right}").as_bytes()));
    format!("{name}-{random}{}{right}", &check[..CHECK_DIGITS])
}

/// Whether [`new`] has made this id with this key. The ids of version 0.9 and earlier have no check digits.
pub fn is_checked(key: &TokenKey, id: &str) -> bool {
    parts(id).is_some_and(|(name, digits, right)| new(key, name, digits, right) == id)
}

/// Refuses what cannot be an id, such as a bare name.
pub fn parse(text: &str) -> Result<String, String> {
    match parts(text) {
        Some(_) => Ok(text.to_owned()),
        None => Err("must be the id that `token new` has printed, such as shop-3fa94c07d21e".into()),
    }
}

/// Returns the name, the digits and the right.
fn parts(id: &str) -> Option<(&str, &str, &str)> {
    let right = [WITH_PREIMAGES, FOR_SCREENING].into_iter().find(|right| id.ends_with(right)).unwrap_or_default();
    let (name, digits) = id.strip_suffix(right)?.rsplit_once('-')?;
    let is_hex = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && digits.len() == RANDOM_DIGITS + CHECK_DIGITS && super::name(name).is_ok())
        .then_some((name, digits, right))
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;

    #[test]
    fn a_mistyped_id_and_that_of_another_node_fail_the_check() {
        let [ours, theirs] = [1, 2].map(|byte| TokenKey(Zeroizing::new(vec![byte; 32])));
        for right in ["", WITH_PREIMAGES, FOR_SCREENING] {
            let id = new(&ours, "pay-outs", "3fa94c07", right);
            assert!(parse(&id).is_ok() && is_checked(&ours, &id) && !is_checked(&theirs, &id), "{id}");
            for at in 0..id.len() {
                let mut mistyped = id.clone();
                mistyped.replace_range(at..=at, if id[at..].starts_with('0') { "1" } else { "0" });
                assert!(!is_checked(&ours, &mistyped), "{mistyped}");
            }
            assert_eq!(is_checked(&ours, id.trim_end_matches(right)), right.is_empty(), "{id}");
        }
        assert!(parse("pay-outs").is_err());
    }
}
