//! Reads BOLT 11 invoices that the node has made or accepted, in order to show them.
//!
//! Nothing here verifies a signature. That would be most of the work for each row of a list, and would prove nothing,
//! because a replica could sign with a key of its own. [`receiving`](crate::receiving) checks that an invoice is ours.

use bitcoin::bech32::{Fe32, Fe32IterExt};
use holdfast_proto::node::signed;
use lightning_invoice::{
    DEFAULT_EXPIRY_TIME, DEFAULT_MIN_FINAL_CLTV_EXPIRY_DELTA, PrivateRoute, RouteHintHop, SignedRawBolt11Invoice,
};

use super::{convert, proto::lnrpc};

// These lengths are in characters.
const TIMESTAMP: usize = 7;
const SECRET: usize = 52;
const SIGNATURE_AND_CHECKSUM: usize = 104 + 6;

/// Returns the payment secret. This skips the other fields, because LDK's parser would decode, hash and checksum them all.
pub fn payment_addr(invoice: &str) -> Option<Vec<u8>> {
    let (prefix, data) = invoice.rsplit_once('1')?;
    if !prefix.get(..2)?.eq_ignore_ascii_case("ln") {
        return None;
    }
    let digit = |character: &u8| Fe32::from_char(char::from(*character)).ok();
    let mut fields = data.as_bytes().get(TIMESTAMP..data.len().checked_sub(SIGNATURE_AND_CHECKSUM)?)?;
    while let [tag, high, low, rest @ ..] = fields {
        let length = 32 * usize::from(digit(high)?.to_u8()) + usize::from(digit(low)?.to_u8());
        let (value, rest) = rest.split_at_checked(length)?;
        if digit(tag)? == Fe32::S && length == SECRET {
            let digits = value.iter().map(digit).collect::<Option<Vec<Fe32>>>()?;
            return Some(digits.into_iter().fes_to_bytes().collect());
        }
        fields = rest;
    }
    None
}

/// Returns the payee's id. An invoice with blinded paths has no secret, and its key belongs to no node.
pub fn payee(invoice: &str) -> Option<String> {
    let invoice: SignedRawBolt11Invoice = invoice.parse().ok()?;
    invoice.payment_secret()?;
    let key = invoice.payee_pub_key().cloned().or_else(|| invoice.recover_payee_pub_key().ok())?;
    Some(key.0.to_string())
}

/// Returns all that `DecodePayReq` shows, except for the payee and the on-chain address.
pub fn terms(invoice: &SignedRawBolt11Invoice) -> lnrpc::PayReq {
    let invoice = invoice.raw_invoice();
    let hop = |hop: &RouteHintHop| lnrpc::HopHint {
        node_id: hop.src_node_id.to_string(),
        chan_id: hop.short_channel_id,
        fee_base_msat: hop.fees.base_msat,
        fee_proportional_millionths: hop.fees.proportional_millionths,
        cltv_expiry_delta: hop.cltv_expiry_delta.into(),
    };
    let hint = |route: &PrivateRoute| lnrpc::RouteHint { hop_hints: route.0.iter().map(hop).collect() };
    let flags = invoice.features().map_or(&[][..], |features| features.le_flags());
    let bits = flags.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
    let num_msat = signed(invoice.amount_pico_btc().unwrap_or(0) / 10);
    let final_delta =
        invoice.min_final_cltv_expiry_delta().map_or(DEFAULT_MIN_FINAL_CLTV_EXPIRY_DELTA, |delta| delta.0);
    lnrpc::PayReq {
        payment_hash: invoice.payment_hash().map(|hash| hash.0.to_string()).unwrap_or_default(),
        num_satoshis: num_msat / 1000,
        num_msat,
        timestamp: signed(invoice.data.timestamp.as_unix_timestamp()),
        expiry: signed(invoice.expiry_time().map_or(DEFAULT_EXPIRY_TIME, |expiry| expiry.as_seconds())),
        description: invoice.description().map(|text| text.as_inner().0.clone()).unwrap_or_default(),
        description_hash: invoice.description_hash().map(|hash| hash.0.to_string()).unwrap_or_default(),
        cltv_expiry: signed(final_delta),
        route_hints: invoice.private_routes().into_iter().map(hint).collect(),
        payment_addr: invoice.payment_secret().map(|secret| secret.0.to_vec()).unwrap_or_default(),
        features: convert::features((0..).zip(bits).filter_map(|(bit, is_set)| is_set.then_some(bit))),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bitcoin::{
        hashes::{Hash, sha256},
        secp256k1::{Secp256k1, SecretKey},
    };
    use lightning_invoice::{Bolt11Invoice, Currency, InvoiceBuilder, PaymentSecret, RouteHint, RoutingFees};

    use super::*;

    /// The first has only what it must. The second names its payee, an amount, an expiry and a route before its secret.
    fn invoices() -> [String; 2] {
        let (secp, key) = (Secp256k1::new(), SecretKey::from_slice(&[1; 32]).unwrap());
        let hop = RouteHintHop {
            src_node_id: key.public_key(&secp),
            short_channel_id: 7,
            fees: RoutingFees { base_msat: 1, proportional_millionths: 2 },
            cltv_expiry_delta: 80,
            htlc_minimum_msat: None,
            htlc_maximum_msat: None,
        };
        let plain = || InvoiceBuilder::new(Currency::Regtest).description("1 tea".into());
        let hinted = plain()
            .payee_pub_key(key.public_key(&secp))
            .amount_milli_satoshis(1001)
            .expiry_time(Duration::from_secs(90))
            .private_route(RouteHint(vec![hop]));
        [plain(), hinted].map(|builder| {
            let builder = builder
                .payment_hash(sha256::Hash::hash(b"tea"))
                .payment_secret(PaymentSecret(sha256::Hash::hash(b"secret").to_byte_array()))
                .duration_since_epoch(Duration::from_secs(1_800_000_000))
                .min_final_cltv_expiry_delta(42);
            builder.build_signed(|hash| secp.sign_ecdsa_recoverable(hash, &key)).unwrap().to_string()
        })
    }

    #[test]
    fn the_secret_is_the_one_that_ldk_reads() {
        for text in &invoices() {
            let secret = text.parse::<Bolt11Invoice>().unwrap().payment_secret().0.to_vec();
            assert_eq!(payment_addr(text).as_ref(), Some(&secret));
            assert_eq!(payment_addr(&text.to_uppercase()).as_ref(), Some(&secret));
            for end in 0..text.len() {
                assert!(payment_addr(&text[..end]).is_none_or(|found| found == secret));
            }
        }
        for other in ["", "ln1", "é1é", &invoices()[0][2..]] {
            assert_eq!(payment_addr(other), None);
        }
    }

    #[test]
    fn the_terms_are_those_of_the_verified_invoice_with_its_defaults() {
        for text in &invoices() {
            let verified: Bolt11Invoice = text.parse().unwrap();
            let shown = terms(&text.parse().unwrap());
            assert_eq!(payee(text), Some(verified.get_payee_pub_key().to_string()));
            assert_eq!(shown.payment_hash, verified.payment_hash().to_string());
            assert_eq!(shown.num_msat, signed(verified.amount_milli_satoshis().unwrap_or(0)));
            assert_eq!(shown.timestamp, signed(verified.duration_since_epoch().as_secs()));
            assert_eq!(shown.expiry, signed(verified.expiry_time().as_secs()));
            assert_eq!(shown.cltv_expiry, signed(verified.min_final_cltv_expiry_delta()));
            assert_eq!(shown.route_hints.len(), verified.route_hints().len());
        }
    }
}
