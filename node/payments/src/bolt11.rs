//! Builds BOLT 11 invoices, and knows their networks.
//!
//! LDK 0.2 has no currency for testnet4: it writes such invoices for regtest, and reads `lntb` as testnet3.

use std::time::Duration;

use bitcoin::{
    Network,
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_proto::error::Error;
use lightning::types::payment::{PaymentHash, PaymentSecret};
use lightning_invoice::{
    Bolt11Invoice, CreationError, Currency, InvoiceBuilder, RawBolt11Invoice, RawTaggedField, RouteHint, TaggedField,
};

/// An invoice before it is signed.
pub struct Draft {
    pub network: Network,
    pub payee: PublicKey,
    pub payment_hash: PaymentHash,
    pub payment_secret: PaymentSecret,
    pub amount_msat: Option<u64>,
    pub description: String,
    /// Replaces the description.
    pub description_hash: Option<[u8; 32]>,
    /// Since the Unix epoch.
    pub created: Duration,
    pub expiry: Duration,
    pub final_cltv_delta: u16,
    pub metadata: Vec<u8>,
    pub hints: Vec<RouteHint>,
}

impl Draft {
    pub fn build(self) -> Result<RawBolt11Invoice, CreationError> {
        // The signature does not cover where the amount ends, and LND refuses an invoice whose signed bytes also parse with
        // a shorter one. That second reading begins inside the first field, where a description could supply valid fields.
        let builder = InvoiceBuilder::new(currency(self.network))
            .payment_hash(sha256::Hash::from_byte_array(self.payment_hash.0));
        let builder = match self.description_hash {
            Some(hash) => builder.description_hash(sha256::Hash::from_byte_array(hash)),
            None => builder.description(self.description),
        };
        let mut builder = builder
            .duration_since_epoch(self.created)
            .payee_pub_key(self.payee)
            .payment_secret(self.payment_secret)
            .basic_mpp()
            .min_final_cltv_expiry_delta(self.final_cltv_delta.into())
            .expiry_time(self.expiry);
        if let Some(amount_msat) = self.amount_msat {
            builder = builder.amount_milli_satoshis(amount_msat);
        }
        let mut raw = self.hints.into_iter().fold(builder, InvoiceBuilder::private_route).build_raw()?;
        if !self.metadata.is_empty() {
            // The feature bit keeps payers that do not support metadata from paying, because they would leave it out.
            for field in &mut raw.data.tagged_fields {
                if let RawTaggedField::KnownSemantics(TaggedField::Features(features)) = field {
                    features.set_payment_metadata_required();
                }
            }
            raw.data.tagged_fields.push(TaggedField::PaymentMetadata(self.metadata).into());
        }
        Ok(raw)
    }
}

/// The network of an invoice. Testnet3 and testnet4 share a prefix, and Holdfast runs only on the latter.
pub fn network(invoice: &Bolt11Invoice) -> Network {
    match invoice.currency() {
        Currency::BitcoinTestnet => Network::Testnet4,
        other => other.into(),
    }
}

/// Fails unless a node on `ours` can pay the invoice.
pub fn must_be_for(ours: Network, invoice: &Bolt11Invoice) -> Result<(), Error> {
    match network(invoice) {
        theirs if theirs == ours => Ok(()),
        theirs => Err(Error::misuse("invoice", format!("is for {theirs}, and this node is on {ours}"))),
    }
}

fn currency(network: Network) -> Currency {
    match network {
        Network::Bitcoin => Currency::Bitcoin,
        Network::Testnet | Network::Testnet4 => Currency::BitcoinTestnet,
        Network::Signet => Currency::Signet,
        Network::Regtest => Currency::Regtest,
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{
        Address, CompressedPublicKey,
        bech32::{ByteIterExt, Fe32},
        secp256k1::{Secp256k1, SecretKey},
    };
    use holdfast_orders::{Bill, payout};
    use holdfast_proto::node::v1::{self, decode_response::Content};
    use holdfast_requests::calls::parse;
    use holdfast_signer::rules::{RulesConfig, invoice::check_invoice};
    use lightning::offers::{offer::OfferBuilder, refund::RefundBuilder};

    use super::*;
    use crate::decode::decode;

    /// Every network that the configuration accepts.
    const NETWORKS: [(Network, v1::Network, &str); 4] = [
        (Network::Bitcoin, v1::Network::Bitcoin, "lnbc50n1"),
        (Network::Testnet4, v1::Network::Testnet4, "lntb50n1"),
        (Network::Signet, v1::Network::Signet, "lntbs50n1"),
        (Network::Regtest, v1::Network::Regtest, "lnbcrt50n1"),
    ];

    fn key() -> (SecretKey, PublicKey) {
        let secret = SecretKey::from_slice(&[7; 32]).unwrap();
        (secret, secret.public_key(&Secp256k1::new()))
    }

    fn draft(network: Network) -> Draft {
        Draft {
            network,
            payee: key().1,
            payment_hash: PaymentHash([1; 32]),
            payment_secret: PaymentSecret([2; 32]),
            amount_msat: Some(5000),
            description: "tea".into(),
            description_hash: None,
            created: Duration::from_secs(1_700_000_000),
            expiry: Duration::from_secs(60),
            final_cltv_delta: 42,
            metadata: vec![],
            hints: vec![],
        }
    }

    fn signed(draft: Draft) -> Bolt11Invoice {
        let sign = |digest: &_| Ok::<_, ()>(Secp256k1::new().sign_ecdsa_recoverable(digest, &key().0));
        Bolt11Invoice::from_signed(draft.build().unwrap().sign(sign).unwrap()).unwrap().to_string().parse().unwrap()
    }

    #[test]
    fn every_network_makes_and_reads_its_own_invoices_and_no_others() {
        for (network, named, prefix) in NETWORKS {
            let invoice = signed(draft(network));
            let text = invoice.to_string();
            assert!(text.starts_with(prefix), "{text}");
            let Some(Content::Invoice(decoded)) = decode(&text).unwrap().content else { panic!("{text}") };
            assert_eq!(decoded.network(), named);
            assert_eq!(Bill::parse(&text).unwrap().amount_msat, Some(5000));
            let raw = invoice.clone().into_signed_raw();
            for (other, ..) in NETWORKS {
                let by_signer = check_invoice(&RulesConfig::default(), other, &key().1, raw.raw_invoice());
                assert_eq!(by_signer.is_ok(), other == network, "a signer on {other}: {text}");
                assert_eq!(must_be_for(other, &invoice).is_ok(), other == network, "a payer on {other}: {text}");
            }
        }
    }

    #[test]
    fn every_network_reads_its_offers_refunds_and_addresses() {
        for (network, named, _) in NETWORKS {
            let offer = OfferBuilder::new(key().1).chain(network).amount_msats(5000).build().unwrap().to_string();
            let Some(Content::Offer(decoded)) = decode(&offer).unwrap().content else { panic!("{offer}") };
            assert_eq!(decoded.networks, [i32::from(named)]);
            assert_eq!(Bill::parse(&offer).unwrap().amount_msat, Some(5000));

            let refund =
                RefundBuilder::new(vec![1], key().1, 5000).unwrap().chain(network).build().unwrap().to_string();
            let Some(Content::Refund(decoded)) = decode(&refund).unwrap().content else { panic!("{refund}") };
            assert_eq!(decoded.network(), named);

            let address = Address::p2wpkh(&CompressedPublicKey(key().1), network).to_string();
            assert!(parse::address(&address, network).is_ok() && payout(&address, 1).is_some(), "{address}");
        }
    }

    #[test]
    fn payers_must_return_the_metadata() {
        let invoice = signed(Draft { metadata: vec![0xc0, 0xff], ..draft(Network::Regtest) });
        assert_eq!(invoice.payment_metadata(), Some(&vec![0xc0, 0xff]));
        assert!(invoice.features().unwrap().requires_payment_metadata());
    }

    /// Whether the signed bytes are also an invoice whose amount is shorter. Five bytes less keep the fields aligned.
    fn has_second_reading(raw: &RawBolt11Invoice) -> bool {
        let (prefix, data) = raw.to_raw();
        let (shorter, rest) = prefix.split_at(prefix.len() - 5);
        let data: Vec<Fe32> = rest.bytes().bytes_to_fes().chain(data).collect();
        let other = RawBolt11Invoice::from_raw(shorter, &data);
        other.is_ok_and(|it| it.payment_hash().is_some() && it.description().is_some())
    }

    #[test]
    fn an_order_number_gives_no_invoice_a_second_reading() {
        let mut with_description_first = 0;
        for number in 1000..1600 {
            let invoice = Draft {
                amount_msat: Some(12_345_000),
                description: format!("Payment for your order no. {number} at shop.example.com, thank you!!"),
                created: Duration::from_secs(1_799_496_000),
                ..draft(Network::Bitcoin)
            };
            let mut raw = invoice.build().unwrap();
            assert!(!has_second_reading(&raw), "{number}");
            raw.data.tagged_fields[..3].rotate_left(1);
            with_description_first += usize::from(has_second_reading(&raw));
        }
        assert!(with_description_first > 0, "these descriptions no longer show the fault");
    }

    #[test]
    fn a_further_hash_secret_or_payee_of_a_wrong_length_is_refused() {
        for (tag, is_read) in [(Fe32::P, false), (Fe32::S, false), (Fe32::H, false), (Fe32::N, false), (Fe32::T, true)]
        {
            let mut raw = draft(Network::Regtest).build().unwrap();
            // It has 50 characters.
            let field = [vec![tag, Fe32::P, Fe32::J], vec![Fe32::Q; 50]].concat();
            raw.data.tagged_fields.push(RawTaggedField::UnknownSemantics(field));
            let sign = |digest: &_| Ok::<_, ()>(Secp256k1::new().sign_ecdsa_recoverable(digest, &key().0));
            let decoded = decode(&raw.sign(sign).unwrap().to_string());
            assert_eq!(decoded.is_ok(), is_read, "{tag}");
            assert!(decoded.err().is_none_or(|error| error.to_string().contains("wrong length")), "{tag}");
        }
    }
}
