//! A withdrawal uses its order only with a signature. The thief returns orders that he has used, and shows them again.

use bitcoin::{Amount, TxOut};
use holdfast_orders::terms;
use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BTC, replica},
    quorum::{Treasury, payout},
    script::{PENDING, deposit, stopped_by},
    totals::{self, assert_left, set_revoked},
    wallet::stranger,
    world::World,
};

const SAT: u64 = BTC / 4;
const FEE_SAT: u64 = 50_000;
/// A client may or may not give an idempotency key.
const KEYS: [&str; 2] = ["key", ""];

/// The operator may order 1 BTC a day, and only orders pay for fees.
pub fn capped() -> World {
    let (mut world, _) = totals::capped();
    world.while_stopped(|world| world.rules.onchain_daily_fee_sat = 0);
    world
}

pub fn admit(world: &World, key: &str, sat: u64, onchain_fee_sat: u64) -> v1::SignedOrder {
    let order = world.signed_terms(terms::once(key, v1::Order { onchain_fee_sat, ..payout(sat) }));
    world.show_order(order.clone()).unwrap();
    order
}

pub fn give_back(world: &World, order: &v1::SignedOrder) {
    let what = Some(v1::approve_request::What::GiveUp(v1::GiveUp::default()));
    let request = v1::ApproveRequest { term: 1, order: Some(order.clone()), what, ..Default::default() };
    world.signer().approve(&replica(), request).unwrap();
}

fn replay(world: &World, order: &v1::SignedOrder) {
    give_back(world, order);
    world.show_order(order.clone()).unwrap();
}

fn withdraw(world: &World, coin: u8, sat: u64, fee_sat: u64) -> Result<(), Error> {
    let output = TxOut { value: Amount::from_sat(sat), script_pubkey: stranger(9) };
    world.signed_spend(&deposit(&world.keys, coin, sat + fee_sat), vec![output]).map(drop)
}

#[test]
fn refused_withdrawals_leave_the_whole_cap() {
    let mut world = capped();
    // A leader of version 0.5 returns no order.
    for key in ["a", "b", "a", "", ""] {
        admit(&world, key, BTC / 2, FEE_SAT);
        stopped_by("onchain-fee", withdraw(&world, 1, BTC / 2, FEE_SAT + 1));
    }
    stopped_by("onchain-fee", withdraw(&world, 1, 0, 1_000));
    assert_left(&mut world, BTC);
}

#[test]
fn a_returned_order_pays_once_and_counts_again_even_after_another_withdrawal_to_its_address() {
    for key in KEYS {
        let mut world = capped();
        let order = admit(&world, key, SAT, FEE_SAT);
        give_back(&world, &order);
        admit(&world, "other", SAT, 0);
        withdraw(&world, 1, SAT, 0).unwrap();
        (0..3).for_each(|_| replay(&world, &order));
        withdraw(&world, 2, SAT, FEE_SAT).unwrap();
        replay(&world, &order);
        stopped_by("onchain-outputs", withdraw(&world, 3, 1_000, 0));
        assert_left(&mut world, BTC - 2 * SAT - FEE_SAT);
    }
}

#[test]
fn a_fee_limit_pays_only_for_the_transaction_of_its_order() {
    let mut world = capped();
    for coin in 1..=10 {
        admit(&world, "", 1_000, FEE_SAT);
        withdraw(&world, coin, 1_000, 200).unwrap();
    }
    stopped_by("onchain-fee", withdraw(&world, 11, 0, 1));
    assert_left(&mut world, BTC - 10 * 1_200);
}

#[test]
fn he_burns_the_unused_fees_of_many_bumps() {
    let mut world = capped();
    for sat_per_vb in [5.0, 9.0, 7.0] {
        world.show_order(world.signed_terms(terms::fee(sat_per_vb))).unwrap();
    }
    withdraw(&world, 1, 0, 4_500).unwrap();
    stopped_by("onchain-fee", withdraw(&world, 2, 0, 1));
    assert_left(&mut world, BTC - 4_500);
}

#[test]
fn he_burns_the_fee_and_returns_the_order() {
    for key in KEYS {
        let mut world = capped();
        let order = admit(&world, key, SAT, FEE_SAT);
        withdraw(&world, 1, SAT, FEE_SAT - 1).unwrap();
        replay(&world, &order);
        stopped_by("onchain-fee", withdraw(&world, 2, 0, 2));
        assert_left(&mut world, BTC - SAT - FEE_SAT + 1);
    }
}

#[test]
fn he_returns_a_paid_order_in_place_of_another_for_its_address() {
    for key in KEYS {
        let mut world = capped();
        let paid = admit(&world, key, SAT, 0);
        withdraw(&world, 1, SAT - 1, 0).unwrap();
        admit(&world, "other", SAT, 0);
        give_back(&world, &paid);
        withdraw(&world, 2, SAT, 0).unwrap();
        assert_left(&mut world, BTC - 2 * SAT + 1);
    }
}

#[test]
fn he_has_a_key_forgotten_that_has_a_larger_order_too() {
    let world = capped();
    let orders = [SAT, 2 * SAT].map(|sat| admit(&world, "key", sat, 0));
    orders.iter().for_each(|order| give_back(&world, order));
    admit(&world, "key", 2 * SAT, 1);
    withdraw(&world, 1, 2 * SAT, 0).unwrap();
    stopped_by("onchain-outputs", withdraw(&world, 2, 1_000, 0));
}

#[test]
fn he_collects_returned_orders_beyond_the_cap_or_their_expiry() {
    let mut world = capped();
    let [first, second] = KEYS.map(|key| {
        let order = admit(&world, key, BTC, 0);
        give_back(&world, &order);
        order
    });
    world.show_order(first).unwrap();
    world.show_order(second.clone()).unwrap();
    withdraw(&world, 1, BTC, 0).unwrap();
    stopped_by("order", withdraw(&world, 2, 1_000, 0));
    world.move_clock(26);
    stopped_by("order", world.show_order(second));
    stopped_by("onchain-outputs", withdraw(&world, 2, 1_000, 0));
}

#[test]
fn he_frees_todays_cap_with_an_order_of_yesterday() {
    for key in KEYS {
        let mut world = capped();
        let old = admit(&world, key, SAT, FEE_SAT);
        world.move_clock(24);
        admit(&world, "", 2 * SAT, 0);
        withdraw(&world, 1, 2 * SAT, 0).unwrap();
        give_back(&world, &old);
        assert_left(&mut world, BTC - 2 * SAT);
    }
}

#[test]
fn he_revives_an_order_after_a_revocation_or_a_loss_of_records() {
    let revoke = |world: &mut World| [true, false].into_iter().for_each(|revoked| set_revoked(world, revoked));
    for void in [revoke, World::accept_loss] {
        let mut world = capped();
        let orders = KEYS.map(|key| admit(&world, key, SAT, 0));
        void(&mut world);
        orders.iter().for_each(|order| replay(&world, order));
        stopped_by("onchain-outputs", withdraw(&world, 1, 1_000, 0));
    }
}

#[test]
fn he_hides_an_order_from_a_revocation_by_returning_it() {
    let world = capped();
    let [hidden, _] = KEYS.map(|key| admit(&world, key, SAT, 0));
    give_back(&world, &hidden);
    set_revoked(&world, true);
    stopped_by("order", world.show_order(hidden));
    stopped_by("onchain-outputs", withdraw(&world, 1, 1_000, 0));
}

#[test]
fn a_returned_order_frees_its_tier_and_one_that_people_have_approved_keeps_its_votes() {
    for key in KEYS {
        let it = Treasury::new(0);
        let large = || it.order("alice", terms::once(key, payout(BTC)));
        stopped_by(PENDING, it.show(&large()));
        it.approve(&["bob"]);
        let approved = large();
        it.show(&approved).unwrap();
        replay(&it.world, &approved);
        it.withdraw(BTC).unwrap();

        let small = || it.order("gateway", v1::Order { onchain_fee_sat: 5_000, ..payout(15_000) });
        for key in ["a", "b", "c"] {
            let refused = it.order("gateway", terms::once(key, v1::Order { onchain_fee_sat: 5_000, ..payout(15_000) }));
            it.show(&refused).unwrap();
            give_back(&it.world, &refused);
        }
        for _ in 0..3 {
            let order = small();
            it.show(&order).unwrap();
            it.withdraw(15_000).unwrap();
            give_back(&it.world, &order);
        }
        stopped_by(PENDING, it.show(&small()));
    }
}

#[test]
fn the_allowance_pays_no_order_whose_cap_has_filled_since_its_admission() {
    let mut world = World::new(Some(BTC));
    world.while_stopped(|world| world.daily_orders_sat = Some(SAT));
    admit(&world, "key", SAT, 0);
    [1, 2].into_iter().for_each(|payment| world.order_payment(payment, SAT).unwrap());
    world.approve(1, SAT, None).unwrap();
    stopped_by("order", world.approve(2, SAT, None));
    stopped_by("order", withdraw(&world, 1, SAT, 0));
    assert_eq!(world.status().spent_today_sat, 0);
}

#[test]
fn the_order_for_a_bump_pays_for_no_new_withdrawal() {
    let world = capped();
    world.show_order(world.signed_terms(terms::fee(9.0))).unwrap();
    admit(&world, "key", SAT, 1_000);
    stopped_by("onchain-fee", withdraw(&world, 1, SAT, 1_001));
    withdraw(&world, 1, SAT, 1_000).unwrap();
}

#[test]
fn small_withdrawals_in_a_spike_use_only_the_cap_with_or_without_a_bound() {
    const SPIKE_FEE_SAT: u64 = 141 * 300;
    let mut roomy = World::new(Some(0));
    roomy.while_stopped(|world| world.daily_orders_sat = Some(BTC));
    for mut world in [capped(), roomy] {
        for coin in 1..=60 {
            admit(&world, "", 1_000, terms::USUAL_FEE_LIMIT_SAT);
            withdraw(&world, coin, 1_000, SPIKE_FEE_SAT).unwrap();
        }
        assert_left(&mut world, BTC - 60 * (1_000 + SPIKE_FEE_SAT));
    }
}
