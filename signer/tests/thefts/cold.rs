//! The thief wants the signers' word that a cold wallet may pay an output, from which we could not get the money back.

use bitcoin::{
    Address, Amount, Network, OutPoint, TxOut,
    consensus::serialize,
    secp256k1::{PublicKey, SecretKey},
};
use holdfast_proto::{error::Error, fundings::FundingId, signer::v1};
use miniscript::Descriptor;

use super::{
    bound::{BTC, bounded, replica, sign_funding, unfunded},
    channel::secp,
    places::{closing_cost_sat, with_places},
    script::{deposit, stopped_by},
    world::{Live, World},
};

pub fn ask(world: &World, of: usize, alter: impl FnOnce(&mut v1::ConfirmFundingRequest)) -> Result<Vec<u8>, Error> {
    let (funding_id, transaction) =
        (FundingId::of_key("a", 1).0.to_vec(), serialize(&world.channels[of].channel.funding));
    let mut request = v1::ConfirmFundingRequest { term: 1, funding_id, transaction, outputs: vec![0], cancel: false };
    alter(&mut request);
    world.signer().confirm_funding(&replica(), request).map(|answer| answer.signature)
}

#[test]
fn he_has_a_cold_wallet_pay_without_a_commitment_of_ours() {
    let mut world = bounded();
    let theirs = world.register(world.next_channel(false, true, 0, 1_000_000)).unwrap();
    world.agree(theirs, |terms| terms).unwrap();
    stopped_by("funding-script", ask(&world, theirs, |_| ()));
    let of = world.register(world.next_channel(true, true, 1_000_000, 0)).unwrap();
    stopped_by("funding-script", ask(&world, of, |_| ()));
    world.agree(of, |terms| terms).unwrap();
    let mut other = world.channels[of].channel.funding.clone();
    other.output[0].value += Amount::ONE_SAT;
    stopped_by("funding-script", ask(&world, of, |request| request.transaction = serialize(&other)));
    assert_eq!(ask(&world, of, |_| ()).unwrap().len(), 64);
    world.agree(of, |terms| terms.feerate(1000)).unwrap();
    stopped_by("funding-script", ask(&world, of, |_| ()));
}

#[test]
fn he_shows_one_real_channel_for_two_addresses() {
    let mut world = bounded();
    let of = unfunded(&mut world, 1_000_000);
    for outputs in [vec![0], vec![0, 0], vec![0, 7]] {
        let id = FundingId::of_key("a", 2).0.to_vec();
        let asked = ask(&world, of, |request| (request.funding_id, request.outputs) = (id, outputs));
        assert!(matches!(asked, Err(Error::Misuse { .. })), "{asked:?}");
    }
    let first = ask(&world, of, |_| ()).unwrap();
    world.restart();
    stopped_by("funding-script", ask(&world, of, |request| request.funding_id = FundingId::of_key("b", 1).0.to_vec()));
    assert_eq!(ask(&world, of, |_| ()).unwrap(), first);
}

/// Without anchors, all of it could stay frozen.
#[test]
fn he_has_a_close_signed_first_so_that_the_channel_seems_cancelled() {
    let mut world = bounded();
    world.inherits_channels = false;
    let of = world.register(world.next_channel(true, false, BTC, 0)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.order_channel(BTC).unwrap();
    stopped_by("loss-bound", sign_funding(&world, of));
    world.signed_close(of, BTC - 1_000, 1_000).unwrap();
    stopped_by("funding-script", sign_funding(&world, of));
}

#[test]
fn he_forges_a_block_that_closes_the_channel_before_its_funding() {
    let mut world = bounded();
    world.inherits_channels = false;
    let of = world.register(world.next_channel(true, false, BTC, 0)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.order_channel(BTC).unwrap();
    let mut spend = world.channels[of].channel.funding.clone();
    spend.input[0].previous_output = OutPoint::new(spend.compute_txid(), 0);
    let mut live = Live::new(world);
    live.forge(spend).unwrap();
    stopped_by("funding-script", sign_funding(&live.world, of));
    stopped_by("funding-script", ask(&live.world, of, |_| ()));
}

#[test]
fn a_cold_wallets_channel_counts_until_the_day_after_it_is_cancelled() {
    let mut world = with_places(0);
    let of = unfunded(&mut world, BTC);
    stopped_by("loss-bound", ask(&world, of, |_| ()));
    world.order_channel(BTC).unwrap();
    ask(&world, of, |_| ()).unwrap();
    let counted_sat = closing_cost_sat(&world);
    assert!(counted_sat > 0 && ask(&world, of, |request| request.cancel = true).unwrap().is_empty());
    stopped_by("funding-script", ask(&world, of, |_| ()));
    assert!(world.agree(of, |terms| terms.feerate(5000)).is_err());
    world.wait(1);
    assert_eq!(closing_cost_sat(&world), counted_sat);
    world.move_clock(24);
    world.wait(1);
    assert_eq!(closing_cost_sat(&world), 0);
    world.fund(of);
    assert_eq!(closing_cost_sat(&world), counted_sat);
}

/// An input with three of five keys has 140 vB. An address alone could have a larger script.
#[test]
fn he_splits_our_money_into_coins_of_a_multisig() {
    let keys = [1, 2, 3, 4, 5].map(|byte| SecretKey::from_slice(&[byte; 32]).unwrap().public_key(secp()).to_string());
    let descriptor = format!("wsh(multi(3,{}))", keys.join(","));
    let script_pubkey = descriptor.parse::<Descriptor<PublicKey>>().unwrap().script_pubkey();
    let address = Address::from_script(&script_pubkey, Network::Regtest).unwrap().into_unchecked();
    let coins = vec![TxOut { value: Amount::from_sat(50_000), script_pubkey }; 10];
    for (cold, each_sat) in [(Some(descriptor), 14_000), (None, 45_000)] {
        let mut world = bounded();
        world.rules.cold_descriptor = cold.map(|text| text.try_into().unwrap());
        world.rules.destinations = vec![address.clone()];
        world.restart();
        world.signed_spend(&deposit(&world.keys, 1, 500_000), coins.clone()).unwrap();
        assert_eq!(world.status().loss.unwrap().lost_today_sat, 10 * each_sat - 6_800);
        world.sweep_to(coins[..1].to_vec()).unwrap();
        assert_eq!(world.status().loss.unwrap().lost_today_sat, 11 * each_sat - 2 * 6_800);
    }
}
