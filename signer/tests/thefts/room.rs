//! No thefts: the replica is honest, and the signer signs all that it has agreed to and all that peers can force.

use holdfast_proto::signer::v1;

use super::{
    bound::{BOUND, BTC, as_installed, bounded, may_forward, often, replica, set_bound, used_sat},
    channel::Terms,
    script::{IN, hash_of, stopped_by},
    world::{OURS, THEIRS, World},
};

/// The operator sets a bound that the node exceeds already.
#[test]
fn payments_in_flight_end_and_peers_meet_no_refusal_beyond_the_bound() {
    let mut world = World::new(None);
    let (payer, payee, third) = (world.channel(0, BTC), world.open(true, true, BTC, 0), world.channel(0, BTC));
    world.agree(payee, |terms| terms.feerate(50_000)).unwrap();
    world.agree(payer, |terms| terms.incoming(1, BOUND).incoming(2, BOUND)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, BOUND)).unwrap();
    set_bound(&mut world, 100_000);
    assert!(used_sat(&world) == BOUND && !may_forward(&world, [payer, payee], 2, BOUND));
    world.update(payee, OURS, |terms| terms.outgoing(1, BOUND)).unwrap();
    world.agree(third, often(50, |terms| terms.incoming(1, BOUND / 50).feerate(62_500))).unwrap();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    world.agree(third, often(50, |terms| terms.fails(1))).unwrap();
    world.agree(payee, often(50, |terms| terms.incoming(3, 20_000))).unwrap();
    world.agree(payee, often(50, |terms| terms.claimed(3))).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
    assert_eq!(used_sat(&world), 0);
    world.close(payee, BTC - BOUND + 50 * 20_000, 5_000).unwrap();
}

/// The peer's channel has no anchors.
#[test]
fn a_peer_lowers_its_rate_during_all_forwards_that_the_signer_has_agreed_to() {
    let mut world = bounded();
    set_bound(&mut world, 700_000);
    let (payer, payee) = (world.open(false, false, 0, BTC), world.channel(BTC, 0));
    for payment in 1..=5 {
        world.agree(payer, |terms| terms.feerate(2_500).incoming(payment, 300_000)).unwrap();
        assert_eq!(may_forward(&world, [payer, payee], payment, 300_000), payment <= 2);
        world.agree(payee, often((payment <= 2).into(), |terms| terms.outgoing(payment, 300_000))).unwrap();
    }
    world.agree(payer, |terms| terms.feerate(253)).unwrap();
}

/// The next peer is slow, and the reserve is empty.
#[test]
fn the_signer_signs_all_forwards_that_it_has_agreed_to() {
    const SAT: u64 = BOUND / 8;
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| (1..=10).fold(terms, |terms, payment| terms.incoming(payment, SAT))).unwrap();
    let agreed: Vec<u8> = (1..=10).filter(|payment| may_forward(&world, [payer, payee], *payment, SAT)).collect();
    assert_eq!(agreed, [1, 2, 3, 4, 5, 6, 7]);
    world.move_clock(48);
    assert!(!may_forward(&world, [payer, payee], 8, SAT), "a slow peer keeps its room");
    world.agree(payee, |terms| agreed.iter().fold(terms, |terms, payment| terms.outgoing(*payment, SAT))).unwrap();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    assert!(may_forward(&world, [payer, payee], 8, SAT));
}

#[test]
fn a_payment_that_outlasts_its_order_takes_no_room() {
    let mut world = bounded();
    let of = world.channel(2 * BTC, BTC);
    let idle_sat = used_sat(&world);
    world.order_payment(1, BTC).unwrap();
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    for _ in 0..4 {
        world.wait(1);
        assert_eq!((idle_sat, used_sat(&world) - idle_sat), (0, 0));
        world.move_clock(24);
    }
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    assert_eq!(used_sat(&world), idle_sat);
}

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

/// Preimages and balances are the same whichever way round the parts end.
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

/// A stranger sends many HTLCs with the hash of a forward that has settled.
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

/// A signer that hung decides what another one has answered long ago.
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
fn htlcs_with_the_hash_of_a_held_forward_take_no_room_from_an_agreed_one() {
    const SAT: u64 = 6_500_000;
    let mut world = bounded();
    let [payer, holder, payee] = [(); 3].map(|()| world.channel(2 * BTC, 2 * BTC));
    let strangers = [(); 3].map(|()| world.channel(0, BTC));
    world.agree(payer, |terms| terms.incoming(1, 3_000_000).incoming(2, SAT)).unwrap();
    world.agree(holder, |terms| terms.outgoing(1, 3_000_000)).unwrap();
    assert!(may_forward(&world, [payer, payee], 2, SAT));
    let before_sat = used_sat(&world);
    for of in strangers {
        world.agree(of, often(50, |terms| terms.incoming(1, 41_000).until(IN + 1))).unwrap();
    }
    assert_eq!(used_sat(&world), before_sat);
    world.agree(payee, |terms| terms.outgoing(2, SAT)).unwrap();
    for of in strangers {
        world.agree(of, often(50, |terms| terms.fails(1))).unwrap();
    }
}

/// The node cannot give up these claims, and LDK cannot take the forward back.
#[test]
fn claims_after_a_peers_close_take_no_room_from_an_agreed_forward() {
    let mut world = bounded();
    world.overpaid_sat = 17_500;
    set_bound(&mut world, 900_000);
    let [payer, payee, closing] = [(); 3].map(|()| world.channel(BTC, BTC));
    world.agree(payer, |terms| terms.incoming(1, 300_000)).unwrap();
    assert!(may_forward(&world, [payer, payee], 1, 300_000));
    world.agree(closing, often(32, |terms| terms.incoming(2, 50_000))).unwrap();
    world.publish(closing, THEIRS, 1).unwrap();
    world.mine(world.signed_claims(closing, |_| true).into_iter().map(Result::unwrap).collect());
    world.wait(6);
    assert_eq!(used_sat(&world), 300_000);
    world.agree(payee, |terms| terms.outgoing(1, 300_000)).unwrap();
    assert_eq!(world.receipt_sat(2), 32 * 50_000);
}

#[test]
fn the_metrics_show_the_bound_its_use_and_declined_forwards() {
    let mut world = as_installed();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    assert!(forward(&mut world, [payer, payee], 1, 1_000_000) && !forward(&mut world, [payer, payee], 2, BOUND));
    let text = world.signer().metrics_text(std::time::SystemTime::now());
    for line in ["loss_bound_sat 25000000", "loss_bound_used_sat 1000000", "forwards_declined_total 1"] {
        assert!(text.contains(&format!("holdfast_signer_{line}\n")), "{text}");
    }
}

/// An honest node forwards an HTLC, if the signer agrees. Otherwise, it fails it.
fn forward(world: &mut World, [from, to]: [usize; 2], payment: u8, sat: u64) -> bool {
    world.agree(from, |terms| terms.incoming(payment, sat)).unwrap();
    let is_agreed = may_forward(world, [from, to], payment, sat);
    match is_agreed {
        true => world.agree(to, |terms| terms.outgoing(payment, sat)).unwrap(),
        false => world.agree(from, |terms| terms.fails(payment)).unwrap(),
    }
    is_agreed
}

/// The same, and the forward settles in both channels.
fn pass_through(world: &mut World, [from, to]: [usize; 2], payment: u8, sat: u64) {
    if forward(world, [from, to], payment, sat) {
        [to, from].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(payment)).unwrap());
    }
    world.ignore_alarms(1);
}

/// Every channel that the hash has left through could count the held amount again.
#[test]
fn a_held_forward_counts_once_although_its_hash_has_settled_in_other_channels() {
    const SAT: u64 = 2_000_000;
    let mut world = bounded();
    let [payer, keeper] = [(); 2].map(|()| world.channel(0, BTC));
    let (holder, payees) = (world.channel(BTC, 0), [(); 3].map(|()| world.channel(BTC, 0)));
    assert!(forward(&mut world, [keeper, holder], 1, 1_000));
    world.agree(payer, |terms| terms.incoming(1, SAT - 1)).unwrap();
    assert!(may_forward(&world, [payer, holder], 1, SAT - 1));
    payees.into_iter().for_each(|payee| assert!(forward(&mut world, [payer, payee], 1, SAT)));
    for payee in payees {
        world.agree(payee, |terms| terms.claimed(1)).unwrap();
        world
            .agree(payer, |mut terms| {
                terms.htlcs.sort_by_key(|htlc| htlc.sat != SAT);
                terms.claimed(1)
            })
            .unwrap();
    }
    world.ignore_alarms(1);
    world.agree(holder, |terms| terms.outgoing(1, SAT - 1)).unwrap();

    let before_sat = used_sat(&world);
    world.ignore_alarms(1);
    assert_eq!(used_sat(&world), before_sat);
    assert!(before_sat < 2 * SAT, "{before_sat}sat are in use");
}

/// The peer holds 1,000 satoshi, and sends the same 50,000 round and round under their hash.
#[test]
fn settled_forwards_take_no_room_while_a_small_one_keeps_their_account_open() {
    let mut world = bounded();
    set_bound(&mut world, 5_000_000);
    let [payer, payee, keeper, holder] = [(); 4].map(|()| world.channel(BTC, BTC));
    assert!(forward(&mut world, [keeper, holder], 1, 1_000));
    let idle_sat = used_sat(&world);
    (0..60).for_each(|_| pass_through(&mut world, [payer, payee], 1, 50_000));
    world.move_clock(48);
    world.ignore_alarms(288);
    let used_sat = used_sat(&world);
    assert!(
        forward(&mut world, [payer, payee], 2, 100_000),
        "only 1,000sat are in flight, but the sum has risen from {idle_sat}sat to {used_sat}sat"
    );
}
