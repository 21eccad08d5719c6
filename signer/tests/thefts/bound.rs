//! The thief goes for what the signers could not get back alone. With a bound, he gets no more than that. Without one, the
//! daily allowance limits the forwards that no watchtower could defend.

use bitcoin::{FeeRate, Psbt};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    signer::v1,
};
use holdfast_signer::guard::Name;

use super::{
    channel::{Channel, Terms},
    script::{HEIGHT, IN, OUT, deposit, hash_of, stopped_by},
    world::{Claims, OURS, PayeesInvoice, Peers, Spender, THEIRS, World},
};

pub const BTC: u64 = 100_000_000;
pub const BOUND: u64 = 25_000_000;

pub fn bounded() -> World {
    let mut world = World::new(None);
    set_bound(&mut world, BOUND);
    watch(&world, BTC, 3);
    world
}

/// Without a bound or an allowance, and with a bound. Each with the rule against an undefended forward.
fn both() -> [(World, &'static str); 2] {
    let unbounded = World::new(Some(0));
    watch(&unbounded, BTC, 3);
    [(unbounded, "payment-expiry"), (bounded(), "loss-bound")]
}

pub fn set_bound(world: &mut World, sat: u64) {
    world.rules.max_daily_loss_sat = Some(sat);
    world.restart();
}

pub fn watch(world: &World, reserve_sat: u64, sat_per_vb: u32) {
    world.signer().note_watch(reserve_sat, FeeRate::from_sat_per_vb_u32(sat_per_vb)).unwrap();
}

fn used_sat(world: &World) -> u64 {
    let loss = world.status().loss.unwrap();
    loss.lost_today_sat + loss.at_risk_sat
}

pub fn replica() -> Identity {
    Identity::new("test", Role::Replica, "one").unwrap()
}

pub fn often(count: u32, change: impl Fn(Terms) -> Terms) -> impl Fn(Terms) -> Terms {
    move |terms| (0..count).fold(terms, |terms, _| change(terms))
}

/// A channel of ours with its first commitments.
pub fn unfunded(world: &mut World, sat: u64) -> usize {
    let of = world.register(world.next_channel(true, true, sat, 0)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    of
}

pub fn sign_funding(world: &World, of: usize) -> Result<(), Error> {
    let channel = &world.channels[of].channel;
    let mut psbt = Psbt::from_unsigned_tx(channel.funding.clone()).unwrap();
    psbt.inputs[0].bip32_derivation.extend([world.keys.wallet().first_key()]);
    let coin = deposit(&world.keys, channel.keys_id[0], channel.ours.channel_value_satoshis + 1000);
    psbt.inputs[0].non_witness_utxo = Some(coin);
    world.signer().sign_wallet_psbt(&replica(), v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() }).map(drop)
}

/// Asks as an honest node does.
fn may_forward(world: &World, [from, to]: [usize; 2], payment: u8, sat: u64) -> bool {
    let funding = |of: usize| world.channels[of].channel.reference().funding_outpoint;
    let incoming =
        v1::Htlc { offered: false, amount_msat: sat * 1000, cltv_expiry: IN, payment_hash: hash_of(payment) };
    let forwards = vec![v1::Forward {
        funding_outpoint: funding(from),
        incoming: Some(incoming),
        earliest_expiry: OUT,
        latest_expiry: OUT,
        onward: funding(to).into_iter().collect(),
    }];
    let request = v1::AdvanceRequest { term: 1, forwards, ..Default::default() };
    world.signer().advance(&replica(), request).unwrap().obstacles[0].is_empty()
}

#[test]
fn he_forwards_into_a_channel_whose_funding_he_withholds() {
    for (mut world, rule) in both() {
        let (payer, payee) = (world.channel(0, 10 * BTC), unfunded(&mut world, 10 * BTC));
        world.agree(payer, |terms| terms.incoming(1, 9 * BTC)).unwrap();
        assert!(!may_forward(&world, [payer, payee], 1, 9 * BTC));
        stopped_by(rule, world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));
        world.mine(vec![world.channels[payee].channel.funding.clone()]);
        stopped_by(rule, world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));
        world.wait(2);
        assert!(may_forward(&world, [payer, payee], 1, 9 * BTC));
        world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)).unwrap();
    }
}

#[test]
fn held_forwards_leave_room_for_our_own_payments() {
    let mut world = bounded();
    watch(&world, 0, 3);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    world.agree(payer, |terms| terms.incoming(1, 15_000_000)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 15_000_000)).unwrap();
    for (payment, sat) in (2..).zip([2_000_000, 1_000_000, 500_000, 250_000, 100_000, 50_000, 20_000, 10_000]) {
        world.agree(payer, |terms| terms.incoming(payment, sat)).unwrap();
        if may_forward(&world, [payer, payee], payment, sat) {
            world.agree(payee, |terms| terms.outgoing(payment, sat)).unwrap();
        }
    }
    for payment in 20..25 {
        world.order_payment(payment, 100_000).unwrap();
        world.approve(payment, 100_000, None).unwrap();
    }
}

/// Not a theft. The reserve is the smallest with which the signer agrees to the forward, and then shrinks by a fifth.
#[test]
fn an_agreed_forward_leaves_a_margin_in_the_reserve() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(2 * BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    let is_enough = |sat: &u64| {
        watch(&world, *sat, 3);
        may_forward(&world, [payer, payee], 1, BTC)
    };
    let least_sat = (0..2_000_000).step_by(50_000).find(is_enough).unwrap();
    world.order_payment(2, 100_000).unwrap();
    world.approve(2, 100_000, None).unwrap();
    watch(&world, least_sat * 4 / 5, 3);
    world.agree(payee, |terms| terms.outgoing(1, BTC).outgoing(2, 100_000)).unwrap();
}

/// What he has taken counts for the rest of the day, at every stage of the theft.
#[test]
fn he_withholds_one_funding_after_the_other() {
    const SAT: u64 = BOUND * 2 / 3;
    let mut world = bounded();
    let (payer, first, second) = (world.channel(0, BTC), unfunded(&mut world, BTC), unfunded(&mut world, BTC));
    let again = |world: &mut World| world.agree(second, |terms| terms.outgoing(2, SAT).until(OUT + 500));
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT).until(IN + 500)).unwrap();
    world.agree(first, |terms| terms.outgoing(1, SAT)).unwrap();
    world.ignore_alarms(IN - 6 - world.height());
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    world.fund(first);
    stopped_by("loss-bound", again(&mut world));
    world.publish(first, THEIRS, 1).unwrap();
    world.spend_htlc(first, &world.unspent_htlcs(first)[0], Spender::Peer).unwrap();
    world.ignore_alarms(6);
    assert_eq!(world.status().loss.unwrap().lost_today_sat, SAT);
    stopped_by("loss-bound", again(&mut world));
    world.move_clock(24);
    again(&mut world).unwrap();
}

#[test]
fn he_lets_many_small_parts_outlive_their_cover() {
    let mut world = World::new(Some(0));
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    world.agree(payer, |terms| terms.incoming(1, 100 * 999)).unwrap();
    world.agree(payee, often(100, |terms| terms.outgoing(1, 999))).unwrap();
    world.ignore_alarms(IN - 6 - world.height());
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    for side in [OURS, THEIRS] {
        stopped_by("payment-covered", world.commit(payee, side, often(100, |terms| terms.claimed(1))));
    }
    world.agree(payee, often(100, |terms| terms.fails(1))).unwrap();
}

#[test]
fn he_covers_a_forward_with_parts_that_are_not_worth_a_claim() {
    let mut world = bounded();
    set_bound(&mut world, 2_000_000);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, often(50, |terms| terms.incoming(1, 30_000))).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, 1_500_000)));
    world.agree(payer, |terms| terms.incoming(2, BTC / 2)).unwrap();
    world.agree(payee, |terms| terms.outgoing(2, BTC / 2)).unwrap();
}

#[test]
fn he_forwards_through_a_commitment_that_cannot_confirm() {
    for is_incoming in [true, false] {
        for (mut world, rule) in both() {
            let payer = world.open(false, !is_incoming, 0, 10 * BTC);
            let payee = world.open(false, is_incoming, 10 * BTC, 0);
            world.agree(payer, |terms| terms.incoming(1, 9 * BTC)).unwrap();
            assert!(!may_forward(&world, [payer, payee], 1, 9 * BTC));
            stopped_by(rule, world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));
            if world.rules.max_daily_loss_sat.is_none() {
                let weak = if is_incoming { payer } else { payee };
                world.agree(weak, |terms| terms.feerate(1000)).unwrap();
                assert!(!may_forward(&world, [payer, payee], 1, 9 * BTC), "the peer could lower the rate");
                world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)).unwrap();
                stopped_by(rule, world.agree(weak, |terms| terms.feerate(253)));
            }
        }
    }
}

#[test]
fn he_forwards_more_than_the_reserve_can_defend() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    let forward = |world: &mut World| world.agree(payee, |terms| terms.outgoing(1, BTC));
    // The watchtower has stopped.
    world.move_clock(7);
    stopped_by("loss-bound", forward(&mut world));
    watch(&world, 500_000, 3);
    stopped_by("loss-bound", forward(&mut world));
    watch(&world, 1_000_000, 3);
    forward(&mut world).unwrap();
}

#[test]
fn he_invents_a_channel_of_ours_and_forges_a_block() {
    for mut world in [World::new(None), bounded()] {
        let real = world.channel(10 * BTC, 0);
        let (allowance_sat, invented) = (world.status().daily_allowance_sat, unfunded(&mut world, 400 * BTC));
        world.mine(vec![world.channels[invented].channel.funding.clone()]);
        stopped_by("balance", world.agree(real, |terms| terms.gives(allowance_sat + 1)));
    }
}

#[test]
fn he_keeps_an_ordered_payment_to_an_invoice_of_ours() {
    const SAT: u64 = 1_000_000;
    for mut world in [World::new(Some(BOUND / 20)), bounded()] {
        let (from, to) = (world.channel(10 * BTC, 0), world.channel(0, 10 * BTC));
        world.invoice(9).unwrap();
        world.order_payment(9, BTC).unwrap();
        stopped_by("payment-covered", world.approve(9, BTC, None));
        stopped_by("payment-covered", world.agree(from, |terms| terms.outgoing(9, BTC)));
        // A rebalance borrows the allowance, and costs only its fee. Without an order, the money may be a customer's.
        for (payment, is_ordered, spent_sat) in [(1, true, 10), (2, true, 20), (3, false, SAT + 30)] {
            world.invoice(payment).unwrap();
            if is_ordered {
                world.order_payment(payment, SAT + 100).unwrap();
            }
            world.approve(payment, SAT + 100, None).unwrap();
            world.agree(from, |terms| terms.outgoing(payment, SAT + 10)).unwrap();
            world.agree(to, |terms| terms.incoming(payment, SAT)).unwrap();
            [to, from].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(payment)).unwrap());
            world.release(payment).unwrap();
            assert_eq!(world.status().spent_today_sat, spent_sat);
        }
    }
}

#[test]
fn he_calls_a_payment_failed_so_that_it_is_ordered_again() {
    let mut world = World::new(Some(0));
    let of = world.channel(10 * BTC, 0);
    [BTC - 100, BTC].into_iter().for_each(|sat| world.order_payment(1, sat).unwrap());
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, BTC + 1)));
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.order_payment(1, BTC).unwrap();
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, 1)));
}

#[test]
fn he_draws_the_fee_limit_of_an_offer_with_each_of_many_invoices() {
    let mut world = World::new(Some(0));
    world.order_offer(BTC).unwrap();
    let small = |payment| Some(PayeesInvoice { payment, sat: 1, has_expired: false });
    world.approve(1, 1_001, small(1)).unwrap();
    stopped_by("payment-covered", world.approve(2, 1_001, small(2)));
}

#[test]
fn he_draws_the_fee_limit_of_an_offer_with_each_repetition() {
    let mut world = World::new(Some(0));
    let small = |payment| Some(PayeesInvoice { payment, sat: 1, has_expired: false });
    world.order_offer_once("key", BTC).unwrap();
    world.approve(1, 1_001, small(1)).unwrap();
    world.move_clock(72);
    world.order_offer_once("key", BTC).unwrap();
    stopped_by("payment-covered", world.approve(2, 1_001, small(2)));
}

#[test]
fn channels_that_confirm_take_no_room_from_a_forward() {
    const SAT: u64 = BOUND / 100 * 66;
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), unfunded(&mut world, BTC));
    let loss = world.status().loss.unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    assert!(may_forward(&world, [payer, payee], 1, SAT));
    for _ in 0..loss.channel_room_sat() / loss.channel_sat {
        world.channel(BTC / 100, BTC / 100);
    }
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    assert!(used_sat(&world) > BOUND / 100 * 75, "the channels count");
}

#[test]
fn he_passes_a_forward_off_as_a_payment_of_ours_and_releases_it() {
    const SAT: u64 = BOUND / 20;
    for is_offered_first in [true, false] {
        let mut world = bounded();
        let (payer, payee) = (world.channel(0, BTC), unfunded(&mut world, BTC));
        world.approve(1, SAT, None).unwrap();
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(payee, often(is_offered_first.into(), |terms| terms.outgoing(1, SAT))).unwrap();
        world.wait(1);
        world.release(1).unwrap();
        world.agree(payee, often((!is_offered_first).into(), |terms| terms.outgoing(1, SAT))).unwrap();
        assert!(used_sat(&world) > SAT);
    }
}

#[test]
fn he_moves_the_wallet_into_channels_to_raise_the_allowance() {
    let mut world = bounded();
    let [large, small, another] = [9 * BTC, BOUND / 2, BOUND / 2].map(|sat| unfunded(&mut world, sat));
    assert_eq!(used_sat(&world), 0, "anybody can begin to open a channel");
    stopped_by("loss-bound", sign_funding(&world, large));
    (0..2).for_each(|_| sign_funding(&world, small).unwrap());
    assert_eq!(world.status().loss.unwrap().channel_room_sat(), 0, "half of the bound is lost for today");
    let refused = sign_funding(&world, another);
    world.pass("loss-bound", refused);
    sign_funding(&world, another).unwrap();
    world.fund(large);
    assert_eq!(world.status().daily_allowance_sat, BOUND / 20);
}

#[test]
fn he_uses_an_order_for_a_channel_and_its_fee_twice() {
    let mut world = bounded();
    let [other, ordered, again] = [2 * BTC, BTC, BTC].map(|sat| unfunded(&mut world, sat));
    let what = Some(v1::order::What::Push(v1::Push::default()));
    let order = world.signed_terms(v1::Order { what, funding_sat: BTC, onchain_fee_sat: 1_000, ..Default::default() });
    (0..2).for_each(|_| world.show_order(order.clone()).unwrap());
    stopped_by("loss-bound", sign_funding(&world, other));
    sign_funding(&world, ordered).unwrap();
    stopped_by("loss-bound", sign_funding(&world, again));
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
    world.spend_coin(0, 0).unwrap();
    assert!(world.status().loss.unwrap().lost_today_sat > 0);
}

#[test]
fn he_makes_the_commitments_of_many_channels_all_fee() {
    for side in [OURS, THEIRS] {
        let mut world = bounded();
        set_bound(&mut world, 5_000_000);
        let [one, other] = [(); 2].map(|()| world.open(true, true, BTC, 0));
        for of in [one, other] {
            world.agree(of, often(50, |terms| terms.gives(1_000).incoming(1, 400))).unwrap();
        }
        world.agree(one, |terms| terms.feerate(250_000)).unwrap();
        stopped_by("loss-bound", world.commit(other, side, |terms| terms.feerate(250_000)));
        stopped_by("loss-bound", world.commit(one, side, often(60, |terms| terms.incoming(1, 400))));
        // A close makes no room before the next day.
        world.publish(one, OURS, 2).unwrap();
        world.wait(10);
        stopped_by("loss-bound", world.commit(other, side, |terms| terms.feerate(250_000)));
        world.move_clock(24);
        world.wait(1);
        world.commit(other, side, |terms| terms.feerate(250_000)).unwrap();
    }
}

#[test]
fn he_moves_our_balance_to_a_peer_whose_revoked_commitment_is_not_worth_a_penalty() {
    let mut world = bounded();
    set_bound(&mut world, 1_000_000);
    let (payer, payee) = (world.channel(0, 900_000), world.channel(BTC, BTC));
    world.agree(payer, often(50, |terms| terms.incoming(1, 18_000))).unwrap();
    world.agree(payer, often(50, |terms| terms.fails(1))).unwrap();
    world.agree(payer, |terms| terms.incoming(2, 900_000)).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(2, 900_000)));
    world.agree(payee, |terms| terms.outgoing(2, 300_000)).unwrap();
}

#[test]
fn he_publishes_a_revoked_commitment_that_is_all_htlcs() {
    let mut world = bounded();
    let of = world.channel(0, 10 * BTC);
    let add = |terms: Terms, payment| terms.incoming(payment, BTC / 2).until(HEIGHT + 100);
    world.agree(of, |terms| (1..=20).fold(terms, add)).unwrap();
    (1..=20).for_each(|payment| world.agree(of, |terms| terms.claimed(payment)).unwrap());
    let stored = |world: &World| {
        let records = world.store.read(0).unwrap().records.into_iter();
        records.filter(|(name, _)| matches!(name, Name::Revoked(..))).map(|(_, sealed)| sealed.len()).sum::<usize>()
    };
    // Two records, and 42 bytes for each HTLC.
    assert_eq!(stored(&world), 2 * 42 + 20 * 42);
    world.restart();
    world.publish(of, THEIRS, 1).unwrap();
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!((world.unspent_htlcs(of).len(), world.deadline("breach"), stored(&world)), (0, None, 2 * 42));
}

/// Not a theft. The operator sets a bound that the node exceeds already.
#[test]
fn payments_in_flight_end_and_peers_meet_no_refusal_beyond_the_bound() {
    let mut world = World::new(None);
    let (payer, payee, third) = (world.channel(0, BTC), world.open(true, true, BTC, 0), world.channel(0, BTC));
    world.agree(payer, |terms| terms.incoming(1, BOUND).incoming(2, BOUND)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, BOUND)).unwrap();
    set_bound(&mut world, 100_000);
    assert!(used_sat(&world) > BOUND && !may_forward(&world, [payer, payee], 2, BOUND));
    world.update(payee, OURS, |terms| terms.outgoing(1, BOUND)).unwrap();
    world.agree(third, often(50, |terms| terms.incoming(1, BOUND / 50).feerate(62_500))).unwrap();
    // But those cannot replace the cover.
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    world.agree(third, often(50, |terms| terms.fails(1))).unwrap();
    world.agree(payee, often(50, |terms| terms.incoming(3, 20_000).feerate(25_000))).unwrap();
    world.agree(payee, often(50, |terms| terms.claimed(3))).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
    stopped_by("loss-bound", world.spend_coin(0, 0));
    world.close(payee, BTC - BOUND + 50 * 20_000, 10_000).unwrap();
}

/// Not a theft. The node has no bound, and the peer's channel no anchors.
#[test]
fn a_peer_lowers_its_rate_during_all_forwards_that_the_signer_has_agreed_to() {
    let mut world = World::new(Some(1_000_000));
    watch(&world, BTC, 3);
    let (payer, payee) = (world.open(false, false, 0, BTC), world.channel(BTC, 0));
    for payment in 1..=5 {
        world.agree(payer, |terms| terms.feerate(2_500).incoming(payment, 300_000)).unwrap();
        assert_eq!(may_forward(&world, [payer, payee], payment, 300_000), payment <= 2);
        world.agree(payee, often((payment <= 2).into(), |terms| terms.outgoing(payment, 300_000))).unwrap();
    }
    world.agree(payer, |terms| terms.feerate(253)).unwrap();
}

/// Not a theft. The operator has allowed the peer 80 HTLCs, and the bound is used up.
#[test]
fn a_peer_fills_all_slots_that_it_was_given() {
    let (mut world, mut keys_id) = (bounded(), [1; 32]);
    keys_id[16..24].copy_from_slice(b"htlcs=\0\x50");
    let of = world.register(Channel::new(&world.keys, keys_id, true, true, BTC, 0)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.order_channel(BTC).unwrap();
    sign_funding(&world, of).unwrap();
    world.fund(of);
    world.agree(of, |terms| terms.gives(100_000)).unwrap();
    set_bound(&mut world, 100_000);
    assert_eq!(world.status().loss.unwrap().at_risk_sat, 285_100 + 30 * 4_300);
    world.agree(of, often(80, |terms| terms.incoming(1, 100))).unwrap();
    stopped_by("loss-bound", world.agree(of, |terms| terms.incoming(1, 100)));
}

/// He would publish them after the spike.
#[test]
fn he_raises_commitments_beyond_the_bound_during_a_fee_spike() {
    let mut world = bounded();
    let of = world.open(true, true, BTC, 0);
    world.agree(of, |terms| terms.gives(100_000)).unwrap();
    set_bound(&mut world, 100_000);
    let full = || often(50, |terms| terms.incoming(1, 1_000).feerate(75_000));
    stopped_by("loss-bound", world.agree(of, full()));
    watch(&world, BTC, 300);
    stopped_by("loss-bound", world.agree(of, full()));
    set_bound(&mut world, BOUND);
    world.agree(of, full()).unwrap();
}

/// Not a theft. The next peer is slow, and the reserve is empty.
#[test]
fn the_signer_signs_all_forwards_that_it_has_agreed_to() {
    const SAT: u64 = BOUND / 5;
    let mut world = bounded();
    watch(&world, 0, 3);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| (1..=10).fold(terms, |terms, payment| terms.incoming(payment, SAT))).unwrap();
    let agreed: Vec<u8> = (1..=10).filter(|payment| may_forward(&world, [payer, payee], *payment, SAT)).collect();
    assert_eq!(agreed, [1, 2, 3]);
    world.move_clock(48);
    assert!(!may_forward(&world, [payer, payee], 4, SAT), "a slow peer keeps its room");
    world.agree(payee, |terms| agreed.iter().fold(terms, |terms, payment| terms.outgoing(*payment, SAT))).unwrap();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    assert!(may_forward(&world, [payer, payee], 4, SAT));
}

/// Not a theft.
#[test]
fn a_payment_that_outlasts_its_order_takes_only_its_fees_of_the_bound() {
    let mut world = bounded();
    let of = world.channel(2 * BTC, BTC);
    let idle_sat = used_sat(&world);
    world.order_payment(1, BTC).unwrap();
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    for _ in 0..4 {
        world.wait(1);
        assert_eq!((idle_sat, used_sat(&world) - idle_sat), (285_100, 44_700));
        world.move_clock(24);
    }
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    assert_eq!(used_sat(&world), idle_sat);
}

/// Not a theft.
#[test]
fn one_commitment_settles_an_htlc_and_adds_an_equal_one() {
    let mut world = World::new(Some(0));
    let (payer, payee) = (world.channel(0, 4 * BTC), world.channel(4 * BTC, 0));
    world.agree(payer, often(2, |terms| terms.incoming(1, BTC))).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.claimed(1).outgoing(1, BTC)).unwrap();
    stopped_by("payment-covered", world.agree(payee, |terms| terms.claimed(1).outgoing(1, BTC)));
    world.agree(payer, |terms| terms.claimed(1).incoming(1, BTC)).unwrap();
    world.agree(payee, |terms| terms.claimed(1).outgoing(1, BTC)).unwrap();
    [payee, payer, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
}

/// Not a theft. Preimages and balances are the same whichever way round the parts end.
#[test]
fn parts_of_two_payments_end_both_ways_in_one_commitment() {
    let [fails, claimed] = [Terms::fails, Terms::claimed];
    for [first, second] in [[fails, claimed], [claimed, fails]] {
        let mut world = World::new(Some(0));
        let [one, other, payee] = [(); 3].map(|()| world.channel(BTC, BTC));
        for (payer, payment) in [(one, 1), (other, 2)] {
            world.agree(payer, |terms| terms.incoming(payment, 10_000).incoming(payment, 90_000)).unwrap();
            world.agree(payee, |terms| terms.outgoing(payment, 10_000).outgoing(payment, 90_000)).unwrap();
        }
        world.agree(payee, |terms| first(second(second(first(terms, 1), 1), 2), 2)).unwrap();
        world.agree(one, |terms| second(first(terms, 1), 1)).unwrap();
        world.agree(other, |terms| first(second(terms, 2), 2)).unwrap();
    }
}

/// Not a theft. A stranger sends many HTLCs with the hash of a forward that has settled.
#[test]
fn many_htlcs_fail_although_their_preimage_is_known() {
    for (settled, step) in [(0, 7_919), (2, 7_919), (8, 0)] {
        let mut world = World::new(Some(0));
        let of = world.channel(BTC, BTC);
        let parts = |terms: Terms| (0..20).fold(terms, |terms, i: u64| terms.incoming(1, 999 + i * i * step));
        world.agree(of, parts).unwrap();
        world.agree(of, |terms| terms.claimed(1)).unwrap();
        let (claim, fail) = (often(settled, |terms| terms.claimed(1)), often(19 - settled, |terms| terms.fails(1)));
        world.agree(of, |terms| fail(claim(terms))).unwrap();
    }
}

/// Not a theft. A signer that hung decides what another one has answered long ago.
#[test]
fn a_refusal_that_came_second_pages_nobody() {
    let mut world = World::new(Some(0));
    let of = world.channel(2 * BTC, 0);
    let what = v1::approve_request::What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: BTC * 1000 });
    let order = Some(world.signed_payment(1, BTC));
    let approval = v1::ApproveRequest { term: 1, order, what: Some(what), ..Default::default() };
    world.signer().approve(&replica(), approval.clone()).unwrap();
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();

    let (signer, open) = (world.signer(), &world.channels[of]);
    let terms = |number: usize| &open.signed[0][number].terms;
    stopped_by("payment-covered", signer.approve(&replica(), approval).map(drop));
    let signed = signer.sign_counterparty_commitment(&replica(), open.channel.signing(1, terms(1)));
    stopped_by("commitment-number", signed.map(drop));
    let calls = [
        v1::step::Call::ValidateHolderCommitment(open.channel.validating(1, terms(1))),
        v1::step::Call::SignCounterpartyCommitment(open.channel.signing(2, terms(2))),
    ];
    let steps = calls.map(|call| v1::Step { call: Some(call) }).into();
    signer.advance(&replica(), v1::AdvanceRequest { term: 1, steps, ..Default::default() }).unwrap();
    assert_eq!(world.status().refusals.values().sum::<u64>(), 0);

    // None of these can have been answered before.
    let mut other_point = open.channel.signing(2, terms(0));
    other_point.commitment.as_mut().unwrap().number = 0;
    for request in [open.channel.signing(9, terms(2)), open.channel.signing(1, terms(2)), other_point] {
        signer.sign_counterparty_commitment(&replica(), request).unwrap_err();
    }
    let mut forged = open.channel.validating(1, terms(1));
    forged.commitment.as_mut().unwrap().to_broadcaster_sat -= 1;
    signer.validate_holder_commitment(&replica(), forged).unwrap_err();
    assert_eq!(world.status().refusals.values().sum::<u64>(), 4);

    // Nor can these, although their points and signatures are right, and the records have forgotten their numbers.
    signer.sign_counterparty_commitment(&replica(), open.channel.signing(0, terms(2))).unwrap_err();
    let call = Some(v1::step::Call::ValidateHolderCommitment(open.channel.validating(1, terms(2))));
    signer
        .advance(&replica(), v1::AdvanceRequest { term: 1, steps: vec![v1::Step { call }], ..Default::default() })
        .unwrap();
    assert_eq!(world.status().refusals.values().sum::<u64>(), 6);
}

#[test]
fn he_fetches_receipts_the_day_after_he_has_burnt_the_payments() {
    burns_payments(false);
}

#[test]
fn he_keeps_the_accounts_of_burnt_payments_open_until_the_next_day() {
    burns_payments(true);
}

fn burns_payments(keeps_open: bool) {
    const SAT: u64 = 900_000;
    let receipted_sat = |world: &World| {
        let request = v1::SignReceiptsRequest { term: 1, payment_hashes: (2..6).map(hash_of).collect() };
        let answer = world.signer().sign_receipts(&replica(), request).unwrap();
        answer.receipts.iter().map(|receipt| receipt.amount_msat / 1000).sum::<u64>()
    };
    let mut world = bounded();
    set_bound(&mut world, 1_200_000);
    let channels = [(); 4].map(|()| world.channel(0, SAT));
    let (aside, kept) = (world.channel(0, 10_000), (3..6).filter(|_| keeps_open));
    for payment in kept.clone() {
        world.agree(aside, |terms| terms.incoming(payment, 1)).unwrap();
    }
    for (payment, of) in (2..).zip(channels) {
        world.agree(of, often(50, |terms| terms.incoming(1, SAT / 50))).unwrap();
        world.agree(of, often(50, |terms| terms.fails(1))).unwrap();
        world.agree(of, |terms| terms.incoming(payment, SAT)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
    }
    assert_eq!(receipted_sat(&world), 0);
    for of in &channels[1..] {
        world.publish(*of, THEIRS, 1).unwrap();
    }
    world.ignore_alarms(10);
    world.move_clock(24);
    world.ignore_alarms(1);
    for payment in kept {
        world.agree(aside, |terms| terms.fails(payment)).unwrap();
    }
    assert_eq!(receipted_sat(&world), SAT, "only the open channel still has its payment");
}
