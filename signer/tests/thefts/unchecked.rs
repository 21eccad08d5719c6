//! The thief raises the risk by a step that adds no outgoing HTLC, or lets time raise it.

use super::{
    bound::{BTC, bounded, often, used_sat},
    places::ordered,
    script::stopped_by,
    world::{THEIRS, World},
};

/// The commitment's own fee falls, but its child would have to pay for more outputs.
#[test]
fn he_trades_the_fee_rate_of_a_commitment_for_more_htlcs() {
    let mut world = bounded();
    let of = ordered(&mut world, 128, 2 * BTC);
    world.agree(of, |terms| terms.gives(200_000)).unwrap();
    world.update(of, THEIRS, often(50, |terms| terms.incoming(9, 400).feerate(50_000))).unwrap();
    world.update(of, THEIRS, |terms| terms.feerate(253)).unwrap();
    stopped_by("loss-bound", world.commit(of, THEIRS, often(79, |terms| terms.incoming(9, 400))));
    world.commit(of, THEIRS, often(78, |terms| terms.incoming(9, 400))).unwrap();
}

/// The ledger forgets at midnight that the allowance has paid, and a reservation expires.
#[test]
fn he_lets_a_payment_from_the_allowance_become_a_forward() {
    for is_approved in [false, true] {
        let mut world = bounded();
        let of = world.channel(BTC, BTC);
        if is_approved {
            world.approve(2, 1_000_000, None).unwrap();
        }
        world.agree(of, |terms| terms.outgoing(2, 1_000_000)).unwrap();
        let admitted_sat = world.status().loss.unwrap().at_risk_sat;
        for _ in 0..7 {
            wait_hours(&mut world, 10 * 24);
            assert_eq!(used_sat(&world), admitted_sat);
        }
    }
}

/// The allowance gets its loan back, although the claims' fees take most of what has come in.
#[test]
fn he_returns_a_rebalance_in_small_parts_on_the_chain() {
    const SAT: u64 = 300_000;
    let mut world = bounded();
    let (from, to) = (world.channel(BTC, 0), world.channel(0, BTC));
    world.invoice(1).unwrap();
    world.order_payment(1, SAT).unwrap();
    world.approve(1, SAT, None).unwrap();
    world.agree(from, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(to, often(10, |terms| terms.incoming(1, SAT / 10))).unwrap();
    world.agree(from, |terms| terms.claimed(1)).unwrap();
    world.publish(to, THEIRS, 1).unwrap();
    world.overpaid_sat = 17_500;
    world.mine(world.signed_claims(to, |_| true).into_iter().map(Result::unwrap).collect());
    world.ignore_alarms(6);
    let status = world.status();
    let lost_sat = status.loss.unwrap().lost_today_sat;
    assert_eq!(status.spent_today_sat, 0);
    assert_eq!(lost_sat, 10 * 17_700);
}

fn wait_hours(world: &mut World, hours: i64) {
    world.move_clock(hours);
    world.ignore_alarms(1);
}
