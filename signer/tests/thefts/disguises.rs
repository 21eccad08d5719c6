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
    identity::{Identity, Role},
    signer::v1::{self, sign_gossip_request::Message as Gossip},
};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret, RawBolt11Invoice};

use super::{
    bound::{BTC, bounded, replica},
    channel::secp,
    script::{deposit, pass_in, stopped_by},
    wallet::stranger,
    world::World,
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

/// Any bitcoind would confirm such a deposit.
#[test]
fn he_pays_our_own_coins_to_his_deposit_address() {
    let world = bounded();
    let pay = |world: &World, coin: u8, to: &ScriptBuf| {
        let output = TxOut { value: Amount::from_sat(10 * BTC), script_pubkey: to.clone() };
        world.signed_spend(&deposit(&world.keys, coin, 10 * BTC + 1_000), vec![output])
    };
    let taproot = ScriptBuf::new_p2tr(secp(), world.keys.wallet().first_key().0.into(), None);
    for (coin, his) in [(1, receive_script(&world)), (2, taproot)] {
        stopped_by("onchain-outputs", pay(&world, coin, &his));
        order_payout(&world, &his, 10 * BTC);
        pay(&world, coin, &his).unwrap();
        stopped_by("onchain-outputs", pay(&world, 3, &his));
    }
    pay(&world, 4, &world.keys.wallet().first_change_script()).unwrap();
}

#[test]
fn he_closes_or_sweeps_a_channel_to_his_deposit_address() {
    let mut world = bounded();
    let [first, second, third] = [(); 3].map(|()| world.channel(BTC, BTC));
    let (his, change) = (receive_script(&world), world.keys.wallet().first_change_script());
    let close = |of: usize, to: &ScriptBuf, fee_sat: u64| {
        let request = v1::SignClosingRequest {
            term: 1,
            channel: Some(world.channels[of].channel.reference()),
            to_holder_sat: BTC,
            to_counterparty_sat: BTC - fee_sat,
            to_holder_script: to.to_bytes(),
            to_counterparty_script: stranger(1).into_bytes(),
        };
        world.signer().sign_closing(&replica(), request)
    };
    stopped_by("onchain-outputs", close(first, &his, 500));
    order_payout(&world, &his, BTC);
    close(first, &his, 500).unwrap();
    close(first, &his, 600).unwrap();
    // An earlier replica begins such a close without an order.
    let pass = pass_in("onchain-outputs", close(second, &his, 500).map(drop));
    world.signer().allow(&Identity::new("test", Role::Operator, "one").unwrap(), pass).unwrap();
    close(second, &his, 500).unwrap();
    stopped_by("onchain-outputs", close(third, &his, 500));
    close(third, &change, 500).unwrap();
    let sweep = |script_pubkey| world.sweep_to(vec![TxOut { value: Amount::ONE_BTC, script_pubkey }]);
    stopped_by("onchain-outputs", sweep(his));
    sweep(change).unwrap();
}

fn receive_script(world: &World) -> ScriptBuf {
    deposit(&world.keys, 0, 0).output.remove(0).script_pubkey
}

fn order_payout(world: &World, to: &ScriptBuf, amount_sat: u64) {
    let what = Some(v1::order::What::Payout(v1::Payout { script_pubkey: to.to_bytes(), amount_sat }));
    world.show_order(world.signed_terms(v1::Order { what, ..Default::default() })).unwrap();
}
