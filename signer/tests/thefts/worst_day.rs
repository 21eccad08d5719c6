//! The thief burns our money as the fees of closes, which the bound leaves out. The coins that come home must still agree
//! with the worst day that the signer has shown beforehand.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use holdfast_signer::{guard::EmbeddedStore, rules::RulesConfig};

use super::{
    adversary::judge::Judge,
    bound::{BOUND, BTC, as_installed, often, set_whole_bound},
    script::core_with,
    wallet::stranger,
    world::{Claims, Live, THEIRS, World},
};

const SMALL_BOUND_SAT: u64 = 1_000_000;

fn worst_day_sat(world: &World) -> u64 {
    world.status().loss.unwrap().worst_day_sat
}

/// Publishes the peer's commitment with this number in each channel, lets the watchtower and a rescue do their work at
/// 2 sat/vB, and counts the coins.
fn lost_sat(world: World, owned_sat: u64, closes: &[(usize, usize)]) -> u64 {
    let judge = Judge {
        home: vec![world.keys.wallet().first_change_script(), world.keys.reserve().script().to_owned()],
        owned_sat,
        receipts: BTreeMap::new(),
        purchases: BTreeMap::new(),
        payee: stranger(9),
        payout_sat: 0,
        daily_bound_sat: SMALL_BOUND_SAT,
    };
    let commitments = closes.iter().map(|(of, number)| world.publishable(*of, THEIRS, *number).unwrap()).collect();
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(2);
    live.mine(commitments);
    live.outwait();
    live.rescue();
    let chain: Vec<_> = live.world.mined.iter().map(|(_, transaction)| transaction).collect();
    judge.lost_sat(&chain, &BTreeSet::new())
}

#[test]
fn he_splits_an_order_into_outputs_for_which_our_commitments_pay() {
    const CHANNELS: u64 = 6;
    const HTLCS: u32 = 60;
    const SAT: u64 = 400_000;
    let mut world = as_installed();
    set_whole_bound(&mut world, SMALL_BOUND_SAT);
    let closes: Vec<_> = (0..CHANNELS).map(|_| (world.open(true, true, SAT, 0), 1)).collect();
    let shown_sat = worst_day_sat(&world);

    world.order_payment(1, CHANNELS * u64::from(HTLCS) * 400).unwrap();
    for (of, _) in &closes {
        world.update(*of, THEIRS, often(HTLCS, |terms| terms.outgoing(1, 400).feerate(25_000))).unwrap();
    }
    let lost_sat = lost_sat(world, CHANNELS * SAT, &closes);
    assert!(lost_sat < CHANNELS * SAT, "the rescue has brought nothing home");
    assert!((SMALL_BOUND_SAT..=shown_sat).contains(&lost_sat), "{lost_sat}sat are lost, and {shown_sat}sat were shown");
}

#[test]
fn the_worst_day_adds_up_the_bound_our_money_in_channels_and_the_caps() {
    let mut world = as_installed();
    assert_eq!(worst_day_sat(&world), BOUND);
    let paying = world.channel(2 * BTC, BTC);
    world.channel(BTC, 0);
    let invented = world.register(world.next_channel(false, true, 50 * BTC, 0)).unwrap();
    world.agree(invented, |terms| terms).unwrap();
    assert_eq!(worst_day_sat(&world), BOUND + 3 * BTC);

    world.daily_orders_sat = Some(5 * BTC);
    world.restart();
    world.order_payment(1, BTC / 2).unwrap();
    world.agree(paying, |terms| terms.outgoing(1, BTC / 2)).unwrap();
    assert_eq!(worst_day_sat(&world), BOUND + 3 * BTC + 5 * BTC);

    // Only the HTLC of a closed channel is still at stake.
    world.publish(paying, THEIRS, 1).unwrap();
    world.ignore_alarms(6);
    assert_eq!(worst_day_sat(&world), BOUND + BTC + BTC / 2 + 5 * BTC);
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
    assert!(on_top(Some(&["ann", "gateway", "ben"])).unwrap().ends_with("without a cap: ann, ben"));
    assert!(on_top(None).unwrap().contains("every operator"));
}
