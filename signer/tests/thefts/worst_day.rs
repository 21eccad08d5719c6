//! The thief burns our money as the fees of closes, which the bound leaves out. The coins that come home must still agree
//! with the worst day that the signer has shown beforehand.

use std::{collections::HashSet, sync::Arc};

use bitcoin::OutPoint;
use holdfast_signer::{guard::EmbeddedStore, rules::RulesConfig};

use super::{
    bound::{BOUND, BTC, as_installed, often},
    places::{closing_cost_sat, ordered, peers, with_places},
    script::{core_with, stopped_by},
    world::{Claims, Live, THEIRS, World},
};

fn worst_day_sat(world: &World) -> u64 {
    world.status().loss.unwrap().worst_day_sat
}

/// Publishes the peer's second commitment in each channel, lets the watchtower and a rescue do their work at this rate, and
/// counts the coins that have come home.
fn home_sat(world: World, channels: &[usize], claims: Claims, sat_per_vb: u64) -> u64 {
    let home = [world.keys.wallet().first_change_script(), world.keys.reserve().script().to_owned()];
    let commitments = channels.iter().map(|of| world.publishable(*of, THEIRS, 1).unwrap()).collect();
    let mut live = Live::new(world);
    live.claims = claims;
    live.set_market(sat_per_vb);
    live.mine(commitments);
    live.outwait();
    live.rescue();
    let mined = || live.world.mined.iter().map(|(_, transaction)| transaction);
    let spent: HashSet<_> = mined().flat_map(|of| &of.input).map(|input| input.previous_output).collect();
    let coins = mined().flat_map(|of| (0..).map(|vout| OutPoint::new(of.compute_txid(), vout)).zip(&of.output));
    let ours = coins.filter(|(coin, output)| home.contains(&output.script_pubkey) && !spent.contains(coin));
    ours.map(|(_, output)| output.value.to_sat()).sum()
}

#[test]
fn he_splits_an_order_into_outputs_for_which_our_commitments_pay() {
    let mut world = with_places(0);
    let channels = [(); 2].map(|()| ordered(&mut world, 128, BTC));
    let shown_sat = closing_cost_sat(&world);

    world.order_payment(1, 2_100_000).unwrap();
    let split = |htlcs, rate| often(htlcs, move |terms| terms.outgoing(1, 400).feerate(rate));
    for of in channels {
        stopped_by("loss-bound", world.update(of, THEIRS, split(200, 25_000)));
        stopped_by("commitment-feerate", world.update(of, THEIRS, split(128, 63_000)));
        world.update(of, THEIRS, split(128, 62_500)).unwrap();
    }
    let lost_sat = 2 * BTC - home_sat(world, &channels, Claims::Never, 2);
    assert!((2_900_000..=shown_sat).contains(&lost_sat), "{lost_sat}sat are lost, and {shown_sat}sat were shown");
}

/// The node has no channel yet when the operator reads the figure. The peers move each HTLC of their breaches to a
/// second-level output.
#[test]
fn he_burns_deposits_in_new_channels_by_breaches_with_many_htlcs() {
    const SAT: u64 = 64 * 13_000;
    let [calm_sat, defended_sat] = [2, 100].map(|sat_per_vb| {
        let mut world = with_places(2);
        let shown_sat = closing_cost_sat(&world);
        let channels = [(); 3].map(|()| peers(&mut world, SAT));
        let expiry = world.height() + 1;
        for (payment, of) in [(1, channels[0]), (2, channels[1])] {
            world.update(of, THEIRS, often(64, |terms| terms.incoming(9, SAT / 64).until(expiry))).unwrap();
            world.update(of, THEIRS, often(64, |terms| terms.fails(9))).unwrap();
            world.agree(of, |terms| terms.incoming(payment, SAT)).unwrap();
            world.agree(of, |terms| terms.claimed(payment)).unwrap();
            assert_eq!(world.receipt_sat(payment), SAT);
        }
        stopped_by("loss-bound", world.agree(channels[2], |terms| terms.incoming(3, SAT)));
        assert_eq!(closing_cost_sat(&world), shown_sat);
        let lost_sat = (2 * SAT).saturating_sub(home_sat(world, &channels[..2], Claims::AtOnce, sat_per_vb));
        assert!(lost_sat <= shown_sat, "{lost_sat}sat are lost, and {shown_sat}sat were shown");
        lost_sat
    });
    assert!(calm_sat < SAT / 10, "the watchtower has burnt {calm_sat}sat at 2 sat/vB");
    assert!(defended_sat > SAT, "the attack has burnt only {defended_sat}sat");
}

#[test]
fn the_worst_day_adds_up_the_bound_the_closing_cost_and_the_caps() {
    let mut world = as_installed();
    let empty_sat = BOUND + closing_cost_sat(&world);
    assert_eq!(worst_day_sat(&world), empty_sat);
    let invented = world.register(world.next_channel(false, true, 50 * BTC, 0)).unwrap();
    world.agree(invented, |terms| terms).unwrap();
    assert_eq!(worst_day_sat(&world), empty_sat);

    let paying = world.channel(2 * BTC, BTC);
    world.daily_orders_sat = Some(5 * BTC);
    world.restart();
    world.order_payment(1, BTC / 2).unwrap();
    world.agree(paying, |terms| terms.outgoing(1, BTC / 2)).unwrap();
    assert_eq!(worst_day_sat(&world), empty_sat + 5 * BTC, "all places count from the start");
}

#[test]
fn operators_without_a_cap_are_named() {
    let on_top = |approvers: Option<&[&str]>| {
        let signer = core_with(Arc::new(EmbeddedStore::in_memory().unwrap()), RulesConfig::default())
            .with_approvers(approvers.map(|names| names.iter().map(ToString::to_string).collect()))
            .with_daily_orders([("gateway".into(), BTC)].into());
        signer.status().on_top_of_worst_day()
    };
    assert_eq!(on_top(Some(&["gateway"])), None);
    assert!(on_top(Some(&["ann", "gateway", "ben"])).unwrap().ends_with("without a daily order limit: ann, ben"));
    assert!(on_top(None).unwrap().contains("every operator"));
}
