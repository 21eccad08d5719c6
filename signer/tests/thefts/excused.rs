//! Some fees and HTLCs take no room in the bound. Thieves try to widen that, and strangers to undo it.

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BOUND, BTC, as_installed, often, used_sat},
    places::{closing_cost_sat, ordered, with_places, without_anchors},
    script::stopped_by,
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

/// Only our own commitment has the parts.
#[test]
fn he_splits_a_small_order_into_outputs_of_dear_commitments() {
    const HTLCS: u32 = 483;
    let mut world = as_installed();
    let of = world.open(true, true, BTC, 0);
    world.order_payment(1, u64::from(HTLCS) * TINY_SAT).unwrap();
    let split = often(HTLCS, |terms| terms.outgoing(1, TINY_SAT).feerate(DEAR));
    stopped_by("commitment-feerate", world.update(of, OURS, split));
}

/// He needs no order. A revoked commitment still counts after the operator has lowered the limit.
#[test]
fn he_leaves_a_dear_revoked_commitment_behind() {
    let mut world = with_places(0);
    let of = ordered(&mut world, 2, BTC);
    world.update(of, THEIRS, often(2, |terms| terms.outgoing(1, TINY_SAT).feerate(DEAR))).unwrap();
    world.update(of, THEIRS, often(2, |terms| terms.fails(1).feerate(253))).unwrap();
    world.rules.max_commitment_fee_sat = 10_000;
    world.restart();
    let shown_sat = closing_cost_sat(&world);
    world.publish(of, THEIRS, 1).unwrap();
    assert!((360_000..=shown_sat).contains(&burnt_sat(&world, of)), "{shown_sat}sat were shown");
}

/// The peer holds many withdrawals, and offers its balance in HTLCs that are not worth a penalty.
#[test]
fn p9_a_peers_crowded_commitments_use_nothing_of_the_bound() {
    const PART_SAT: u64 = 20_000;
    const SMALL_SAT: u64 = 18_250;
    const PEERS_SAT: u64 = 3_622_000;
    let mut world = as_installed();
    world.channel(BTC, BTC);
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

#[test]
fn p9_deposits_into_channels_without_anchors_need_no_room() {
    let mut world = as_installed();
    for payment in 1..=2 {
        let of = without_anchors(&mut world, 0, BTC);
        world.agree(of, |terms| terms.incoming(payment, BOUND)).unwrap();
    }
    assert!(world.may_claim(1) && world.may_claim(2));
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
