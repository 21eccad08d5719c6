//! A macaroon's id, such as `shop-3fa94c07d21e`: its name, twelve random digits, and perhaps a right.

use super::{FOR_SCREENING, WITH_PREIMAGES};

const DIGITS: usize = 12;
const MOST_SIMILAR: usize = 3;

/// `random` is in hex. `right` is empty, [`WITH_PREIMAGES`] or [`FOR_SCREENING`].
pub fn new(name: &str, random: &str, right: &str) -> String {
    format!("{name}-{}{right}", &random[..DIGITS])
}

/// Refuses what cannot be an id, such as a bare name.
pub fn parse(text: &str) -> Result<String, String> {
    match parts(text) {
        Some(_) => Ok(text.to_owned()),
        None => Err("must be an id that `token list` shows, such as shop-3fa94c07d21e".into()),
    }
}

/// Returns the `known` ids that a mistyped one may stand for, the likeliest first. They have its name or its digits.
pub fn similar<'a>(mistyped: &str, known: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let Some((name, digits)) = parts(mistyped) else { return Vec::new() };
    let ranked = |id: &'a str| {
        let (its_name, its_digits) = parts(id)?;
        let wrong_digits = digits.bytes().zip(its_digits.bytes()).filter(|(typed, real)| typed != real).count();
        (its_name == name || wrong_digits == 0).then_some((wrong_digits, id))
    };
    let mut found: Vec<_> = known.filter_map(ranked).collect();
    found.sort_unstable();
    found.into_iter().take(MOST_SIMILAR).map(|(_, id)| id).collect()
}

/// Returns the name and the digits.
fn parts(id: &str) -> Option<(&str, &str)> {
    let bare = [WITH_PREIMAGES, FOR_SCREENING].into_iter().find_map(|right| id.strip_suffix(right));
    let (name, digits) = bare.unwrap_or(id).rsplit_once('-')?;
    let is_hex = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && digits.len() == DIGITS && super::name(name).is_ok()).then_some((name, digits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_is_no_id() {
        for right in ["", WITH_PREIMAGES, FOR_SCREENING] {
            assert!(parse(&new("pay-outs", "3fa94c07d21e55", right)).is_ok(), "{right}");
        }
        assert!(parse("pay-outs").is_err());
    }

    #[test]
    fn a_mistyped_digit_name_or_right_leads_to_the_real_id() {
        let known = ["mint-111111111111", "shop-000000000000", "shop-3fa94c07d21e-preimages"];
        let found = |mistyped: &str| similar(mistyped, known.into_iter());
        assert_eq!(found("shop-3fa94c07d21f-preimages"), [known[2], known[1]]);
        assert_eq!(found("shop-3fa94c07d21e"), [known[2], known[1]]);
        assert_eq!(found("mnit-111111111111"), [known[0]]);
        assert!(found("till-222222222222").is_empty());
    }
}
