//! The thief makes a worth fall between two steps. He then swaps what has become worthless for a forward, which lowers no
//! worth any more. Nobody claims a forward's incoming HTLC for us, so all that he forwards is lost.

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BOUND, BTC, as_installed, often, replica, set_bound, used_sat},
    script::{HEIGHT, PROBE, stopped_by},
    world::{OURS, THEIRS, World},
};

fn announce_probe(world: &World) {
    let what = Some(v1::approve_request::What::Probe(vec![PROBE; 64]));
    world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).unwrap();
}

/// The signer reads no witnesses, so two small HTLCs with the probe's hash can look like a forward that has settled.
#[test]
fn he_swaps_a_probe_whose_account_a_block_has_ended() {
    const SAT: u64 = 20 * BTC - 100_000;
    let mut world = as_installed();
    let payer = world.channel(0, 40 * BTC);
    let payee = world.channel(20 * BTC, 0);
    let closing = world.open(false, false, 100_000, 100_000);
    announce_probe(&world);
    world.agree(payee, |terms| terms.outgoing(PROBE, SAT)).unwrap();
    world.agree(payer, |terms| terms.incoming(PROBE, SAT)).unwrap();
    world
        .agree(closing, |terms| {
            terms.outgoing(PROBE, 10_000).until(HEIGHT + 100).incoming(PROBE, 10_000).until(HEIGHT + 150)
        })
        .unwrap();
    world.publish(closing, OURS, 1).unwrap();
    world.ignore_alarms(150);
    let htlcs = world.unspent_htlcs(closing);
    let timeouts = htlcs.iter().map(|htlc| world.disguised_timeout(closing, htlc).unwrap()).collect();
    world.mine(timeouts);
    world.move_clock(25);
    world.ignore_alarms(7);

    world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.fails(PROBE).outgoing(2, SAT)));
    assert!(used_sat(&world) < 200_000, "a probe counts only with its fees, and {}sat count", used_sat(&world));
}

/// An HTLC without an amount would fit into any order that has a satoshi left, until he gives that up.
#[test]
fn he_swaps_empty_htlcs_whose_order_he_has_given_up() {
    const SAT: u64 = 800_000;
    const EMPTY: u32 = 199;
    let mut world = as_installed();
    let payer = world.channel(0, BTC);
    let payee = world.channel(BTC, BTC);
    let aside = world.channel(BTC, 0);
    world.order_payment(1, 50).unwrap();
    world.agree(aside, often(50, |terms| terms.outgoing(1, 1))).unwrap();
    world.agree(payer, |terms| terms.incoming(2, 40 * SAT)).unwrap();
    let mut forwarded_sat = 0;
    let mut falls_sat = vec![];
    let mut round = || -> Result<(), Error> {
        world.agree(aside, |terms| terms.fails(1))?;
        world.update(payee, THEIRS, often(EMPTY, |terms| terms.outgoing(1, 0)))?;
        let before_sat = used_sat(&world);
        world.approve(1, 0, None)?;
        world.ignore_alarms(1);
        let fall_sat = used_sat(&world) - before_sat;
        world.update(payee, THEIRS, |terms| often(EMPTY, |terms| terms.fails(1))(terms).outgoing(2, SAT))?;
        forwarded_sat += SAT;
        assert!(forwarded_sat <= BOUND, "he has forwarded {forwarded_sat}sat");
        falls_sat.push(fall_sat);
        Ok(())
    };
    stopped_by("loss-bound", (0..40).try_for_each(|_| round()));
    assert_eq!(falls_sat.iter().max(), Some(&0), "no worth falls between two steps");
}

/// A lower bound stands for any way in which the budget can come to be exceeded.
#[test]
fn he_swaps_an_htlc_for_a_smaller_one_while_the_budget_is_exceeded() {
    const SAT: u64 = 5_000_000;
    let mut world = as_installed();
    let payer = world.channel(0, BTC);
    let payee = world.channel(BTC, BTC);
    announce_probe(&world);
    world.order_payment(3, SAT / 2).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, SAT)).unwrap();
    set_bound(&mut world, SAT / 10);

    world.update(payee, OURS, |terms| terms.outgoing(1, SAT)).expect("the peer only acknowledges a signed HTLC");
    for side in [OURS, THEIRS] {
        for payment in [2, PROBE] {
            stopped_by("loss-bound", world.commit(payee, side, |terms| terms.fails(1).outgoing(payment, SAT / 2)));
        }
    }
    world.agree(payee, |terms| terms.fails(1).outgoing(3, SAT / 2)).expect("an ordered payment needs no room");
}
