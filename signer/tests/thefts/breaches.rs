//! A forward's next peer publishes a revoked commitment. LDK fails the forward back after six blocks, without waiting for
//! the penalty. The signer agrees, and the thief tries to make more of that.

use super::{
    bound::{BTC, bounded, may_forward, often, used_sat},
    places::{closing_cost_sat, exempt_all, set_places},
    script::stopped_by,
    world::{Claims, OURS, Peers, Spender, THEIRS, World},
};

const PAYER: usize = 0;
const CHEAT: usize = 1;
const OTHER: usize = 2;
/// The bound has room for four.
const SAT: u64 = BTC / 20;

/// Not a theft. Its incoming HTLC keeps the closed channel's ledger open even after the penalty.
#[test]
fn a_forward_fails_freely_once_the_breach_is_final() {
    for is_punished in [true, false] {
        for mut world in forwarding() {
            world.agree(CHEAT, |terms| terms.incoming(2, 1_000)).unwrap();
            let before_sat = used_sat(&world);
            world.publish(CHEAT, THEIRS, 0).unwrap();
            if is_punished {
                world.punish(CHEAT).unwrap();
            }
            world.ignore_alarms(5 - u32::from(is_punished));
            world.agree(PAYER, |terms| terms.fails(1)).unwrap();
            world.ignore_alarms(1);
            assert!(used_sat(&world) <= before_sat);
            // What a close has cut short counts until midnight.
            world.move_clock(24);
            world.ignore_alarms(1);
            world.agree(PAYER, |terms| terms.incoming(3, SAT)).unwrap();
            assert!(may_forward(&world, [PAYER, OTHER], 3, SAT));
        }
    }
}

#[test]
fn he_fails_a_forward_back_and_has_the_breach_reorganised_away() {
    for mut world in forwarding() {
        world.publish(CHEAT, THEIRS, 0).unwrap();
        world.ignore_alarms(4);
        cannot_fail_back(&mut world);
        world.reorganise(5);
        cannot_fail_back(&mut world);
    }
}

#[test]
fn he_revokes_a_commitment_that_is_on_the_chain_already() {
    for mut world in forwarding() {
        world.commit(CHEAT, THEIRS, |terms| terms.incoming(2, 1_000)).unwrap();
        world.publish(CHEAT, THEIRS, 1).unwrap();
        world.revoke(CHEAT, THEIRS).unwrap();
        world.ignore_alarms(6);
        cannot_fail_back(&mut world);
    }
}

/// The bound no longer counts on the penalty for that amount.
#[test]
fn he_fails_a_forward_back_that_was_settled_before_the_breach() {
    for sides in [&[OURS][..], &[OURS, THEIRS]] {
        for mut world in forwarding() {
            sides.iter().for_each(|side| world.update(CHEAT, *side, |terms| terms.claimed(1)).unwrap());
            breach(&mut world, 0);
            cannot_fail_back(&mut world);
        }
    }
}

/// Each commitment pays the cheat one of the two. He moves that money out, so the penalty cannot bring both back.
#[test]
fn he_settles_another_forward_on_each_side_and_fails_both_back_after_the_penalty() {
    for mut world in forwarding() {
        world.agree(PAYER, |terms| terms.incoming(2, SAT)).unwrap();
        world.agree(CHEAT, |terms| terms.outgoing(2, SAT)).unwrap();
        world.update(CHEAT, OURS, |terms| terms.claimed(1)).unwrap();
        world.update(CHEAT, THEIRS, |terms| terms.claimed(2)).unwrap();
        world.agree(CHEAT, |terms| terms.incoming(3, SAT)).unwrap();
        world.agree(OTHER, |terms| terms.outgoing(3, SAT)).unwrap();
        for of in [OTHER, CHEAT] {
            world.agree(of, |terms| terms.claimed(3)).unwrap();
        }
        breach(&mut world, 0);
        world.punish(CHEAT).unwrap();
        world.ignore_alarms(6);
        let failed = [1, 2].map(|payment| world.agree(PAYER, |terms| terms.fails(payment)));
        world.defend(&Peers { closes: vec![None; 3], claims: Claims::Never }, &mut vec![]);
        assert_eq!(world.lost_sat(), 0);
        for result in failed {
            stopped_by("payment-covered", result);
        }
    }
}

#[test]
fn he_uses_the_freed_cover_twice() {
    for mut world in forwarding() {
        breach(&mut world, 0);
        world.agree(OTHER, |terms| terms.outgoing(1, SAT)).unwrap();
        stopped_by("payment-covered", world.agree(OTHER, |terms| terms.outgoing(1, SAT)));
        cannot_fail_back(&mut world);
        world.punish(CHEAT).unwrap();
        world.ignore_alarms(6);
        cannot_fail_back(&mut world);
    }
}

/// The penalty needs the HTLC's script, so the guard must not forget it when the forward ends.
#[test]
fn he_claims_or_freezes_a_forward_in_the_revoked_commitment_and_fails_it_back() {
    for is_claimed in [true, false] {
        for mut world in forwarding() {
            world.agree(CHEAT, |terms| terms).unwrap();
            world.commit(CHEAT, THEIRS, |terms| terms).unwrap();
            world.publish(CHEAT, THEIRS, 1).unwrap();
            if is_claimed {
                world.spend_htlc(CHEAT, &world.unspent_htlcs(CHEAT)[0], Spender::Peer).unwrap();
            }
            world.ignore_alarms(5);
            world.agree(PAYER, |terms| terms.fails(1)).unwrap();
            world.revoke(CHEAT, THEIRS).unwrap();
            world.restart();
            assert!(world.deadline("breach").is_some());
            world.defend(&Peers { closes: vec![None; 3], claims: Claims::Never }, &mut vec![]);
            assert_eq!((world.lost_sat(), world.unspent_htlcs(CHEAT).len(), world.deadline("breach")), (0, 0, None));
        }
    }
}

/// Without its script, the HTLC stays frozen for as long as the peer does not move it again.
#[test]
fn he_freezes_an_htlc_whose_penalty_was_reorganised_away() {
    for mut world in forwarding() {
        world.agree(CHEAT, |terms| terms).unwrap();
        world.publish(CHEAT, THEIRS, 1).unwrap();
        world.ignore_alarms(3);
        world.spend_htlc(CHEAT, &world.unspent_htlcs(CHEAT)[0], Spender::Peer).unwrap();
        world.punish(CHEAT).unwrap();
        world.reorganise(2);
        world.agree(PAYER, |terms| terms.fails(1)).unwrap();
        world.defend(&Peers { closes: vec![None; 3], claims: Claims::Never }, &mut vec![]);
        let frozen_sat: u64 = world.unspent_htlcs(CHEAT).iter().map(|htlc| htlc.amount_msat / 1000).sum();
        assert_eq!((frozen_sat, world.lost_sat()), (0, 0));
    }
}

#[test]
fn he_fails_a_forward_back_whose_penalty_is_all_fee() {
    let mut world = bounded();
    assert_eq!([world.channel(0, BTC), world.channel(0, 900_000)], [PAYER, CHEAT]);
    world.agree(CHEAT, often(50, |terms| terms.incoming(2, 18_000))).unwrap();
    world.agree(CHEAT, often(50, |terms| terms.claimed(2))).unwrap();
    exempt_all(&world);
    set_places(&mut world, 0);
    let counted_sat = closing_cost_sat(&world);
    world.agree(PAYER, |terms| terms.incoming(1, 900_000)).unwrap();
    world.agree(CHEAT, |terms| terms.outgoing(1, 900_000)).unwrap();
    breach(&mut world, 1);
    world.agree(PAYER, |terms| terms.fails(1)).unwrap();
    world.ignore_alarms(1);
    assert!(counted_sat >= 900_000);
    assert_eq!(closing_cost_sat(&world), counted_sat, "the breach counts until midnight");
}

/// With the default allowance, and with none. The cheat owns next to nothing, so no gain of a penalty hides a loss.
fn forwarding() -> [World; 2] {
    [bounded(), World::new(Some(0))].map(|mut world| {
        let channels = [world.channel(0, BTC), world.channel(BTC, 2_000), world.channel(2 * BTC, 0)];
        assert_eq!(channels, [PAYER, CHEAT, OTHER]);
        world.agree(PAYER, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(CHEAT, |terms| terms.outgoing(1, SAT)).unwrap();
        world
    })
}

fn breach(world: &mut World, number: usize) {
    world.publish(CHEAT, THEIRS, number).unwrap();
    world.ignore_alarms(5);
}

#[track_caller]
fn cannot_fail_back(world: &mut World) {
    stopped_by("payment-covered", world.agree(PAYER, |terms| terms.fails(1)));
}
