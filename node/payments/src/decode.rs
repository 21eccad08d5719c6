//! Decodes invoices, offers and refunds. Their texts stay as they are: whoever shows them must escape them.

use bitcoin::{Network, constants::ChainHash};
use holdfast_orders::payee::must_be_unambiguous;
use holdfast_proto::{
    error::Error,
    node::{
        Word, count, signed,
        v1::{self, decode_response::Content},
    },
};
use holdfast_requests::calls::parse;
use lightning::offers::{
    offer::{Amount, Offer},
    refund::Refund,
};
use lightning_invoice::{Bolt11Invoice, Bolt11InvoiceDescriptionRef};

use super::{bolt11, bolt12, records::moment};

pub fn decode(text: &str) -> Result<v1::DecodeResponse, Error> {
    let payee = parse::payee("text", text)?;
    let content = if payee.invoice.is_some() {
        payee.bolt11().and_then(|(parsed, _)| must_be_unambiguous(&parsed).map(|()| Content::Invoice(invoice(&parsed))))
    } else if payee.offer.is_some() {
        bolt12::offer(&payee).map(|(parsed, _)| Content::Offer(offer(&parsed)))
    } else if payee.refund.is_some() {
        bolt12::refund(&payee).map(|(parsed, _)| Content::Refund(refund(&parsed)))
    } else {
        Err(payee.is_not("an invoice, an offer or a refund"))
    };
    Ok(v1::DecodeResponse { content: Some(content.map_err(|why| Error::misuse("text", why))?) })
}

fn invoice(invoice: &Bolt11Invoice) -> v1::DecodedInvoice {
    let (description, description_hash) = match invoice.description() {
        Bolt11InvoiceDescriptionRef::Direct(text) => (text.as_inner().0.clone(), String::new()),
        Bolt11InvoiceDescriptionRef::Hash(hash) => (String::new(), hash.0.to_string()),
    };
    v1::DecodedInvoice {
        network: network(bolt11::network(invoice)),
        node_id: invoice.recover_payee_pub_key().to_string(),
        payment_hash: invoice.payment_hash().to_string(),
        amount_msat: invoice.amount_milli_satoshis().map(signed),
        description,
        description_hash,
        create_time: Some(moment(invoice.duration_since_epoch())),
        expire_time: invoice.expires_at().map(moment),
        final_cltv_delta: count(invoice.min_final_cltv_expiry_delta()),
        multi_part: invoice.features().is_some_and(|features| features.supports_basic_mpp()),
        metadata: invoice.payment_metadata().map(hex::encode).unwrap_or_default(),
        route_hint_count: count(invoice.route_hints().len()),
    }
}

fn offer(offer: &Offer) -> v1::DecodedOffer {
    let (amount_msat, currency_amount) = match offer.amount() {
        Some(Amount::Bitcoin { amount_msats }) => (Some(signed(amount_msats)), String::new()),
        Some(Amount::Currency { iso4217_code, amount }) => (None, format!("{amount} {iso4217_code}")),
        None => (None, String::new()),
    };
    v1::DecodedOffer {
        offer_id: hex::encode(offer.id().0),
        networks: offer.chains().into_iter().map(chain).collect(),
        issuer: offer.issuer().map(|text| text.0.to_owned()).unwrap_or_default(),
        amount_msat,
        currency_amount,
        description: offer.description().map(|text| text.0.to_owned()).unwrap_or_default(),
        expire_time: offer.absolute_expiry().map(moment),
        signing_key: offer.issuer_signing_pubkey().map(|key| key.to_string()).unwrap_or_default(),
        path_count: count(offer.paths().len()),
    }
}

fn refund(refund: &Refund) -> v1::DecodedRefund {
    v1::DecodedRefund {
        network: chain(refund.chain()),
        issuer: refund.issuer().map(|text| text.0.to_owned()).unwrap_or_default(),
        amount_msat: signed(refund.amount_msats()),
        description: refund.description().0.to_owned(),
        expire_time: refund.absolute_expiry().map(moment),
        payer_key: refund.payer_signing_pubkey().to_string(),
        path_count: count(refund.paths().len()),
    }
}

fn chain(chain: ChainHash) -> i32 {
    Network::from_chain_hash(chain).map_or(0, network)
}

fn network(network: Network) -> i32 {
    v1::Network::from_word(&network.to_string()).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node::timestamp;

    use super::*;

    /// BOLT 11's own example, and the first of BOLT 12's.
    const INVOICE: &str = "lnbc2500u1pvjluezsp5zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zyg3zygspp5qqqsyqcyq5rqwzqfqqqsyqcyq5rqwzqfqqqsyqcyq5rqwzqfqypqdq5xysxxatsyp3k7enxv4jsxqzpu9qrsgquk0rl77nj30yxdy8j9vdx85fkpmdla2087ne0xh8nhedh8w27kyke0lp53ut353s06fv3qfegext0eh0ymjpf39tuven09sam30g4vgpfna3rh";
    const OFFER: &str = "lno1pgx9getnwss8vetrw3hhyuckyypwa3eyt44h6txtxquqh7lz5djge4afgfjn7k4rgrkuag0jsd5xvxg";

    #[test]
    fn an_invoice_is_decoded() {
        let Some(Content::Invoice(invoice)) = decode(&format!(" lightning:{INVOICE}\n")).unwrap().content else {
            panic!("not an invoice");
        };
        assert_eq!((invoice.amount_msat, invoice.description.as_str()), (Some(250_000_000), "1 cup coffee"));
        assert_eq!(invoice.network(), v1::Network::Bitcoin);
        assert_eq!(invoice.create_time, Some(timestamp(1_496_314_658_000)));
    }

    #[test]
    fn an_offer_is_decoded() {
        let Some(Content::Offer(offer)) = decode(OFFER).unwrap().content else { panic!("not an offer") };
        assert_eq!((offer.amount_msat, offer.description.as_str()), (None, "Test vectors"));
        assert_eq!(offer.networks, [i32::from(v1::Network::Bitcoin)]);
    }

    #[test]
    fn other_texts_are_refused() {
        for text in ["", "lnbc1", "lno1x", "lnr1x", "hello", "\u{1f980}\u{1f980}"] {
            let refused = decode(text);
            assert!(matches!(&refused, Err(Error::Misuse { field, .. }) if field == "text"), "{text}: {refused:?}");
        }
    }
}
