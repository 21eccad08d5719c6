//! A stranger leaves HTLCs in closed channels, so that those fill the bound and stop our payments.

use super::{
    bound::{BOUND, BTC, bounded, used_sat},
    script::{IN, OUT},
    world::{THEIRS, World},
};

/// The last height that a lock time can name.
const NEVER: u32 = 499_999_999;

/// Six channels close, each with an HTLC of 600 sat, after deposits of nearly the whole bound.
fn abandon_channels(world: &mut World, anchors: bool, expiry: u32) {
    let channels = [(); 6].map(|()| world.open(false, anchors, 0, BOUND / 6));
    for (payment, of) in (10..).zip(channels) {
        world.agree(of, |terms| terms.incoming(payment + 10, BOUND / 7)).unwrap();
        world.agree(of, |terms| terms.claimed(payment + 10).incoming(payment, 600).until(expiry)).unwrap();
        world.publish(of, THEIRS, 2).unwrap();
    }
    world.ignore_alarms(6);
}

fn next_day(world: &mut World, blocks: u32) {
    world.move_clock(24);
    world.ignore_alarms(blocks);
}

#[test]
fn htlcs_that_never_expire_keep_no_closed_channel_counted() {
    for anchors in [true, false] {
        let mut world = bounded();
        world.channel(BTC, 0);
        let own_sat = used_sat(&world);
        abandon_channels(&mut world, anchors, NEVER);
        assert_eq!(used_sat(&world), own_sat);
        next_day(&mut world, 1);
        assert_eq!(used_sat(&world), own_sat);
        world.approve(1, 1_000, None).unwrap();
    }
}

#[test]
fn htlcs_that_may_still_arrive_keep_no_closed_channel_counted() {
    for anchors in [true, false] {
        let mut world = bounded();
        abandon_channels(&mut world, anchors, IN);
        for _ in 0..2 {
            next_day(&mut world, 1);
            world.restart();
            world.ignore_alarms(1);
            assert_eq!(used_sat(&world), 0);
        }
        world.ignore_alarms(IN + 7 - world.height());
        next_day(&mut world, 1);
        assert_eq!(used_sat(&world), 0);
    }
}

/// The output of the forward is not worth a claim, so it stays unspent.
#[test]
fn an_htlc_that_never_expires_keeps_no_forward_with_its_hash_counted() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    world.agree(payer, |terms| terms.incoming(1, 600)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 600)).unwrap();
    world.agree(payee, |terms| terms.incoming(1, 600).until(NEVER)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    world.publish(payee, THEIRS, 2).unwrap();
    while world.height() <= OUT + 2 * 4032 {
        world.ignore_alarms(1000);
    }
    next_day(&mut world, 1);
    assert_eq!(used_sat(&world), 0);
}
