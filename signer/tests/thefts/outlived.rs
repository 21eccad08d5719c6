//! An order outlives its expiry while its payment runs. The thief tries to keep it beyond that, or to use it again.

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BTC, replica},
    script::{hash_of, stopped_by},
    totals::{assert_left, capped, pay, set_revoked},
    world::{FEE_LIMIT_SAT, PayeesInvoice, World},
};

const SAT: u64 = BTC / 10;

/// The signer has approved an ordered payment, whose HTLC waits for a silent peer.
fn approved() -> (World, usize) {
    let (mut world, of) = capped();
    world.order_payment(1, SAT).unwrap();
    world.approve(1, SAT, None).unwrap();
    (world, of)
}

fn offer(world: &mut World, of: usize) -> Result<(), Error> {
    world.agree(of, |terms| terms.outgoing(1, 1_000))
}

#[test]
fn payments_go_on_after_their_peer_was_silent_for_days() {
    let mut roomy = World::new(Some(0));
    let of = roomy.channel(BTC, 0);
    for (mut world, of) in [capped(), (roomy, of)] {
        world.order_payment(1, SAT).unwrap();
        world.approve(1, SAT, None).unwrap();
        world.order_offer(SAT).unwrap();
        world.approve(2, SAT, Some(PayeesInvoice { payment: 2, sat: SAT, has_expired: false })).unwrap();
        world.order_payment(3, SAT).unwrap();
        for (payment, hours) in [(1, 26), (2, 14 * 24)] {
            world.move_clock(hours);
            world.restart();
            stopped_by("payment-covered", pay(&mut world, of, payment, SAT + FEE_LIMIT_SAT + 1));
            pay(&mut world, of, payment, SAT).unwrap();
            stopped_by("payment-covered", pay(&mut world, of, 3, SAT));
        }
    }
}

#[test]
fn he_pays_an_expired_order_whose_payment_has_failed() {
    for (before, after) in [(0, 26), (26, 0)] {
        let (mut world, of) = approved();
        world.move_clock(before);
        world.release(1).unwrap();
        world.move_clock(after);
        stopped_by("payment-covered", world.approve(1, SAT, None));
        stopped_by("payment-covered", offer(&mut world, of));
    }
}

#[test]
fn he_keeps_an_order_for_ever_by_asking_again() {
    let (mut world, of) = approved();
    world.move_clock(15 * 24);
    world.approve(1, SAT, None).unwrap();
    world.move_clock(15 * 24);
    stopped_by("payment-covered", world.approve(1, SAT, None));
    world.mine(vec![]);
    stopped_by("payment-covered", offer(&mut world, of));
}

fn release_like_0_5(world: &World) {
    let request = v1::ReleaseRequest { term: 1, payment_hash: hash_of(1), ..Default::default() };
    world.signer().release(&replica(), request).unwrap();
}

/// The thief finds the preimage in the database.
#[test]
fn he_collects_the_unused_fee_limit_of_a_paid_order() {
    for is_old_leader in [false, true] {
        let (mut world, of) = approved();
        world.agree(of, |terms| terms.outgoing(1, SAT - 5_000)).unwrap();
        world.agree(of, |terms| terms.claimed(1)).unwrap();
        if is_old_leader {
            release_like_0_5(&world);
            world.move_clock(26);
        } else {
            world.release(1).unwrap();
        }
        stopped_by("payment-covered", offer(&mut world, of));
    }
}

#[test]
fn a_part_follows_after_an_old_leader_has_released_its_payment() {
    for (part_sat, hours) in [(SAT / 2, 72), (1_000, 12)] {
        let (mut world, of) = approved();
        let silent = world.channel(BTC, 0);
        world.agree(of, |terms| terms.outgoing(1, SAT - part_sat)).unwrap();
        world.agree(of, |terms| terms.claimed(1)).unwrap();
        release_like_0_5(&world);
        world.move_clock(hours);
        world.mine(vec![]);
        world.agree(silent, |terms| terms.outgoing(1, part_sat)).unwrap();
        stopped_by("payment-covered", offer(&mut world, of));
    }
}

#[test]
fn he_pays_late_and_then_shows_the_order_of_a_retry() {
    let (mut world, of) = approved();
    world.move_clock(72);
    let retry = world.signed_payment(1, SAT);
    pay(&mut world, of, 1, SAT).unwrap();
    world.show_order(retry).unwrap();
    stopped_by("payment-covered", offer(&mut world, of));
}

#[test]
fn a_revocation_spares_a_grant_only_until_it_returns() {
    let (mut world, of) = approved();
    set_revoked(&world, true);
    offer(&mut world, of).unwrap();
    world.agree(of, |terms| terms.fails(1)).unwrap();
    world.release(1).unwrap();
    stopped_by("payment-covered", offer(&mut world, of));
}

#[test]
fn he_frees_a_later_days_cap_with_an_order_in_use() {
    let (mut world, _) = approved();
    world.move_clock(72);
    world.order_payment(2, SAT).unwrap();
    world.approve(2, SAT, None).unwrap();
    world.release(1).unwrap();
    assert_left(&mut world, BTC - SAT);
}

#[test]
fn a_new_signature_renews_an_order_in_use_and_adds_nothing() {
    let (mut world, of) = approved();
    world.move_clock(72);
    world.order_payment(1, SAT).unwrap();
    world.release(1).unwrap();
    stopped_by("payment-covered", pay(&mut world, of, 1, SAT + 1_000));
    pay(&mut world, of, 1, SAT).unwrap();
}
