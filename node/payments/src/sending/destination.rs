//! Turns an invoice or a node id into the parameters of a route.

use bitcoin::{Network, secp256k1::PublicKey};
use holdfast_orders::payee::{blinded_paths, must_be_unambiguous};
use holdfast_proto::error::Error;
use holdfast_requests::calls::{limits, parse};
use holdfast_routing::{DEFAULT_MAX_PARTS, MAX_CLTV_DELTA};
use lightning::{
    blinded_path::{
        BlindedHop,
        payment::{BlindedPayInfo, BlindedPaymentPath},
    },
    ln::msgs::DecodeError,
    routing::router::{Payee, PaymentParameters, RouteParameters},
    types::features::Bolt12InvoiceFeatures,
    util::ser::{BigSize, Readable},
};
use lightning_invoice::Bolt11Invoice;

use crate::{bolt11, routes::FINAL_CLTV_DELTA};

/// For probes and quotes, which take a node id or an invoice. Sets no fee limit.
pub fn parse(
    node_id: &str,
    invoice: &str,
    amount_msat: Option<i64>,
    network: Network,
) -> Result<RouteParameters, Error> {
    let given_msat = limits::optional_payable_msat("amount_msat", amount_msat)?;
    let (params, amount_msat) = match (node_id, invoice.trim()) {
        ("", "") => return Err(Error::misuse("node_id", "is needed, or an invoice")),
        (node_id, "") => (PaymentParameters::for_keysend(parse::node_id(node_id)?, FINAL_CLTV_DELTA, true), given_msat),
        ("", text) => {
            let payee = parse::payee("invoice", text)?;
            let (invoice, _) = payee.bolt11().map_err(|why| Error::misuse("invoice", why))?;
            bolt11::must_be_for(network, &invoice)?;
            must_be_unambiguous(&invoice).map_err(|why| Error::misuse("invoice", why))?;
            (of_invoice(&invoice)?, parse::amount_for(&payee, amount_msat)?.or(invoice.amount_milli_satoshis()))
        }
        _ => return Err(Error::misuse("node_id", "must be absent if an invoice is given")),
    };
    Ok(RouteParameters {
        payment_params: params.with_max_path_count(DEFAULT_MAX_PARTS).with_max_total_cltv_expiry_delta(MAX_CLTV_DELTA),
        final_value_msat: amount_msat.ok_or_else(|| Error::misuse("amount_msat", "is needed"))?,
        max_total_routing_fee_msat: None,
    })
}

pub fn of_invoice(invoice: &Bolt11Invoice) -> Result<PaymentParameters, Error> {
    let (mut params, paths) = (PaymentParameters::from_bolt11_invoice(invoice), blinded_paths(invoice));
    if !paths.is_empty() {
        let route_hints: Vec<_> = paths.iter().filter_map(|bytes| blinded_path(bytes).ok()).collect();
        if route_hints.is_empty() {
            return Err(Error::misuse("invoice", "has only malformed blinded paths: ask the payee for another one"));
        }
        let mut features = Bolt12InvoiceFeatures::empty();
        if invoice.features().is_some_and(|features| features.supports_basic_mpp()) {
            features.set_basic_mpp_optional();
        }
        params.payee = Payee::Blinded { route_hints, features: Some(features) };
    }
    Ok(params)
}

/// Reads a path as bLIP 39 encodes it. The first hop has its real id.
fn blinded_path(mut bytes: &[u8]) -> Result<BlindedPaymentPath, DecodeError> {
    let (info, blinding_point) = (BlindedPayInfo::read(&mut bytes)?, PublicKey::read(&mut bytes)?);
    let mut hops = Vec::new();
    for _ in 0..u8::read(&mut bytes)? {
        let blinded_node_id = PublicKey::read(&mut bytes)?;
        let length = usize::try_from(BigSize::read(&mut bytes)?.0).unwrap_or(usize::MAX);
        let payload = bytes.split_off(..length).ok_or(DecodeError::ShortRead)?;
        hops.push(BlindedHop { blinded_node_id, encrypted_payload: payload.to_vec() });
    }
    let introduction = hops.first().ok_or(DecodeError::InvalidValue)?.blinded_node_id;
    Ok(BlindedPaymentPath::from_blinded_path_and_payinfo(introduction, blinding_point, hops, info))
}

#[cfg(test)]
mod tests {
    use bitcoin::{
        bech32::{ByteIterExt, Fe32},
        hashes::{Hash, sha256},
        secp256k1::{Secp256k1, SecretKey},
    };
    use lightning::types::features::Bolt11InvoiceFeatures;
    use lightning_invoice::{Currency, InvoiceBuilder, RawTaggedField, TaggedField};

    use super::*;

    /// Has no payment secret, and requires route blinding and the feature with this bit.
    fn invoice(path: &[u8], bit: usize) -> String {
        let builder = InvoiceBuilder::new(Currency::Regtest).description("tea".into()).amount_milli_satoshis(5000);
        let builder = builder
            .payment_hash(sha256::Hash::all_zeros())
            .duration_since_epoch(holdfast_requests::clock::since_epoch());
        let (mut raw, mut flags) = (builder.build_raw().unwrap(), vec![0; bit / 8 + 1]);
        (flags[3], flags[bit / 8]) = (1, 1 << (bit % 8));
        raw.data.tagged_fields.push(TaggedField::Features(Bolt11InvoiceFeatures::from_le_bytes(flags)).into());
        let data: Vec<_> = path.iter().copied().bytes_to_fes().collect();
        let head = [20, data.len() / 32, data.len() % 32].map(|number| Fe32::try_from(number as u8).unwrap());
        raw.data.tagged_fields.push(RawTaggedField::UnknownSemantics([&head[..], &data[..]].concat()));
        let key = SecretKey::from_slice(&[7; 32]).unwrap();
        raw.sign(|digest| Ok::<_, ()>(Secp256k1::new().sign_ecdsa_recoverable(digest, &key))).unwrap().to_string()
    }

    #[test]
    fn a_blinded_invoice_is_read_unless_its_path_is_cut_off_or_it_needs_another_feature() {
        let path = [&[0, 0, 0, 9][..], &[0; 24], &[2; 33], &[1], &[2; 33], &[3, 7, 7, 7]].concat();
        let read = |path: &[u8], bit| parse("", &invoice(path, bit), None, Network::Regtest);
        let Payee::Blinded { route_hints, .. } = read(&path, 262).unwrap().payment_params.payee else { panic!() };
        assert_eq!(route_hints[0].payinfo.fee_base_msat, 9);
        assert_eq!(route_hints[0].blinded_hops()[0].encrypted_payload, [7; 3]);
        assert!(read(&path, 260).is_err());
        assert!((0..path.len()).all(|length| read(&path[..length], 262).is_err()));
    }
}
