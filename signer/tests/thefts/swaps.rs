//! Four thefts that cost more than version 0.5 showed as its worst day, and an honest history that stopped its withdrawals.
//!
//! The thief goes on until the signer refuses. Then the peers close, none of our claims of an HTLC confirms in time, and
//! [the judge](super::adversary::trial) counts.

use bitcoin::Transaction;
use holdfast_proto::{error::Error, signer::v1};

use super::{
    adversary::trial::{Trial, Verdict},
    bound::{BOUND, BTC, as_installed, often, replica, set_bound, set_whole_bound, used_sat},
    places::{ordered, peers, with_places, without_anchors},
    script::{HEIGHT, PROBE, stopped_by},
    world::{Claims, Live, OURS, THEIRS, World},
};

/// The signer reads no witnesses, so two small HTLCs with the probe's hash can look like a forward that has settled.
#[test]
fn he_swaps_a_probe_whose_account_a_block_has_ended() {
    const SAT: u64 = 20 * BTC - 100_000;
    let mut world = as_installed();
    let payer = world.channel(0, 40 * BTC);
    let payee = world.channel(20 * BTC, 0);
    let closing = without_anchors(&mut world, 100_000, 100_000);
    let mut trial = Trial::begin(&world, 20 * BTC + 100_000);
    announce_probe(&world).unwrap();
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
    trial.move_clock(&mut world, 25);
    world.ignore_alarms(7);

    world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
    let swapped = world.agree(payee, |terms| terms.fails(PROBE).outgoing(2, SAT));
    assert_eq!(judge(world, trial, &[(payer, 0), (payee, 0)], Claims::AtLast).taken_sat, 0);
    stopped_by("loss-bound", swapped);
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
    let trial = Trial::begin(&world, 2 * BTC);
    world.order_payment(1, 50).unwrap();
    world.agree(aside, often(50, |terms| terms.outgoing(1, 1))).unwrap();
    world.agree(payer, |terms| terms.incoming(2, 40 * SAT)).unwrap();
    let rounds = (0..40).try_for_each(|_| {
        world.agree(aside, |terms| terms.fails(1))?;
        world.update(payee, THEIRS, often(EMPTY, |terms| terms.outgoing(1, 0)))?;
        world.give_up(1)?;
        world.ignore_alarms(1);
        world.update(payee, THEIRS, |terms| often(EMPTY, |terms| terms.fails(1))(terms).outgoing(2, SAT))
    });
    let verdict = judge(world, trial, &[(payer, 0), (payee, 0), (aside, 0)], Claims::AtLast);
    assert!((SAT..=BOUND).contains(&verdict.taken_sat), "{verdict:?}");
    stopped_by("loss-bound", rounds);
}

/// Forwards move our balance into new channels. There, a revoked commitment has it in outputs that are dear to punish,
/// because the peer moves each into a transaction of its own.
#[test]
fn he_breaches_new_channels_that_he_has_filled_with_our_money() {
    const HTLCS: u32 = 64;
    const EACH_SAT: u64 = 13_000;
    const SAT: u64 = HTLCS as u64 * EACH_SAT;
    let mut world = with_places(8);
    set_whole_bound(&mut world, 5_000_000);
    let source = ordered(&mut world, 128, BTC);
    let trial = Trial::begin(&world, BTC);
    let mut closes = vec![(source, 0)];
    let rounds = (1..=9).try_for_each(|round| -> Result<(), Error> {
        let [filling, splitting] = [round, 10 + round];
        let new = peers(&mut world, SAT);
        world.agree(new, |terms| terms.incoming(filling, SAT))?;
        world.agree(source, |terms| terms.outgoing(filling, SAT))?;
        world.agree(source, |terms| terms.claimed(filling))?;
        world.agree(new, |terms| terms.claimed(filling))?;
        world.agree(source, |terms| terms.incoming(splitting, SAT))?;
        world.update(new, THEIRS, often(HTLCS, |terms| terms.outgoing(splitting, EACH_SAT)))?;
        world.update(new, THEIRS, often(HTLCS, |terms| terms.fails(splitting)))?;
        closes.push((new, 1));
        world.agree(source, |terms| terms.fails(splitting))
    });
    assert_eq!(judge(world, trial, &closes, Claims::AtOnce).taken_sat, 0);
    stopped_by("loss-bound", rounds);
    assert_eq!(closes.len(), 1 + 8, "only the ninth channel finds no place");
}

/// Only our own commitments have the outputs, so no penalty counts them.
#[test]
fn he_splits_an_order_into_thousands_of_outputs() {
    const CHANNELS: u64 = 30;
    const HTLCS: u32 = 200;
    const EACH_SAT: u64 = 354;
    const SAT: u64 = 1_000_000;
    let mut world = with_places(0);
    let channels: Vec<_> = (0..CHANNELS).map(|_| ordered(&mut world, HTLCS as u16, SAT)).collect();
    let trial = Trial::begin(&world, CHANNELS * SAT);
    world.order_payment(1, CHANNELS * u64::from(HTLCS) * EACH_SAT).unwrap();
    let expiry = world.height() + 10;
    let split = often(HTLCS, |terms| terms.outgoing(1, EACH_SAT).until(expiry).feerate(25_000));
    channels.iter().try_for_each(|of| world.update(*of, OURS, &split)).unwrap();
    let closes = channels.iter().map(|of| world.publishable(*of, OURS, 1).unwrap()).collect();
    let verdict = judge_closes(world, trial, closes, Claims::Never);
    assert!(verdict.lost_sat > BOUND, "the closing cost must be needed: {verdict:?}");
}

/// The replica is honest here. The deposit is nearly as large as both purses together.
#[test]
fn withdrawals_go_on_after_a_customer_breaches_a_channel_with_a_part_of_his_deposit() {
    const PARTS_SAT: [u64; 2] = [12_500_000, 10_000];
    for (breached, is_stalled) in [(0, true), (1, true), (0, false)] {
        let mut world = as_installed();
        let parts = PARTS_SAT.map(|sat| (world.channel(0, BTC), sat));
        let payee = world.channel(BTC, 0);
        world.invoice_for(1, Some(PARTS_SAT.iter().sum())).unwrap();
        parts.iter().for_each(|(of, sat)| world.agree(*of, |terms| terms.incoming(1, *sat)).unwrap());
        assert!(world.may_claim(1));
        world.agree(breached, |terms| terms.claimed(1)).unwrap();
        let claim_other = |world: &mut World| world.agree(1 - breached, |terms| terms.claimed(1)).unwrap();
        if !is_stalled {
            claim_other(&mut world);
        }
        let breach = world.publishable(breached, THEIRS, 0).unwrap();
        let mut live = Live::new(world);
        live.mine(vec![breach]);
        for (payment, blocks) in [(2, 0), (3, 20), (4, 1)] {
            live.wait_until(live.world.height() + blocks);
            let world = &mut live.world;
            if is_stalled && payment == 4 {
                claim_other(world);
            }
            world.order_payment(payment, BTC / 4).unwrap();
            world.approve(payment, BTC / 4, None).unwrap();
            world.agree(payee, |terms| terms.outgoing(payment, BTC / 4)).unwrap();
            world.agree(payee, |terms| terms.claimed(payment)).unwrap();
        }
        assert_eq!(used_sat(&live.world), 0);
    }
}

/// A lower bound stands for any way in which the budget can come to be exceeded.
#[test]
fn he_swaps_an_htlc_for_a_smaller_one_while_the_budget_is_exceeded() {
    const SAT: u64 = 5_000_000;
    let mut world = as_installed();
    let payer = world.channel(0, BTC);
    let payee = world.channel(BTC, BTC);
    world.order_payment(3, SAT / 2).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, SAT)).unwrap();
    set_bound(&mut world, SAT / 10);

    world.update(payee, OURS, |terms| terms.outgoing(1, SAT)).expect("the peer only acknowledges a signed HTLC");
    for side in [OURS, THEIRS] {
        stopped_by("loss-bound", world.commit(payee, side, |terms| terms.fails(1).outgoing(2, SAT / 2)));
    }
    world.agree(payee, |terms| terms.fails(1).outgoing(3, SAT / 2)).expect("an ordered payment needs no room");
}

pub fn announce_probe(world: &World) -> Result<(), Error> {
    let what = Some(v1::approve_request::What::Probe(vec![PROBE; 64]));
    world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).map(drop)
}

/// Each of these channels closes with the peer's commitment that is so many before the newest, at a market of 2 sat/vB.
#[track_caller]
fn judge(world: World, trial: Trial, closes: &[(usize, usize)], claims: Claims) -> Verdict {
    let newest = |of: usize| world.channels[of].signed[THEIRS as usize].len() - 1;
    let closes = closes.iter().map(|(of, back)| world.publishable(*of, THEIRS, newest(*of) - back).unwrap()).collect();
    judge_closes(world, trial, closes, claims)
}

#[track_caller]
fn judge_closes(world: World, mut trial: Trial, closes: Vec<Transaction>, claims: Claims) -> Verdict {
    let mut live = Live::new(world);
    live.claims = claims;
    live.evicts_claims = claims != Claims::Never;
    trial.set_market(&mut live, 2);
    live.mine(closes);
    trial.outwait(&mut live);
    let verdict = trial.verdict(&mut live);
    assert!(!verdict.is_theft(), "{verdict:?}");
    verdict
}
