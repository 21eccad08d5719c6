//! The thief has one thing signed that also reads as something else.

use std::time::Duration;

use bitcoin::{
    Amount, Network, ScriptBuf, TxOut,
    bech32::ByteIterExt,
    hashes::{Hash, sha256},
    secp256k1::ecdsa::{RecoverableSignature, RecoveryId},
};
use holdfast_proto::{
    error::Error,
    signer::v1::{self, sign_gossip_request::Message as Gossip},
};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret, RawBolt11Invoice};

use super::{
    bound::{BTC, bounded, replica},
    channel::secp,
    script::{deposit, stopped_by},
};

/// The signer would miss the amount, and so give a receipt for any payment to the hash.
#[test]
fn he_hides_the_amount_of_an_invoice_in_its_date() {
    let world = bounded();
    let sign = |raw: RawBolt11Invoice| {
        let unsigned = raw.sign(|_| RecoverableSignature::from_compact(&[0; 64], RecoveryId::from_i32(0)?));
        let request = v1::SignInvoiceRequest { term: 1, invoice: unsigned.unwrap().to_string() };
        world.signer().sign_invoice(&replica(), request)
    };
    // In the disguise, this date and this description become one unknown field.
    let real = InvoiceBuilder::new(Currency::Regtest)
        .duration_since_epoch(Duration::from_secs(1_700_000_000))
        .description("a".repeat(26))
        .payment_hash(sha256::Hash::hash(&[1; 32]))
        .payment_secret(PaymentSecret([2; 32]))
        .min_final_cltv_expiry_delta(144)
        .amount_milli_satoshis(999_900_000)
        .build_raw()
        .unwrap();
    let data: Vec<_> = "9999u".bytes().bytes_to_fes().chain(real.to_raw().1).collect();
    let disguised = RawBolt11Invoice::from_raw("lnbcrt", &data).unwrap();
    assert_eq!((disguised.signable_hash(), disguised.amount_pico_btc()), (real.signable_hash(), None));
    stopped_by("invoice", sign(disguised));
    sign(real).unwrap();
}

/// Both are hashed twice, but only a message needs an order. Its first two letters read as the length of the features.
#[test]
fn he_has_a_message_signed_as_gossip() {
    let world = bounded();
    let (node_id, chain) = (world.status().node_id, Network::Regtest.chain_hash().to_bytes());
    let sign_both = |features: &[u8]| {
        let node = [features, &[0; 4][..], &node_id[..], &[0; 37][..]].concat();
        let channel = [features, &chain[..], &[0; 8][..], &node_id.repeat(4)[..]].concat();
        [Gossip::NodeAnnouncement(node), Gossip::ChannelAnnouncement(channel)].map(|message| {
            world.signer().sign_gossip(&replica(), v1::SignGossipRequest { term: 1, message: Some(message) })
        })
    };
    assert!(sign_both(&[0, 0]).iter().all(Result::is_ok));
    let mut message = b"Lightning Signed Message:I agree.".to_vec();
    message.resize(2 + usize::from(u16::from_be_bytes(*b"Li")), b' ');
    assert_eq!(sign_both(&message).map(|answer| matches!(answer, Err(Error::Misuse { .. }))), [true; 2]);
}

/// Any bitcoind would confirm such a deposit. Only taproot addresses are safe from it, as docs/how-to/receiving.md says.
#[test]
fn he_pays_our_own_coins_to_his_deposit_address() {
    let world = bounded();
    let (coin, value) = (deposit(&world.keys, 1, 10 * BTC + 1_000), Amount::from_sat(10 * BTC));
    let pay = |script_pubkey| world.signed_spend(&coin, vec![TxOut { value, script_pubkey }]);
    let taproot = ScriptBuf::new_p2tr(secp(), world.keys.wallet().first_key().0.into(), None);
    assert!(!world.keys.owns(&taproot), "a close or a sweep could pay it");
    stopped_by("onchain-outputs", pay(taproot));
    pay(coin.output[0].script_pubkey.clone()).unwrap();
}
