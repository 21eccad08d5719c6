//! The fixed limits on what closes can cost: places for channels, their HTLC slots, and the fees of their commitments.

use holdfast_proto::error::Error;

use super::{
    bound::{BTC, as_installed, as_upgraded, often, sign_funding, used_sat},
    channel::{Channel, Flaw},
    script::stopped_by,
    world::{OURS, THEIRS, World},
};

/// 1000 sat/vB, in satoshi per 1000 weight units.
const SPIKE: u32 = 250_000;

pub fn with_places(places: u64) -> World {
    let mut world = as_installed();
    set_places(&mut world, places);
    world
}

pub fn set_places(world: &mut World, places: u64) {
    world.rules.channel_places = Some(places);
    world.restart();
}

/// Returns an unfunded channel whose leader has declared its slots. Its funder has all the money.
pub fn declared(world: &mut World, slots: u16, we_fund: bool, sat: u64) -> usize {
    let mut keys_id = [world.channels.len() as u8 + 1; 32];
    keys_id[10..14].copy_from_slice(b"all=");
    keys_id[14..16].copy_from_slice(&slots.to_be_bytes());
    let ours_sat = if we_fund { sat } else { 0 };
    let of = world.register(Channel::new(&world.keys, keys_id, we_fund, true, ours_sat, sat - ours_sat)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    of
}

/// Returns a confirmed channel of a peer, with 64 slots each way.
pub fn peers(world: &mut World, sat: u64) -> usize {
    let of = declared(world, 128, false, sat);
    world.fund(of);
    of
}

/// Returns a confirmed channel that an operator has ordered.
pub fn ordered(world: &mut World, slots: u16, sat: u64) -> usize {
    let of = declared(world, slots, true, sat);
    world.order_channel(sat).unwrap();
    sign_funding(world, of).unwrap();
    world.fund(of);
    of
}

/// Returns a peer's confirmed channel without anchors, for which an operator has given the pass.
pub fn without_anchors(world: &mut World, ours_sat: u64, theirs_sat: u64) -> usize {
    let of = world.open(false, false, ours_sat, theirs_sat);
    let refused = offer(world, of);
    world.pass("loss-bound", refused);
    of
}

pub fn closing_cost_sat(world: &World) -> u64 {
    world.status().loss.unwrap().closing_cost_sat()
}

fn free_places(world: &World) -> u64 {
    world.status().loss.unwrap().free_places
}

fn offer(world: &mut World, of: usize) -> Result<(), Error> {
    world.agree(of, |terms| terms.incoming(9, 1_000))
}

#[test]
fn he_uses_one_place_for_one_channel_after_the_other() {
    let mut world = with_places(1);
    let [first, second] = [(); 2].map(|()| peers(&mut world, BTC));
    offer(&mut world, first).unwrap();
    stopped_by("loss-bound", offer(&mut world, second));
    world.publish(first, THEIRS, 1).unwrap();
    world.ignore_alarms(4);
    world.move_clock(24);
    stopped_by("loss-bound", offer(&mut world, second));
    world.ignore_alarms(1);
    world.restart();
    stopped_by("loss-bound", offer(&mut world, second));
    world.move_clock(24);
    offer(&mut world, second).unwrap();
}

#[test]
fn he_funds_channels_of_ours_without_an_order() {
    let mut world = with_places(1);
    let [first, second] = [(); 2].map(|()| declared(&mut world, 128, true, 100_000));
    sign_funding(&world, first).unwrap();
    stopped_by("loss-bound", sign_funding(&world, second));
    world.order_channel(100_000).unwrap();
    sign_funding(&world, second).unwrap();
}

#[test]
fn he_declares_fewer_slots_than_he_uses() {
    let mut world = with_places(9);
    let of = declared(&mut world, 3, false, BTC);
    world.agree(of, often(3, |terms| terms.incoming(9, 1_000))).unwrap();
    for side in [OURS, THEIRS] {
        stopped_by("loss-bound", world.commit(of, side, |terms| terms.incoming(9, 1)));
    }
    let wide = declared(&mut world, 129, false, BTC);
    offer(&mut world, wide).unwrap();
    assert_eq!(free_places(&world), 6);
    let undeclared = world.channel(0, BTC);
    stopped_by("loss-bound", offer(&mut world, undeclared));
}

/// The peer would later pay us what it has given to the miners, and then publish that commitment.
#[test]
fn he_has_a_transaction_signed_whose_fee_is_the_peers_balance() {
    let mut world = as_installed();
    let of = peers(&mut world, BTC);
    world.agree(of, |terms| terms.gets(10_000)).unwrap();
    for side in [OURS, THEIRS] {
        stopped_by("commitment-feerate", world.commit(of, side, |terms| terms.flawed(Flaw::Burnt)));
        stopped_by("commitment-feerate", world.commit(of, side, |terms| terms.feerate(6 * SPIKE)));
    }
    world.close(of, 10_000, 1_450_000).unwrap();
    stopped_by("commitment-feerate", world.close(of, 10_000, 1_450_001));
}

#[test]
fn p9_opens_that_are_never_funded_keep_no_place() {
    let mut world = with_places(1);
    let shown_sat = closing_cost_sat(&world);
    let [used, ..] = [(); 3].map(|()| declared(&mut world, 128, false, BTC));
    assert_eq!((free_places(&world), closing_cost_sat(&world)), (1, shown_sat));

    offer(&mut world, used).unwrap();
    world.move_clock(15 * 24);
    world.ignore_alarms(1);
    assert_eq!(free_places(&world), 0);
    world.move_clock(24);
    assert_eq!(free_places(&world), 1);

    let real = peers(&mut world, BTC);
    assert_eq!(free_places(&world), 0, "the node must keep the place for its first HTLC");
    offer(&mut world, real).unwrap();
    world.fund(used);
    stopped_by("loss-bound", offer(&mut world, used));
    assert!(closing_cost_sat(&world) > shown_sat, "its HTLC is still at stake");
}

#[test]
fn p9_a_peers_dear_commitments_use_no_purse() {
    let mut world = as_installed();
    let of = peers(&mut world, BTC);
    world.agree(of, |terms| terms.feerate(5 * SPIKE)).unwrap();
    world.agree(of, |terms| terms.feerate(253).incoming(1, BTC)).unwrap();
    assert!(world.may_claim(1));
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    assert_eq!((world.receipt_sat(1), used_sat(&world), world.status().spent_today_sat), (BTC, 0, 0));
}

#[test]
fn a_channel_without_anchors_needs_a_pass_and_counts_with_its_capacity() {
    let mut world = with_places(8);
    let shown_sat = closing_cost_sat(&world);
    let of = without_anchors(&mut world, 0, BTC);
    offer(&mut world, of).unwrap();
    assert_eq!(closing_cost_sat(&world), shown_sat + world.channels[of].channel.ours.channel_value_satoshis);
    let second = world.open(false, false, 0, BTC);
    stopped_by("loss-bound", offer(&mut world, second));

    let ours = world.register(world.next_channel(true, false, BTC, 0)).unwrap();
    world.agree(ours, |terms| terms).unwrap();
    world.order_channel(BTC).unwrap();
    world.pass("loss-bound", sign_funding(&world, ours));
    sign_funding(&world, ours).unwrap();
}

#[test]
fn without_places_only_a_large_channel_without_anchors_needs_a_pass() {
    let mut world = as_upgraded();
    assert_eq!(world.status().loss.unwrap().channel_room_sat, Some(7_650_000));
    let [small, large] = [7_600_000, 7_700_000].map(|sat| world.open(false, false, 0, sat));
    offer(&mut world, small).unwrap();
    set_places(&mut world, 32);
    offer(&mut world, small).unwrap();
    let tiny = world.open(false, false, 0, 10_000);
    [large, tiny].into_iter().for_each(|of| stopped_by("loss-bound", offer(&mut world, of)));
}

#[test]
fn channels_that_are_older_than_the_limits_keep_their_terms() {
    let mut world = World::new(None);
    let channels = [true, false].map(|anchors| world.open(false, anchors, 0, BTC));
    world.rules.max_daily_loss_sat = Some(BTC);
    set_places(&mut world, 0);
    for of in channels {
        world.agree(of, often(130, |terms| terms.incoming(9, 1))).unwrap();
    }
    assert!((BTC + BTC / 2..2 * BTC).contains(&closing_cost_sat(&world)));
    let new = peers(&mut world, BTC);
    stopped_by("loss-bound", offer(&mut world, new));
}
