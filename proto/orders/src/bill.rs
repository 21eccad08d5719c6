//! Parses a payee's request for payment.

use std::str::FromStr;

use bitcoin::hashes::{Hash, sha256};
use holdfast_input::value::pasted;
use holdfast_proto::{
    node::default_max_fee_msat,
    signer::v1::{OfferPayment, Payment, order::What},
};
use lightning_invoice::Bolt11Invoice;

use crate::payee::{self, bolt12_bytes};

/// A request for a Lightning payment.
pub struct Bill {
    payee: Payee,
    /// `None` if the payer chooses, or if the price is in another currency.
    pub amount_msat: Option<u64>,
}

enum Payee {
    PaymentHash(Vec<u8>),
    /// An offer or a refund.
    Offer(Vec<u8>),
}

impl Bill {
    /// Reads an invoice, an offer, a refund or a payment hash. Of a URI, it takes the invoice, or else the offer. `None`
    /// if it is none of these.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(hash) = sha256::Hash::from_str(pasted(text)) {
            return Some(Self { payee: Payee::PaymentHash(hash.to_byte_array().to_vec()), amount_msat: None });
        }
        let given: payee::Payee = text.parse().ok()?;
        if given.invoice.is_some() {
            return Self::of_invoice(&given).ok();
        }
        let offer = bolt12_bytes(given.offer.as_ref().or(given.refund.as_ref())?)?;
        let asked_msat = offer_msat(&records(&offer)?).filter(|_| given.offer.is_some());
        Some(Self { amount_msat: given.amount_msat.or(asked_msat), payee: Payee::Offer(offer) })
    }

    /// Reads a payee's BOLT 11 invoice, or says what is wrong with it.
    pub fn of_invoice(given: &payee::Payee) -> Result<Self, String> {
        Self::with_invoice(given).map(|(bill, _)| bill)
    }

    /// Like [`of_invoice`](Self::of_invoice), but also returns the result of [`bolt11`](payee::Payee::bolt11). If you
    /// need both, this verifies the invoice's signature only once.
    pub fn with_invoice(given: &payee::Payee) -> Result<(Self, Bolt11Invoice), String> {
        let (invoice, _) = given.bolt11()?;
        let payee = Payee::PaymentHash(invoice.payment_hash().to_byte_array().to_vec());
        let amount_msat = invoice.amount_milli_satoshis().or(given.amount_msat);
        Ok((Self { payee, amount_msat }, invoice))
    }

    /// An order to pay it. Pass the same amount and highest fee as in your request to the node. `None` if neither you
    /// nor the payee names an amount.
    ///
    /// The preimage of a BOLT 11 invoice proves only that the payee got the invoice's amount. So a hijacked replica can
    /// keep whatever you order beyond that, and all of an order for an invoice without an amount.
    pub fn order(self, amount_msat: Option<u64>, max_fee_msat: Option<u64>) -> Option<What> {
        let amount_msat = amount_msat.or(self.amount_msat)?;
        let max_fee_msat = max_fee_msat.unwrap_or_else(|| default_max_fee_msat(amount_msat));
        let amount_msat = amount_msat.saturating_add(max_fee_msat);
        Some(match self.payee {
            Payee::PaymentHash(payment_hash) => What::Payment(Payment { payment_hash, amount_msat }),
            Payee::Offer(offer) => What::Offer(OfferPayment { offer, amount_msat, max_fee_msat: Some(max_fee_msat) }),
        })
    }
}

/// The amount that an offer asks for, unless it is in another currency (BOLT 12).
fn offer_msat(records: &[(u64, &[u8])]) -> Option<u64> {
    const CURRENCY: u64 = 6;
    const AMOUNT: u64 = 8;
    let find = |wanted| records.iter().find(|(kind, _)| *kind == wanted).map(|(_, value)| *value);
    find(AMOUNT).filter(|_| find(CURRENCY).is_none()).map(big_endian)
}

/// The type and value of each record. `None` if the last one is cut off: BOLT 12 has no checksum that would show that.
fn records(mut bytes: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let (kind, rest) = big_size(bytes)?;
        let (length, rest) = big_size(rest)?;
        let (value, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        records.push((kind, value));
        bytes = rest;
    }
    Some(records)
}

/// Splits off a number of variable length (BOLT 1).
fn big_size(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = bytes.split_first()?;
    let length = match first {
        0xfd => 2,
        0xfe => 4,
        0xff => 8,
        small => return Some((u64::from(*small), rest)),
    };
    let (number, rest) = rest.split_at_checked(length)?;
    Some((big_endian(number), rest))
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payout;

    const INVOICE: &str = "lnbc2500u1pvjluezsp5zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zygspp5qqqsyqcyq5rqwzqfqqqsyqcyq5rqwz\
                           qfqqqsyqcyq5rqwzqfqypqdq5xysxxatsyp3k7enxv4jsxqzpu9qrsgquk0rl77nj30yxdy8j9vdx85fkpmdla2087ne0xh8nhedh8w27\
                           kyke0lp53ut353s06fv3qfegext0eh0ymjpf39tuven09sam30g4vgpfna3rh";
    const OFFER: &str = "lno1pqps7sjqpgtyzm3qv4uxzmtsd3jjqer9wd3hy6tsw35k7msjzfpy7nz5yqcnygrfdej82um5wf5k2uckyypwa3eyt44h6txtxquqh7lz5\
                         djge4afgfjn7k4rgrkuag0jsd5xvxg";
    const OFFER_IN_DOLLARS: &str =
        "lno1qcp4256ypqpzwyq2p32x2um5ypmx2cm5dae8x93pqthvwfzadd7jejes8q9lhc4rvjxd022zv5l44g6qah82ru5rdpnpj";

    fn order(text: &str, given: Option<u64>, max_fee: Option<u64>) -> Option<What> {
        Bill::parse(text).unwrap().order(given, max_fee)
    }

    #[test]
    fn an_order_names_the_payment_and_its_highest_cost() {
        let payment = |text, given, fee| match order(text, given, fee) {
            Some(What::Payment(Payment { payment_hash, amount_msat })) => (hex::encode(payment_hash), amount_msat),
            other => panic!("{other:?}"),
        };
        let hash = "0001020304050607080900010203040506070809000102030405060708090102";
        assert_eq!(payment(INVOICE, None, Some(7)), (hash.to_owned(), 250_000_007));
        let upper = INVOICE.to_uppercase();
        assert_eq!(payment(&upper, None, None), (hash.to_owned(), 250_000_000 + 2_550_000));
        assert_eq!(payment(hash, Some(5), Some(0)), (hash.to_owned(), 5));
        assert_eq!(order(hash, None, None), None);

        let offer = |text, given| match order(text, given, Some(0)) {
            Some(What::Offer(OfferPayment { offer, amount_msat, max_fee_msat: Some(0) })) => (offer, amount_msat),
            other => panic!("{other:?}"),
        };
        let (bytes, amount_msat) = offer(OFFER, None);
        assert_eq!((bytes.len(), amount_msat), (84, 1_000_000));
        let (start, end) = OFFER.split_at(20);
        assert_eq!(offer(&format!("{start}+\n  {end}"), Some(3_000_000)), (bytes, 3_000_000));
        assert_eq!(order(OFFER_IN_DOLLARS, None, None), None);
    }

    #[test]
    fn what_is_not_understood_is_not_ordered() {
        for text in ["", "lnbcrt1x", "bcrt1qx", "lni1qqqs", &OFFER[..60]] {
            assert!(Bill::parse(text).is_none(), "{text}");
            assert_eq!(payout(text, 1), None);
        }
        let Some(What::Payout(order)) = payout("bc1qar0srrr7xfkvy5l643lydnw9re59gtzzwf5mdq", 7) else { panic!() };
        assert_eq!((order.script_pubkey.len(), order.amount_sat), (22, 7));
    }
}
