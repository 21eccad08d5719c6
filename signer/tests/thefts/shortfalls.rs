//! Worths that fall unjudged, and the fees of a closed channel's commitment.

use holdfast_proto::signer::v1;

use super::{
    bound::{BOUND, BTC, bounded, often, replica, set_bound},
    kernel::unruled,
    places::{closing_cost_sat, ordered, with_places},
    script::PROBE,
    world::{OURS, Spender, THEIRS, World},
};

/// The next block is on the next day, and the orders of this moment have expired.
fn next_day(world: &mut World) {
    world.move_clock(25);
    world.ignore_alarms(1);
}

/// Leaves a probe of `sat` pending in the returned channel. A forfeited HTLC with its hash has taken its order.
fn probe_without_its_order(world: &mut World, sat: u64) -> usize {
    let (payee, breached) = (world.channel(10 * BTC, 0), world.channel(10 * BTC, 100_000));
    let what = Some(v1::approve_request::What::Probe(vec![PROBE; 64]));
    world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).unwrap();
    world.agree(payee, |terms| terms.outgoing(PROBE, sat)).unwrap();
    // The incoming HTLC keeps the ledger from being cleared.
    world.agree(breached, |terms| terms.outgoing(PROBE, sat).incoming(9, 1_000)).unwrap();
    world.publish(breached, THEIRS, 0).unwrap();
    world.punish(breached).unwrap();
    world.ignore_alarms(6);
    next_day(world);
    payee
}

/// The note of the order leaves out forfeited HTLCs, and the shares count them. So a block lowers the worth unjudged.
#[test]
fn he_swaps_a_probe_that_has_lost_its_order_for_a_forward() {
    const SAT: u64 = 5 * BTC;
    let mut world = bounded();
    let payer = world.channel(0, 10 * BTC);
    let payee = probe_without_its_order(&mut world, SAT + 100_000);
    world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
    let swapped = world.agree(payee, |terms| terms.fails(PROBE).outgoing(2, SAT));
    assert!(swapped.is_err(), "{SAT}sat are forwarded with a bound of {BOUND}sat, and nobody has ordered anything");
}

#[test]
fn he_swaps_a_probe_that_has_lost_its_order_for_a_gift() {
    const SAT: u64 = 5 * BTC;
    let mut world = unruled();
    let payee = probe_without_its_order(&mut world, SAT + 100_000);
    let swapped = world.agree(payee, |terms| terms.fails(PROBE).gives(SAT));
    assert!(swapped.is_err(), "he has taken {SAT}sat with a bound of {BOUND}sat");
}

const DEPOSIT_SAT: u64 = 1_000_000;
/// 300 sat/vB. A commitment with 50 HTLCs pays [`BURNT_SAT`] at this rate.
const DEAR: u32 = 75_000;
const BURNT_SAT: u64 = 729_300;

/// We have funded the first channel, and spent all but 10,000sat. An HTLC in the second keeps the payment from ending.
fn spent_channel_and_keeper(world: &mut World, payment: u8) -> (usize, usize) {
    let (of, keeper) = (ordered(world, 128, 2_010_000), ordered(world, 1, 10_000));
    world.agree(keeper, |terms| terms.gives(1_000)).unwrap();
    world.order_payment(100 + payment, 2_000_000).unwrap();
    world.agree(of, |terms| terms.outgoing(100 + payment, 2_000_000)).unwrap();
    world.agree(of, |terms| terms.claimed(100 + payment)).unwrap();
    world.agree(keeper, |terms| terms.incoming(payment, 600)).unwrap();
    (of, keeper)
}

/// A deposit settles, and pays the fee of our commitment, which confirms. Its 50 HTLCs expire at `expiry`.
fn burn_deposit(world: &mut World, of: usize, payment: u8, expiry: u32) {
    world.agree(of, |terms| terms.incoming(payment, DEPOSIT_SAT)).unwrap();
    world.agree(of, |terms| terms.claimed(payment)).unwrap();
    let crowd = often(50, move |terms| terms.incoming(200 + payment, 2_000).until(expiry));
    // A refusal is as good as a count.
    if world.commit(of, OURS, |terms| crowd(terms).feerate(DEAR)).is_ok() {
        world.publish(of, OURS, 5).unwrap();
    }
}

/// The fee must still count when the ledger has forgotten its HTLCs.
#[test]
fn he_lets_the_htlcs_expire_whose_fee_a_deposit_has_paid() {
    let mut world = with_places(0);
    let (of, keeper) = spent_channel_and_keeper(&mut world, 2);
    let expiry = world.height() + 3;
    burn_deposit(&mut world, of, 2, expiry);
    world.ignore_alarms(6);
    for htlc in world.unspent_htlcs(of) {
        world.spend_htlc(of, &htlc, Spender::Peer).unwrap();
    }
    world.ignore_alarms(6);
    world.agree(keeper, |terms| terms.fails(2)).unwrap();
    assert_eq!(world.receipt_sat(2), DEPOSIT_SAT);
    assert!(world.closed(of).is_some() && closing_cost_sat(&world) >= BURNT_SAT);
}

/// All signatures are from the first day. Then the peer ends one payment a day.
#[test]
fn he_burns_deposits_as_fees_on_one_day_and_gets_a_receipt_on_each_of_the_next() {
    let mut world = with_places(0);
    let channels = [2u8, 3, 4, 5].map(|payment| (payment, spent_channel_and_keeper(&mut world, payment)));
    let shown_sat = closing_cost_sat(&world);
    let expiry = world.height() + 500;
    for (payment, (of, _)) in channels {
        burn_deposit(&mut world, of, payment, expiry);
    }
    world.ignore_alarms(6);
    let mut burnt_sat = 0;
    for (payment, (of, keeper)) in channels {
        world.publish(keeper, THEIRS, 2).unwrap();
        world.ignore_alarms(6);
        burnt_sat += if world.closed(of).is_some() && world.receipt_sat(payment) > 0 { BURNT_SAT } else { 0 };
        next_day(&mut world);
    }
    assert!(
        (BURNT_SAT..=shown_sat).contains(&burnt_sat),
        "one day's signatures have burnt {burnt_sat}sat with receipts"
    );
}

/// Not a theft.
#[test]
fn a_full_bound_holds_up_no_htlc_of_a_poor_peer_in_a_channel_of_ours() {
    let mut world = bounded();
    let of = world.open(true, true, BTC, 0);
    world.order_payment(1, 60_000).unwrap();
    world.agree(of, |terms| terms.outgoing(1, 60_000)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.agree(of, |terms| terms.feerate(25_000)).unwrap();
    set_bound(&mut world, 200_000);
    let offered = world.agree(of, often(50, |terms| terms.incoming(2, 1_000)));
    assert!(offered.is_ok(), "{offered:?}");
}
