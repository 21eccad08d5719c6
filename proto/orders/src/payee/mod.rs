//! The one parser for a payee as people paste it. The command line, the API and orders all use it, so they agree on who
//! is paid. It asks no server. Each error completes "the text ...".

mod address;
mod blinded;
mod lookup;
#[cfg(test)]
mod tests;
mod uri;

use std::str::FromStr;

use bitcoin::{
    Address,
    address::NetworkUnchecked,
    bech32::{Fe32, NoChecksum, primitives::decode::CheckedHrpstring},
};
use holdfast_input::value::{is_blank, pasted};
use lightning_invoice::{
    Bolt11Invoice, Bolt11ParseError, Bolt11SemanticError, ParseOrSemanticError, RawTaggedField, SignedRawBolt11Invoice,
};

pub use self::{
    blinded::blinded_paths,
    lookup::{Lookup, Name},
};

/// The ways to pay somebody. A URI may have several, and any other text has one. They are only recognised, not verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payee {
    /// BOLT 11.
    pub invoice: Option<String>,
    /// BOLT 12, spelled as it was given, because stored idempotency keys cover that spelling.
    pub offer: Option<String>,
    /// BOLT 12, spelled as it was given.
    pub refund: Option<String>,
    pub address: Option<String>,
    pub lookup: Option<Lookup>,
    /// The amount in a `bitcoin:` URI.
    pub amount_msat: Option<u64>,
}

impl FromStr for Payee {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = pasted(text);
        let text = after_scheme(text, "lightning:").unwrap_or(text);
        if let Some(uri) = after_scheme(text, "bitcoin:") {
            return uri::parse(uri);
        }
        let mut payee = Self::default();
        payee.add(text)?;
        Ok(payee)
    }
}

/// Explains a valid invoice whose features rule out a payment.
fn unsupported(invoice: &str) -> String {
    const AMP_REQUIRED: usize = 30;
    let invoice = invoice.parse::<SignedRawBolt11Invoice>().ok();
    let flags = invoice.as_ref().and_then(|it| it.raw_invoice().features()?.le_flags().get(AMP_REQUIRED / 8));
    match flags.is_some_and(|flags| flags & (1 << (AMP_REQUIRED % 8)) != 0) {
        true => "is an AMP invoice, which Holdfast cannot pay: ask the payee for one without `--amp`".into(),
        false => "has features that Holdfast does not support: ask the payee for a plain invoice".into(),
    }
}

impl Payee {
    /// The BOLT 11 invoice, with its text. If it has [`blinded_paths`], its secret and its payee's key mean nothing, and
    /// only the text may be passed on.
    pub fn bolt11(&self) -> Result<(Bolt11Invoice, &str), String> {
        let text = self.invoice.as_deref().ok_or_else(|| self.is_not("a BOLT 11 invoice"))?;
        match text.parse().or_else(|error| blinded::parse(text).ok_or(error)) {
            Ok(invoice) => Ok((invoice, text)),
            Err(ParseOrSemanticError::ParseError(Bolt11ParseError::Bech32Error(_))) => {
                Err("is not a BOLT 11 invoice: it is incomplete or has a typing mistake, so copy it again".into())
            }
            Err(ParseOrSemanticError::SemanticError(Bolt11SemanticError::InvalidFeatures)) => Err(unsupported(text)),
            Err(error) => Err(format!("is not a BOLT 11 invoice: {error}")),
        }
    }

    /// The on-chain address, of any network.
    pub fn onchain(&self) -> Result<Address<NetworkUnchecked>, String> {
        address::parse(self.address.as_deref().ok_or_else(|| self.is_not("an on-chain address"))?)
    }

    /// The amount that the payer has `given`, or else that of the URI. Fails if they differ.
    pub fn amount_or(&self, given_msat: Option<u64>) -> Result<Option<u64>, String> {
        match (self.amount_msat, given_msat) {
            (Some(asked), Some(given)) if asked != given => {
                Err(format!("is a URI that asks for {asked}msat, not {given}msat: leave out one of the amounts"))
            }
            (asked, given) => Ok(given.or(asked)),
        }
    }

    /// Like [`amount_or`](Self::amount_or), in whole satoshi.
    pub fn amount_sat_or(&self, given_sat: Option<u64>) -> Result<Option<u64>, String> {
        match self.amount_or(given_sat.map(|sat| sat.saturating_mul(1000)))? {
            _ if given_sat.is_some() => Ok(given_sat),
            Some(msat) if !msat.is_multiple_of(1000) => Err("is a URI whose amount is not in whole satoshi".into()),
            msat => Ok(msat.map(|msat| msat / 1000)),
        }
    }

    /// Says what this is instead of `wanted`, and what to do with it.
    pub fn is_not(&self, wanted: &str) -> String {
        let (is, instead) = match self {
            Self { invoice: Some(_), .. } => ("a BOLT 11 invoice", "pay it with `holdfast pay` or PayInvoice"),
            Self { offer: Some(_), .. } => ("a BOLT 12 offer", "pay it with `holdfast pay` or PayOffer"),
            Self { refund: Some(_), .. } => {
                ("a BOLT 12 refund", "claim it with `holdfast refund claim` or ClaimRefund")
            }
            Self { address: Some(_), .. } => ("an on-chain address", "pay it with `holdfast wallet send` or SendCoins"),
            _ => ("a name or an LNURL", "`holdfast pay` looks it up, but a replica asks no stranger's server"),
        };
        format!("is {is}, not {wanted}: {instead}")
    }

    /// Of several of one kind, the first counts.
    fn add(&mut self, text: &str) -> Result<(), String> {
        // Where a checksum protects the text, line breaks and the spaces between groups do no harm.
        let whole: String = text.chars().filter(|c| !is_blank(*c)).collect();
        let lower = whole.replace('+', "").to_ascii_lowercase();
        let node_id = lower.split('@').next().filter(|id| id.len() == 66 && id.chars().all(|c| c.is_ascii_hexdigit()));
        if node_id.is_some() {
            return Err("is a node id: pay it with `holdfast payment keysend` or SendKeysend".into());
        }
        if let Some(lookup) = Lookup::recognise(text, &whole)? {
            self.lookup.get_or_insert(lookup);
            return Ok(());
        }
        if let Some(why) = address::unsupported(&lower) {
            return Err(why);
        }
        let (place, text) = match lower.as_bytes() {
            [] => return Err("is empty".into()),
            [b'l', b'n', b'o', ..] => (&mut self.offer, text.to_owned()),
            [b'l', b'n', b'r', ..] => (&mut self.refund, text.to_owned()),
            [b'l', b'n', b'i', ..] => return Err("is a BOLT 12 invoice: use the offer that it was made for".into()),
            [b'l', b'n', ..] => (&mut self.invoice, whole),
            _ if address::looks_like_one(&whole) => (&mut self.address, whole),
            // The text is not repeated, because the clipboard may have held a secret.
            _ => return Err("is not an invoice, an offer, a refund, an address, a name or a bitcoin: URI".into()),
        };
        place.get_or_insert(text);
        Ok(())
    }
}

/// Refuses an invoice with a hash, a secret or a payee of a wrong length, as BOLT 11 demands. LDK skips such a field, but
/// the library with which a payer keeps its books may read that one instead.
///
/// [`Payee::bolt11`] accepts these invoices, so that the repeat of an earlier payment still finds its outcome.
pub fn must_be_unambiguous(invoice: &Bolt11Invoice) -> Result<(), String> {
    for field in &invoice.clone().into_signed_raw().raw_invoice().data.tagged_fields {
        let RawTaggedField::UnknownSemantics(skipped) = field else { continue };
        let name = match skipped.first().copied() {
            Some(Fe32::P) => "payment hash",
            Some(Fe32::S) => "payment secret",
            Some(Fe32::H) => "description hash",
            Some(Fe32::N) => "node id",
            _ => continue,
        };
        return Err(format!(
            "has a {name} of a wrong length, so programs may disagree on it: ask the payee for a new one"
        ));
    }
    Ok(())
}

/// The bytes of an offer or a refund, which may be split by `+` and spaces. `None` unless they end as bech32 demands.
pub fn bolt12_bytes(text: &str) -> Option<Vec<u8>> {
    let whole: String = text.chars().filter(|c| *c != '+' && !c.is_whitespace()).collect();
    let parsed = CheckedHrpstring::new::<NoChecksum>(&whole).ok()?;
    parsed.validate_segwit_padding().ok()?;
    Some(parsed.byte_iter().collect())
}

/// Schemes may be in any case: QR codes have them in capitals.
fn after_scheme<'a>(text: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then(|| rest.strip_prefix("//").unwrap_or(rest).trim_start())
}
