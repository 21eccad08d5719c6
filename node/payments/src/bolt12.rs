//! Reads the offers and refunds of others. BOLT 12 demands some checks that LDK leaves out.

use std::str::FromStr;

use holdfast_orders::payee::{Payee, bolt12_bytes};
use lightning::offers::{
    offer::Offer,
    parse::{Bolt12ParseError, Bolt12SemanticError},
    refund::Refund,
};

use super::bolt12_errors::parse_error;

/// The payee's offer, with its text.
pub fn offer(payee: &Payee) -> Result<(Offer, &str), String> {
    read(payee, payee.offer.as_deref(), "a BOLT 12 offer", |offer: &Offer| {
        if offer.chains().is_empty() {
            return Some(Bolt12SemanticError::UnsupportedChain);
        }
        offer.offer_features().requires_unknown_bits().then_some(Bolt12SemanticError::UnknownRequiredFeatures)
    })
}

/// The refund, with its text.
pub fn refund(payee: &Payee) -> Result<(Refund, &str), String> {
    read(payee, payee.refund.as_deref(), "a BOLT 12 refund", |refund: &Refund| {
        refund.features().requires_unknown_bits().then_some(Bolt12SemanticError::UnknownRequiredFeatures)
    })
}

fn read<'a, T: FromStr<Err = Bolt12ParseError>>(
    payee: &Payee,
    text: Option<&'a str>,
    what: &str,
    fault: impl FnOnce(&T) -> Option<Bolt12SemanticError>,
) -> Result<(T, &'a str), String> {
    let text = text.ok_or_else(|| payee.is_not(what))?;
    let wrong = |why: String| format!("is not {what}: {why}");
    let parsed = text.parse().map_err(|error| wrong(parse_error(error)))?;
    if bolt12_bytes(text).is_none() {
        return Err(wrong("its padding is wrong: check the last characters".into()));
    }
    match fault(&parsed) {
        Some(fault) => Err(wrong(parse_error(fault.into()))),
        None => Ok((parsed, text)),
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::bech32::{self, Hrp, NoChecksum};
    use holdfast_orders::Bill;

    use crate::decode::decode;

    const KEY: &[u8] = &[2; 33];

    /// Encodes records of type, length and value.
    fn encode(prefix: &str, records: &[(u8, &[u8])]) -> String {
        let record = |(kind, value): &(u8, &[u8])| [&[*kind, value.len() as u8], *value].concat();
        let bytes: Vec<u8> = records.iter().flat_map(record).collect();
        bech32::encode::<NoChecksum>(Hrp::parse(prefix).unwrap(), &bytes).unwrap()
    }

    fn refund(features: &[u8]) -> String {
        encode("lnr", &[(0, &[1]), (10, b"tea"), (82, &[9]), (84, features), (88, KEY)])
    }

    #[test]
    fn a_plus_may_stand_between_any_two_characters() {
        for text in [encode("lno", &[(22, KEY)]), refund(&[2])] {
            let whole = decode(&text).unwrap();
            for at in 1..text.len() {
                let split = format!("{}+\n {}", &text[..at], &text[at..]);
                assert_eq!(decode(&split).unwrap(), whole, "{split}");
                assert!(Bill::parse(&split).is_some(), "{split}");
            }
            for wrong in [format!("+{text}"), format!("{text}+"), text.replacen("ln", "ln++", 1)] {
                assert!(decode(&wrong).is_err(), "{wrong}");
            }
        }
    }

    #[test]
    fn what_bolt_12_forbids_is_refused() {
        // 35 bytes fill their characters. 38 bytes leave one bit, which must be 0.
        let (full, padded) = (encode("lno", &[(22, KEY)]), encode("lno", &[(10, b"a"), (22, KEY)]));
        for allowed in [&full, &padded, &encode("lno", &[(12, &[2]), (22, KEY)]), &refund(&[2])] {
            decode(allowed).unwrap();
        }
        for (text, says) in [
            (encode("lno", &[(12, &[1, 0, 0]), (22, KEY)]), "requires a feature"),
            (refund(&[4]), "requires a feature"),
            (encode("lno", &[(2, &[]), (22, KEY)]), "network"),
            (format!("{full}q"), "padding"),
            (format!("{}9", padded.strip_suffix('y').unwrap()), "padding"),
        ] {
            let why = decode(&text).unwrap_err().to_string();
            assert!(why.contains(says), "{text}: {why}");
        }
    }
}
