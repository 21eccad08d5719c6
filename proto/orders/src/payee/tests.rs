use bitcoin::{
    Network, PubkeyHash, ScriptBuf,
    bech32::{self, Bech32, Hrp},
    hashes::{Hash, sha256},
    secp256k1::{Secp256k1, SecretKey},
};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};

use super::*;
use crate::{Bill, What, payout};

fn invoice() -> String {
    let key = SecretKey::from_slice(&[7; 32]).unwrap();
    let builder = InvoiceBuilder::new(Currency::Regtest)
        .description("tea".into())
        .payment_hash(sha256::Hash::hash(b"tea"))
        .payment_secret(PaymentSecret([2; 32]))
        .duration_since_epoch(std::time::Duration::from_secs(1_700_000_000))
        .min_final_cltv_expiry_delta(42);
    builder.build_signed(|digest| Secp256k1::new().sign_ecdsa_recoverable(digest, &key)).unwrap().to_string()
}

fn segwit() -> Address {
    Address::p2wsh(&ScriptBuf::new(), Network::Regtest)
}

fn legacy() -> Address {
    Address::p2pkh(PubkeyHash::from_byte_array([9; 20]), Network::Bitcoin)
}

fn parse(text: &str) -> Payee {
    text.parse().unwrap_or_else(|why| panic!("{text}: {why}"))
}

/// What a customer gives as the payee of a withdrawal.
#[test]
fn fuzz_payees() {
    holdfast_fuzz::fuzz(|| {
        let uri = format!("bitcoin:{}?amount=0.001&label=a%20b&lightning={}", segwit(), invoice());
        let lnurl = bech32::encode::<Bech32>(Hrp::parse("lnurl").unwrap(), b"https://shop.example/pay").unwrap();
        let samples =
            [uri, invoice(), legacy().to_string(), lnurl, "₿a@shop.example".into(), "lnurlp://shop.example".into()];
        let target = |input: &[u8]| {
            let text = String::from_utf8_lossy(input);
            let (payee, bill) = (text.parse::<Payee>(), Bill::parse(&text));
            assert!(payee.is_ok() || (bill.is_none() && payout(&text, 1).is_none()), "only a payee gets an order");
            let _ = (payee.map(|payee| (payee.bolt11().is_ok(), payee.onchain().is_ok())), payout(&text, 1));
            let _ = bill.map(|bill| bill.order(Some(1), None));
        };
        (samples.map(String::into_bytes).into(), target)
    });
}

#[test]
fn an_invoice_is_the_same_however_it_is_pasted() {
    let (invoice, address) = (invoice(), segwit());
    let order = |text: &str| Bill::parse(text).unwrap().order(Some(5000), None);
    for text in [
        format!(" {invoice}\r\n"),
        format!("\u{feff}\"{invoice}\"\u{200e}"),
        format!("{}\n  {}", &invoice[..70], &invoice[70..]),
        format!("lightning:{invoice}"),
        format!("<lightning://{invoice}>"),
        format!("lightning:{invoice}").to_uppercase(),
        format!("bitcoin:?lightning={invoice}"),
        format!("bitcoin:{address}?label=a%20b&lightning={invoice}&lightning=lnbcrt1x&sp=sp1x&pop=app%3A"),
        format!("bitcoin:{address}?lightning={invoice}").to_uppercase(),
        format!("bitcoin:?label=a&amp;req-lightning={invoice}#end"),
    ] {
        assert_eq!(parse(&text).bolt11().unwrap().0.to_string(), invoice, "{text}");
        assert_eq!(order(&text), order(&invoice), "{text}");
    }
}

#[test]
fn an_address_is_the_same_however_it_is_pasted() {
    let grouped: Vec<String> =
        segwit().to_string().as_bytes().chunks(4).map(|four| four.escape_ascii().to_string()).collect();
    for (text, address) in [
        (format!(" {}", segwit()), segwit()),
        (grouped.join(" "), segwit()),
        (format!("bitcoin:{}", segwit()).to_uppercase(), segwit()),
        (format!("bitcoin:?bcrt={}", segwit()), segwit()),
        (format!("{}\u{a0}", legacy()), legacy()),
        (format!("Bitcoin://{}?message=rent&other&bc=bc1x", legacy()), legacy()),
    ] {
        assert_eq!(parse(&text).onchain().unwrap().assume_checked(), address, "{text}");
        assert_eq!(payout(&text, 5), payout(&address.to_string(), 5));
    }
}

#[test]
fn the_amount_of_a_uri_is_exact_and_binding() {
    let with = |amount: &str| parse(&format!("bitcoin:{}?amount={amount}", segwit()));
    assert_eq!(with("0.29").amount_sat_or(None), Ok(Some(29_000_000)));
    assert_eq!(with("20.").amount_sat_or(Some(2_000_000_000)), Ok(Some(2_000_000_000)));
    assert!(with("0.29").amount_sat_or(Some(29)).unwrap_err().contains("asks for"));
    assert!(with("0.000000001").amount_sat_or(None).unwrap_err().contains("whole satoshi"));
    assert_eq!(with("0").amount_sat_or(Some(7)), Ok(Some(7)));
    let bill = Bill::parse(&format!("bitcoin:?amount=.00000007&lightning={}", invoice())).unwrap();
    assert!(matches!(bill.order(None, Some(0)), Some(What::Payment(payment)) if payment.amount_msat == 7000));
}

#[test]
fn names_and_lnurls_are_recognised() {
    let name = |text: &str| match parse(text).lookup {
        Some(Lookup::Name(name)) => (name.lnurl(), name.is_dns_only),
        other => panic!("{text}: {other:?}"),
    };
    assert_eq!(
        name("lightning:Lno.A+b@Shop.example"),
        ("https://shop.example/.well-known/lnurlp/lno.a+b".into(), false)
    );
    assert_eq!(name("\u{20bf}a@shop.example."), ("https://shop.example/.well-known/lnurlp/a".into(), true));
    let url = "https://shop.example/Pay?id=7";
    let lnurl = bech32::encode_upper::<Bech32>(Hrp::parse("lnurl").unwrap(), url.as_bytes()).unwrap();
    for text in [lnurl.as_str(), &format!("bitcoin:?lightning={lnurl}"), "lnurlp://shop.example/Pay?id=7"] {
        assert_eq!(parse(text).lookup, Some(Lookup::Lnurl(url.into())), "{text}");
    }
}

#[test]
fn each_mistake_is_named() {
    let (address, old, invoice) = (segwit().to_string(), legacy().to_string(), invoice());
    let changed = |text: &str, to: char| format!("{}{to}{}", &text[..20], &text[21..]);
    let typo = |text: &str| changed(text, if &text[20..21] == "q" { 'p' } else { 'q' });
    for (text, says) in [
        (typo(&address), "typing mistake"),
        (typo(&old), "typing mistake"),
        (changed(&address, 'o'), "contains 'o'"),
        (changed(&old, '0'), "contains '0'"),
        (address.replacen('b', "B", 1), "mixes capital"),
        (invoice.clone(), "is a BOLT 11 invoice, not an on-chain address"),
        ("l+no1x".into(), "is a BOLT 12 offer"),
        ("a@shop.example".into(), "asks no stranger's server"),
        ("a@sh\u{43e}p.example".into(), "in ASCII"),
        ("../a@shop.example".into(), "user@domain"),
        ("a@shop.example/b".into(), "user@domain"),
        ("lnurl1qqqqqqq".into(), "not an LNURL"),
        ("lnurlw://shop.example".into(), "not for paying"),
        (format!("02{}@host:9735", "ab".repeat(32)), "keysend"),
        (" \n".into(), "is empty"),
        ("\u{1f980}\u{1f980}\u{1f980}".into(), "is not an invoice"),
        ("bitcoin:?amount=1".into(), "without an address"),
        ("bitcoin:?sp=sp1x&amount=1".into(), "only a silent payment address"),
        ("sp1qqxyz".into(), "silent payment address (BIP 352), which Holdfast cannot pay"),
        ("BITCOIN:TSP1QQXYZ".into(), "silent payment"),
        ("sp1@shop.example".into(), "asks no stranger's server"),
        ("lq1qqxyz".into(), "Liquid"),
        ("ark1qqxyz".into(), "Ark"),
        ("PM8TJxyz".into(), "BIP 47"),
        (format!("bitcoin:{address}?amount=1,000"), "ambiguous"),
        (format!("bitcoin:{address}?amount=1e3"), "not a decimal number"),
        (format!("bitcoin:{address}?amount=1&AMOUNT=2"), "two amounts"),
        (format!("bitcoin:{address}?req-pop=app%3A"), "requires `pop`"),
    ] {
        let why = text.parse::<Payee>().and_then(|payee| payee.onchain()).unwrap_err();
        assert!(why.contains(says), "{text}: {why}");
    }
    assert!(parse(&invoice[..100]).bolt11().unwrap_err().contains("incomplete"));
    assert!(parse(&address).bolt11().unwrap_err().contains("holdfast wallet send"));
}

#[test]
fn an_invoice_with_an_unsupported_feature_says_what_to_ask_for() {
    use lightning_invoice::{RawTaggedField, TaggedField};
    use lightning_types::features::Bolt11InvoiceFeatures;

    for (flags, says) in [(vec![0, 0x41, 0, 0x40], "without `--amp`"), (vec![0, 0x41, 0, 0, 1], "a plain invoice")] {
        let (mut raw, ..) = invoice().parse::<SignedRawBolt11Invoice>().unwrap().into_parts();
        raw.data.tagged_fields.retain(|it| !matches!(it, RawTaggedField::KnownSemantics(TaggedField::Features(_))));
        raw.data.tagged_fields.push(TaggedField::Features(Bolt11InvoiceFeatures::from_le_bytes(flags)).into());
        let key = SecretKey::from_slice(&[7; 32]).unwrap();
        let signed = raw.sign(|digest| Ok::<_, ()>(Secp256k1::new().sign_ecdsa_recoverable(digest, &key))).unwrap();
        let why = parse(&signed.to_string()).bolt11().unwrap_err();
        assert!(why.contains(says), "{why}");
    }
}
