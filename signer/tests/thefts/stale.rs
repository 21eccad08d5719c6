//! Thefts by a sum or a note that lags behind the chain.

use super::{
    bound::{BOUND, BTC, bounded, often},
    places::{closing_cost_sat, declared, peers, with_places},
    script::{OUT, stopped_by},
    world::{Spender, THEIRS, World},
};

/// The payments' accounts close in the block in which their channels begin to count.
#[test]
fn he_gets_receipts_for_burnt_payments_whose_channels_confirm_as_their_accounts_close() {
    for blocks in [1, 2] {
        let world = with_places(9);
        let shown_sat = closing_cost_sat(&world);
        let lost_sat = burnt_with_receipts_sat(world, blocks);
        assert!((1..=shown_sat).contains(&lost_sat), "{lost_sat}sat are lost, and {shown_sat}sat were shown");
    }
}

/// What receipts promise beyond all outputs of the closes. The fundings confirm after so many empty blocks.
fn burnt_with_receipts_sat(mut world: World, blocks: u32) -> u64 {
    const SAT: u64 = 600_000;
    const SMALL_SAT: u64 = 1_000;
    let payments = || 1..=8;
    let keeper = peers(&mut world, BTC);
    payments().for_each(|payment| world.invoice(payment).unwrap());
    world.agree(keeper, |terms| payments().fold(terms, |terms, payment| terms.incoming(payment, SMALL_SAT))).unwrap();
    let pay = |payment| {
        let of = declared(&mut world, 128, false, SAT);
        // Its commitment 1 gives nearly everything to the miners.
        world.update(of, THEIRS, often(50, |terms| terms.incoming(9, 400).feerate(62_500))).unwrap();
        world.update(of, THEIRS, often(50, |terms| terms.fails(9).feerate(253))).unwrap();
        world.agree(of, |terms| terms.incoming(payment, SAT)).unwrap();
        world.agree(of, |terms| terms.claimed(payment)).unwrap();
        of
    };
    let weak: Vec<_> = payments().map(pay).collect();
    let further = declared(&mut world, 128, false, SAT);
    stopped_by("loss-bound", world.agree(further, |terms| terms.incoming(1, SAT)));
    world.publish(keeper, THEIRS, 1).unwrap();
    world.mine(world.signed_claims(keeper, |_| true).into_iter().map(Result::unwrap).collect());
    world.ignore_alarms(blocks);
    world.mine(weak.iter().map(|of| world.channels[*of].channel.funding.clone()).collect());
    (0..3).for_each(|_| world.ignore_alarms(1));

    let breaches: Vec<_> = weak.iter().map(|of| world.publishable(*of, THEIRS, 1).unwrap()).collect();
    let left_sat: u64 = breaches.iter().flat_map(|of| &of.output).map(|output| output.value.to_sat()).sum();
    world.mine(breaches);
    world.ignore_alarms(6);
    world.move_clock(24);
    world.ignore_alarms(1);
    let promised_sat: u64 = payments().map(|payment| world.receipt_sat(payment).saturating_sub(SMALL_SAT)).sum();
    promised_sat.saturating_sub(left_sat)
}

/// An ordered payment times out on the chain, a month before the hijack. Its payee is one of his peers.
#[test]
fn he_forwards_beyond_the_bound_with_the_hash_of_an_order_that_has_expired() {
    let mut world = bounded();
    let [closed, payer, payee] = [(2 * BTC, 0), (0, 3 * BTC), (2 * BTC, 0)].map(|(a, b)| world.channel(a, b));
    world.order_payment(1, BTC).unwrap();
    world.agree(closed, |terms| terms.outgoing(1, BTC)).unwrap();
    world.publish(closed, THEIRS, 1).unwrap();
    world.ignore_alarms(OUT + 1 - world.height());
    world.spend_htlc(closed, &world.unspent_htlcs(closed)[0], Spender::Node).unwrap();
    world.ignore_alarms(6);
    world.move_clock(30 * 24);
    world.ignore_alarms(1);

    let tip = world.height();
    let forward = |world: &mut World, payment| world.agree(payee, |terms| terms.outgoing(payment, BTC).until(tip + 10));
    stopped_by("payment-covered", forward(&mut world, 1));
    world.agree(payer, |terms| terms.incoming(1, BTC).until(tip + 58).incoming(2, BTC).until(tip + 58)).unwrap();
    stopped_by("loss-bound", forward(&mut world, 2));
    let mut lost_sat = 0;
    if forward(&mut world, 1).is_ok() {
        // The peer keeps our timeout out of the blocks until the cover has expired.
        world.publish(payee, THEIRS, 1).unwrap();
        world.ignore_alarms(tip + 58 - 6 - world.height());
        world.agree(payer, |terms| terms.fails(1)).unwrap();
        let htlc = world.unspent_htlcs(payee).remove(0);
        world.spend_htlc(payee, &htlc, Spender::Peer).unwrap();
        world.ignore_alarms(6);
        lost_sat = htlc.amount_msat / 1000;
    }
    let counted_sat = world.status().loss.unwrap().lost_today_sat;
    assert!(lost_sat <= BOUND, "he has taken {lost_sat}sat, of which {counted_sat}sat count");
}
