//! The fixed limits on what closes can cost: places for channels, their HTLC slots, and the fees of their commitments.

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::error::Error;
use holdfast_signer::rules::{orders::Purpose, spending::Books};

use super::{
    bound::{BTC, as_installed, often, sign_funding, used_sat},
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

/// Treats all channels like those of a node that had no limit on places.
pub fn exempt_all(world: &World) {
    world.channels.iter().for_each(|open| world.signer().assume_older_than_places(open.channel.keys_id).unwrap());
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

/// Restarts the signer with these places, on a guard that version 0.8 has used last.
fn upgrade(world: &mut World, places: Option<u64>) {
    world.rules.channel_places = places;
    world.with_guard(|guard| {
        let forgotten = guard.decide(|draft| {
            draft.set_order(Purpose::from_id(sha256::Hash::hash(b"places\0").to_byte_array()), None);
            Ok(())
        });
        forgotten.unwrap();
    });
}

#[test]
fn channels_that_are_older_than_the_limits_keep_their_terms() {
    let mut world = as_installed();
    let confirmed = [true, false].map(|anchors| world.open(false, anchors, 0, BTC));
    let unconfirmed = world.register(world.next_channel(false, false, 0, BTC / 10)).unwrap();
    world.agree(unconfirmed, |terms| terms).unwrap();
    upgrade(&mut world, None);
    world.fund(unconfirmed);
    for of in confirmed.into_iter().chain([unconfirmed]) {
        world.agree(of, often(130, |terms| terms.incoming(9, 1))).unwrap();
    }
    assert_eq!(free_places(&world), 32);
    set_places(&mut world, 0);
    assert!((BTC + BTC / 2..2 * BTC).contains(&closing_cost_sat(&world)));
    let new = peers(&mut world, BTC);
    world.restart();
    stopped_by("loss-bound", offer(&mut world, new));
}

#[test]
fn he_waits_for_an_upgrade_with_channels_that_have_no_place() {
    let mut world = with_places(1);
    let [placed, surplus] = [(); 2].map(|()| peers(&mut world, BTC));
    offer(&mut world, placed).unwrap();
    upgrade(&mut world, Some(1));
    stopped_by("loss-bound", offer(&mut world, surplus));
}

#[test]
fn he_waits_for_an_upgrade_with_a_channel_that_has_no_anchors() {
    // Either the file or a channel with a place shows that the limit has applied before.
    for places in [Some(32), None] {
        let mut world = with_places(32);
        if places.is_none() {
            let placed = peers(&mut world, BTC);
            offer(&mut world, placed).unwrap();
        }
        let refused = world.open(false, false, 0, BTC);
        stopped_by("loss-bound", offer(&mut world, refused));
        upgrade(&mut world, places);
        stopped_by("loss-bound", offer(&mut world, refused));
    }
}

#[test]
fn an_older_channel_that_is_never_funded_leaves_the_closing_cost() {
    let mut world = as_installed();
    let shown_sat = closing_cost_sat(&world);
    declared(&mut world, 128, false, BTC);
    upgrade(&mut world, None);
    assert!(closing_cost_sat(&world) > shown_sat);
    world.move_clock(15 * 24);
    world.ignore_alarms(1);
    world.move_clock(24);
    assert_eq!(closing_cost_sat(&world), shown_sat);
}
