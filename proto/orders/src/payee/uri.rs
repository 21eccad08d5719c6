//! `bitcoin:` URIs (BIP 21 and BIP 321).

use holdfast_input::value::btc_as_msat;
use percent_encoding::percent_decode_str;

use super::{
    Payee,
    address::{CANNOT_PAY, SILENT_PAYMENT},
};

/// Parses what follows the scheme.
pub(super) fn parse(uri: &str) -> Result<Payee, String> {
    let wrong = |why: String| format!("is a URI {why}");
    let uri = uri.split('#').next().unwrap_or_default();
    let (address, query) = uri.split_once('?').unwrap_or((uri, ""));
    let mut payee = Payee::default();
    if !address.is_empty() {
        payee.add(address).map_err(|why| wrong(format!("whose address {why}")))?;
    }
    let mut has_silent_payment = false;
    for parameter in query.split('&') {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        // A copy from the source of a web page has &amp; for each &.
        let key = percent_decode_str(key).decode_utf8_lossy().to_ascii_lowercase();
        let key = key.strip_prefix("amp;").unwrap_or(&key);
        let (key, is_required) = key.strip_prefix("req-").map_or((key, false), |key| (key, true));
        let value = percent_decode_str(value).decode_utf8_lossy();
        match key {
            "amount" if payee.amount_msat.is_some() => return Err(wrong("with two amounts".into())),
            "amount" | "lightning" | "lno" | "bc" | "tb" | "bcrt" if value.is_empty() => {}
            "amount" => {
                payee.amount_msat = Some(btc_as_msat(&value).map_err(|why| wrong(format!("whose amount {why}")))?);
            }
            "lightning" | "lno" | "bc" | "tb" | "bcrt" => {
                payee.add(&value).map_err(|why| wrong(format!("whose `{key}` {why}")))?;
            }
            "label" | "message" => {}
            _ if is_required => {
                let key: String = key.chars().take(40).flat_map(char::escape_default).collect();
                return Err(wrong(format!("that requires `{key}`, which Holdfast does not support")));
            }
            "sp" | "tsp" | "sprt" => has_silent_payment = true,
            _ => {}
        }
    }
    // Some wallets write 0 if the payer chooses.
    payee.amount_msat = payee.amount_msat.filter(|amount| *amount > 0);
    match payee == (Payee { amount_msat: payee.amount_msat, ..Payee::default() }) {
        true if has_silent_payment => Err(wrong(format!("with only {SILENT_PAYMENT}, {CANNOT_PAY}"))),
        true => Err(wrong("without an address, an invoice or an offer".into())),
        false => Ok(payee),
    }
}
