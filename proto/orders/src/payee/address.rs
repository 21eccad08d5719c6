//! On-chain addresses, with errors that name the mistake.

use bitcoin::{Address, address::NetworkUnchecked};

const BECH32_PREFIXES: [&str; 3] = ["bc1", "tb1", "bcrt1"];
pub(super) const SILENT_PAYMENT: &str = "a silent payment address (BIP 352)";
pub(super) const CANNOT_PAY: &str =
    "which Holdfast cannot pay: ask the payee for an ordinary Bitcoin address or an invoice";

pub(super) fn looks_like_one(text: &str) -> bool {
    after_bech32_prefix(text).is_some()
        || (text.starts_with(['1', '3', 'm', 'n', '2']) && (25..=36).contains(&text.len()))
}

/// Explains an address of a kind that the wallet cannot pay. `lower` is the text in lower case.
pub(super) fn unsupported(lower: &str) -> Option<String> {
    let kind = match lower.split_once('1').map(|(prefix, _)| prefix) {
        Some("sp" | "tsp" | "sprt") => SILENT_PAYMENT,
        Some("ex" | "lq" | "tex" | "tlq") => "a Liquid address",
        Some("ark" | "tark") => "an Ark address",
        _ if lower.starts_with("pm8t") => "a payment code (BIP 47)",
        _ => return None,
    };
    Some(format!("is {kind}, {CANNOT_PAY}"))
}

pub(super) fn parse(text: &str) -> Result<Address<NetworkUnchecked>, String> {
    text.parse().map_err(|_| format!("is not a valid address: {}", mistake(text)))
}

fn mistake(text: &str) -> String {
    let (data, unused) = after_bech32_prefix(text).map_or((text, "0OIl"), |data| (data, "1bioBIO"));
    let has_both_cases = text.contains(char::is_uppercase) && text.contains(char::is_lowercase);
    match data.chars().find(|c| !c.is_ascii_alphanumeric() || unused.contains(*c)) {
        Some(wrong) => format!("it contains {wrong:?}, which no such address has"),
        None if data != text && has_both_cases => "it mixes capital and small letters".into(),
        None => "it is incomplete or has a typing mistake, so copy it again".into(),
    }
}

fn after_bech32_prefix(text: &str) -> Option<&str> {
    BECH32_PREFIXES.into_iter().find_map(|prefix| {
        let (start, data) = text.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then_some(data)
    })
}
