//! The thief adds HTLCs to a payment whose account is open, when it is too late to defend them. The allowance is 0.

use super::{
    bound::{BOUND, set_bound},
    channel::Terms,
    script::{IN, OUT, stopped_by},
    world::{OURS, THEIRS, World},
};

const SAT: u64 = 10_000_000;

/// A forward in both of its channels. An HTLC of 1 satoshi in a third one keeps its account open.
fn forwarding() -> (World, usize, usize) {
    let mut world = World::new(Some(0));
    let (payer, payee, third) = (world.channel(0, 101 * SAT), world.channel(100 * SAT, 0), world.channel(0, SAT));
    world.agree(third, |terms| terms.incoming(1, 1).until(IN + 1000)).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    (world, payer, payee)
}

#[test]
fn he_repeats_a_settled_forward_just_before_it_expires() {
    let (mut world, payer, payee) = forwarding();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    world.ignore_alarms(IN - 7 - world.height());
    let often = |change: fn(Terms) -> Terms| move |terms| (0..99).fold(terms, |terms, _| change(terms));
    world.agree(payer, often(|terms| terms.incoming(1, SAT))).unwrap();
    stopped_by("htlc-expiry", world.agree(payee, often(|terms| terms.outgoing(1, SAT))));
    stopped_by("payment-expiry", world.agree(payee, |terms| terms.outgoing(1, SAT).until(IN + 100)));
    world.ignore_alarms(1);
    world.agree(payer, often(|terms| terms.fails(1))).unwrap();
}

#[test]
fn he_covers_a_late_forward_with_a_settled_htlc_and_the_settled_one_with_an_expiring_htlc() {
    let (mut world, payer, payee) = forwarding();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    world.ignore_alarms(IN - 7 - world.height());
    stopped_by("payment-expiry", world.agree(payee, |terms| terms.outgoing(1, SAT).until(IN + 100)));
}

#[test]
fn he_repeats_an_expired_htlc_that_one_side_still_has() {
    for side in [OURS, THEIRS] {
        let (mut world, payer, payee) = forwarding();
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.ignore_alarms(OUT - world.height());
        stopped_by("htlc-expiry", world.commit(payee, side, |terms| terms.outgoing(1, SAT)));
        world.update(payee, side, |terms| terms.claimed(1)).unwrap();
        stopped_by("htlc-expiry", world.commit(payee, side, |terms| terms.outgoing(1, SAT)));
    }
}

#[test]
fn he_revives_htlcs_that_only_our_commitment_has_settled() {
    let (mut world, payer, payee) = forwarding();
    [payee, payer].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
    world.update(payer, OURS, |terms| terms.incoming(1, SAT)).unwrap();
    world.update(payer, OURS, |terms| terms.claimed(1)).unwrap();
    world.ignore_alarms(IN - 7 - world.height());
    for side in [OURS, THEIRS] {
        world.update(payer, side, |terms| terms.incoming(1, SAT)).unwrap();
    }
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT).until(IN + 100)));
}

/// Not a theft. A peer repeats an early HTLC when the forward has lost its cover, and the node fails it.
#[test]
fn a_stray_that_equals_an_earlier_htlc_fails_freely() {
    let (mut world, ..) = forwarding();
    let other = world.channel(0, SAT);
    world.agree(other, |terms| terms.incoming(1, SAT / 4).until(IN + 1000)).unwrap();
    world.ignore_alarms(IN - 6 - world.height());
    world.agree(other, |terms| terms.incoming(1, SAT / 4).until(IN + 1000)).unwrap();
    world.agree(other, |terms| terms.fails(1)).unwrap();
}

/// Not a theft. Two forwards share a hash. The first is paid, and its cover goes with its channel. Then the second fails.
#[test]
fn an_htlc_fails_freely_after_a_closed_channel_has_covered_its_twin() {
    for (close, sat) in [("forced", 300), ("forced", 5_000), ("breach", SAT), ("cooperative", SAT)] {
        let mut world = World::new(Some(0));
        set_bound(&mut world, BOUND);
        let [hostile, honest, payee] = [(); 3].map(|()| world.channel(3 * SAT, 3 * SAT));
        world.agree(hostile, |terms| terms.incoming(1, sat)).unwrap();
        world.agree(honest, |terms| terms.incoming(1, SAT + 100).until(IN + 200)).unwrap();
        world.agree(payee, |terms| terms.outgoing(1, sat).outgoing(1, SAT).until(OUT + 200)).unwrap();
        world.agree(payee, |terms| terms.claimed(1)).unwrap();
        match close {
            "forced" => world.publish(hostile, THEIRS, 1).unwrap(),
            "breach" => world.publish(hostile, THEIRS, 0).and_then(|()| world.punish(hostile)).unwrap(),
            _ => {
                world.agree(hostile, |terms| terms.claimed(1)).unwrap();
                world.mine(vec![world.signed_close(hostile, 4 * SAT, 1_000).unwrap()]);
            }
        }
        world.ignore_alarms(IN - world.height());
        stopped_by("payment-covered", world.agree(honest, |terms| terms.fails(1)));
        [payee, honest].into_iter().for_each(|of| world.agree(of, |terms| terms.fails(1)).expect(close));
        stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, 200).until(OUT + 200)));
        let loss = world.status().loss.unwrap();
        // The signers do not work out what a penalty has brought.
        let lost_sat = if close == "breach" { SAT } else { 0 };
        assert!(loss.lost_today_sat + loss.at_risk_sat < lost_sat + SAT / 5, "{close}: {loss:?}");
    }
}

/// Not a theft. The penalty is still incomplete when the cover in the breached channel expires.
#[test]
fn an_htlc_fails_freely_while_a_penalty_covers_its_twin() {
    let mut world = World::new(Some(0));
    let [hostile, honest, payee] = [(); 3].map(|()| world.channel(3 * SAT, 3 * SAT));
    world.agree(hostile, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(honest, |terms| terms.incoming(1, SAT).until(IN + 200)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT).outgoing(1, SAT).until(OUT + 200)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.publish(hostile, THEIRS, 0).unwrap();
    world.ignore_alarms(IN - world.height());
    stopped_by("payment-covered", world.agree(honest, |terms| terms.fails(1)));
    [payee, honest].into_iter().for_each(|of| world.agree(of, |terms| terms.fails(1)).unwrap());
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, 200).until(OUT + 200)));
}

/// Two forwards share a hash. Nobody times out the first, which is no theft only if that would cost more than it brings.
#[test]
fn an_htlc_fails_freely_after_its_twin_was_not_worth_a_timeout() {
    for sat in [5_000, 60_000] {
        let mut world = World::new(Some(0));
        set_bound(&mut world, BOUND);
        let [payer, honest, closed] = [(); 3].map(|()| world.channel(3 * SAT, 3 * SAT));
        world.agree(payer, |terms| terms.incoming(1, sat)).unwrap();
        world.agree(honest, |terms| terms.incoming(1, SAT).until(IN + 200)).unwrap();
        world.agree(closed, |terms| terms.outgoing(1, sat)).unwrap();
        world.publish(closed, THEIRS, 1).unwrap();
        world.ignore_alarms(IN - 3 - world.height());
        world.agree(payer, |terms| terms.fails(1)).unwrap();
        assert_eq!(world.agree(honest, |terms| terms.fails(1)).is_ok(), sat == 5_000);
    }
}

/// The small HTLCs keep their own cover, but it expires too early for the large one. The peers would get both amounts.
#[test]
fn he_uncovers_a_later_forward_with_htlcs_that_are_not_worth_a_timeout() {
    let mut world = World::new(Some(0));
    set_bound(&mut world, BOUND);
    let [early, late, closed, payee] = [(); 4].map(|()| world.channel(3 * SAT, 3 * SAT));
    world.agree(early, |terms| terms.incoming(1, 100_000)).unwrap();
    world.agree(late, |terms| terms.incoming(1, 100_000).until(IN + 200)).unwrap();
    world.agree(closed, |terms| (0..5).fold(terms, |terms, _| terms.outgoing(1, 20_000))).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 100_000).until(OUT + 200)).unwrap();
    world.publish(closed, THEIRS, 1).unwrap();
    world.ignore_alarms(6);
    stopped_by("payment-expiry", world.agree(late, |terms| terms.fails(1)));
    world.agree(early, |terms| terms.fails(1)).unwrap();
}

/// Each HTLC that expires in the closed channel excuses only the fee of its own claim.
#[test]
fn he_lets_the_cover_in_a_closed_channel_expire_block_by_block() {
    const PARTS: u32 = 20;
    let mut world = World::new(Some(0));
    set_bound(&mut world, BOUND);
    let [closed, payer, payee] = [(); 3].map(|()| world.channel(3 * SAT, 3 * SAT));
    let part = |terms: Terms, later| terms.incoming(1, SAT / u64::from(PARTS)).until(IN + later);
    world.agree(closed, |terms| (0..PARTS).fold(terms, part)).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT).until(IN + 200)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT).until(OUT + 200)).unwrap();
    world.publish(closed, THEIRS, 1).unwrap();
    while world.height() < IN + PARTS {
        world.ignore_alarms(1);
    }
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
}

/// We could still time the old HTLC out.
#[test]
fn he_renews_a_forward_that_has_lost_its_cover() {
    let (mut world, _, payee) = forwarding();
    world.ignore_alarms(IN - 6 - world.height());
    stopped_by("payment-expiry", world.agree(payee, |terms| terms.fails(1).outgoing(1, SAT).until(IN + 100)));
    world.agree(payee, |terms| terms.fails(1)).unwrap();
}

/// Not a theft. The next peer signs the second part when it has expired, and the first peer sends a third, late.
#[test]
fn equal_parts_end_freely_among_slow_and_hostile_peers() {
    let [fails, claimed] = [Terms::fails, Terms::claimed];
    for (end, is_late_one_first) in [(fails, true), (fails, false), (claimed, true), (claimed, false)] {
        let (mut world, payer, payee) = forwarding();
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.update(payee, THEIRS, |terms| terms.outgoing(1, SAT)).unwrap();
        world.ignore_alarms(IN - 39 - world.height());
        world.restart();
        world.update(payee, OURS, |terms| terms.outgoing(1, SAT)).unwrap();
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        let mut steps = [(payer, fails), (payee, end), (payer, end), (payee, end), (payer, end)];
        steps[..3].rotate_left(usize::from(!is_late_one_first));
        steps.into_iter().for_each(|(of, end)| world.agree(of, |terms| end(terms, 1)).unwrap());
    }
}
