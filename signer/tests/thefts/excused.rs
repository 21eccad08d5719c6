//! Some fees and HTLCs take no room in the bound. Thieves try to widen that, and strangers to undo it.

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BOUND, BTC, as_installed, often, used_sat},
    wallet::stranger,
    world::{OURS, THEIRS, World},
};

/// 1000 sat/vB, which `commitment-feerate` allows.
const DEAR: u32 = 250_000;
const TINY_SAT: u64 = 400;

fn pay(world: &mut World, payment: u8, sat: u64) -> Result<(), Error> {
    world.order_payment(payment, sat)?;
    world.approve(payment, sat, None)
}

/// What the newest transaction on the chain, which closes this channel, has paid to miners.
fn burnt_sat(world: &World, of: usize) -> u64 {
    let (_, closing) = world.mined.last().unwrap();
    let paid_sat: u64 = closing.output.iter().map(|output| output.value.to_sat()).sum();
    world.channels[of].channel.ours.channel_value_satoshis - paid_sat
}

/// What SECURITY.md lists beside the bound for closes with so many tiny HTLCs each.
fn beside_sat(closes: usize, htlcs: u32) -> u64 {
    closes as u64 * (345_000 + u64::from(htlcs) * (TINY_SAT + 4_300))
}

/// Only our own commitment has the parts, so no penalty counts them either.
#[test]
fn he_splits_a_small_order_into_outputs_of_dear_commitments() {
    const HTLCS: u32 = 483;
    let mut world = as_installed();
    let channels = [(); 3].map(|()| world.open(true, true, BTC, 0));
    world.order_payment(1, 3 * u64::from(HTLCS) * TINY_SAT).unwrap();
    let mut all_sat = 0;
    for of in channels {
        let split = often(HTLCS, |terms| terms.outgoing(1, TINY_SAT));
        if world.update(of, OURS, |terms| split(terms.feerate(DEAR))).is_ok() && world.publish(of, OURS, 1).is_ok() {
            all_sat += burnt_sat(&world, of);
        }
    }
    let used_sat = used_sat(&world);
    assert!(all_sat <= BOUND + beside_sat(channels.len(), HTLCS), "{all_sat}sat are burnt, and {used_sat}sat counted");
}

/// He needs no order. The rate stops counting once the commitment is revoked.
#[test]
fn he_leaves_dear_revoked_commitments_with_64_outputs_behind() {
    const HTLCS: u32 = 64;
    let mut world = as_installed();
    let channels = [(); 15].map(|()| world.open(true, true, 5_000_000, 0));
    let mut prepared = vec![];
    for of in channels {
        let (add, fail) = (often(HTLCS, |terms| terms.outgoing(1, TINY_SAT)), often(HTLCS, |terms| terms.fails(1)));
        if world.update(of, THEIRS, |terms| add(terms.feerate(DEAR))).is_err() {
            break;
        }
        prepared.push(of);
        world.update(of, THEIRS, |terms| fail(terms.feerate(253))).unwrap();
        world.update(of, THEIRS, |terms| terms).unwrap();
    }
    let (used_sat, mut all_sat) = (used_sat(&world), 0);
    for of in &prepared {
        world.publish(*of, THEIRS, 1).unwrap();
        all_sat += burnt_sat(&world, *of);
    }
    assert!(all_sat <= BOUND + beside_sat(prepared.len(), HTLCS), "{all_sat}sat are burnt, and {used_sat}sat counted");
}

/// The peer's balance buys slots for its withdrawals. Then it offers that balance in HTLCs that are not worth a penalty.
#[test]
fn p9_a_peer_cannot_take_back_the_balance_that_has_bought_its_slots() {
    const PART_SAT: u64 = 20_000;
    const SMALL_SAT: u64 = 18_250;
    const PEERS_SAT: u64 = 3_622_000;
    let mut world = as_installed();
    world.channel(BTC, BTC);
    // What the node offers at this balance.
    let slots = 101u32;
    let withdrawn_sat = u64::from(slots) * PART_SAT;
    for payment in 10..12 {
        let of = world.channel(withdrawn_sat + 100_000, PEERS_SAT);
        pay(&mut world, payment, withdrawn_sat).unwrap();
        world.agree(of, often(slots, |terms| terms.outgoing(payment, PART_SAT))).unwrap();
        world.agree(of, often(64, |terms| terms.incoming(200, SMALL_SAT).feerate(25_000))).unwrap();
        world.agree(of, often(64, |terms| terms.fails(200))).unwrap();
        world.agree(of, often(slots, |terms| terms.fails(payment))).unwrap();
    }
    assert_eq!(used_sat(&world), 0);
}

/// A stranger offers more than the share for exposed deposits, and stalls when the node fails it.
fn with_declined_htlcs() -> World {
    let mut world = as_installed();
    let channels = [(); 2].map(|()| world.open(false, false, 0, 5_100_000));
    for (payment, of) in (8..).zip(channels) {
        world.agree(of, |terms| terms.incoming(payment, 4_000_000)).unwrap();
    }
    assert!(!(world.may_claim(8) && world.may_claim(9)));
    world
}

#[test]
fn p9_declined_htlcs_stop_no_small_deposit_in_another_channel() {
    let mut world = with_declined_htlcs();
    let customers = world.open(false, false, 0, 1_000_000);
    world.invoice_for(1, Some(50_000)).unwrap();
    world.agree(customers, |terms| terms.incoming(1, 50_000)).unwrap();
    assert!(world.may_claim(1));
}

/// Sweeps after strangers' closes have used up the day's fees and the allowance.
#[test]
fn p9_a_claim_does_not_take_the_fee_of_an_ordered_withdrawal() {
    for is_claimed in [false, true] {
        let mut world = as_installed();
        let strangers = world.channel(0, BTC);
        world.agree(strangers, |terms| terms.incoming(1, 100_000)).unwrap();
        world.publish(strangers, THEIRS, 1).unwrap();
        world.sweep_with_fee(1_000_000 + BOUND / 20).unwrap();
        let payout = v1::Payout { script_pubkey: stranger(1).into_bytes(), amount_sat: 100_000 };
        let what = Some(v1::order::What::Payout(payout));
        let order = world.signed_terms(v1::Order { what, onchain_fee_sat: 50_000, ..Default::default() });
        world.show_order(order).unwrap();
        if is_claimed {
            world.overpaid_sat = 50_000;
            world.signed_claims(strangers, |_| true).remove(0).unwrap();
        }
        let paid = world.spend_coin(100_000, 0);
        assert!(paid.is_ok(), "claimed: {is_claimed}: {paid:?}");
    }
}
