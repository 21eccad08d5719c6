//! Continues with a guard that an earlier version has written.
//!
//! `upgrade/format-3.txt` has the newest page and the records that [`history`] left in that version: a key and its
//! content in each line. Formats 1 and 2 have no amounts and no blocks: `tests/guard/former.rs` converts their files.

use std::sync::Arc;

use holdfast_signer::{
    guard::{Commit, EmbeddedStore, GuardStore, Name},
    rules::RulesConfig,
};

use super::{
    bound::{BTC, may_forward},
    places::closing_cost_sat,
    script::{HEIGHT, IN, stopped_by},
    world::{OURS, Spender, THEIRS, World},
};

const SAT: u64 = 200_000;

/// One forward is pending. Another has timed out on the chain, which is not final yet. And a peer has just published a
/// revoked commitment.
fn history() -> (World, [usize; 3]) {
    let mut world = World::new(Some(0));
    let payer = world.channel(0, 1_000_000);
    let [payee, closed, breached] = [(); 3].map(|()| world.channel(500_000, 500_000));
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT).until(IN + 500)).unwrap();
    world.agree(closed, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(2, SAT).until(IN + 400)).unwrap();
    world.agree(breached, |terms| terms.gets(500_000)).unwrap();
    world.agree(breached, |terms| terms.gets(10_000)).unwrap();
    world.publish(closed, OURS, 1).unwrap();
    world.spend_htlc(closed, &world.unspent_htlcs(closed)[0], Spender::Node).unwrap();
    world.publish(breached, THEIRS, 0).unwrap();
    (world, [payer, payee, breached])
}

pub fn earlier_guard() -> Arc<dyn GuardStore> {
    let lines = include_str!("upgrade/format-3.txt").lines().map(|line| line.split_once(' ').unwrap());
    let mut lines = lines.map(|(key, content)| (hex::decode(key).unwrap(), hex::decode(content).unwrap()));
    let (number, page) = lines.next().unwrap();
    let records = lines.map(|(key, record)| (Name::from_key(&key).unwrap(), record)).collect();
    let store = EmbeddedStore::in_memory().unwrap();
    let number = u64::from_be_bytes(number.try_into().unwrap());
    assert!(store.append(&Commit { after: 0, number, page, records }).unwrap());
    Arc::new(store)
}

#[test]
fn payments_closes_and_alarms_continue_after_an_upgrade() {
    let (mut world, [payer, payee, breached]) = history();
    world.while_stopped(|world| world.store = earlier_guard());
    assert_eq!((world.status().channels, world.deadline("breach")), (4, Some(144)));
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
    stopped_by("payment-covered", world.invoice(2));
    world.punish(breached).unwrap();
    world.wait(3);
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    world.agree(payee, |terms| terms.claimed(2)).unwrap();
    world.agree(payer, |terms| terms.claimed(2)).unwrap();
    world.restart();
    world.close(payee, 300_000, 1_000).unwrap();
    assert_eq!((world.deadline("payment"), world.stolen_sat()), (None, 0));
}

#[test]
fn open_channels_need_no_place_after_an_upgrade_and_count_in_the_closing_cost() {
    let (mut world, [payer, ..]) = history();
    world.rules.max_daily_loss_sat = Some(25_000_000);
    world.rules.channel_places = Some(0);
    world.while_stopped(|world| world.store = earlier_guard());
    world.agree(payer, |terms| terms.incoming(3, SAT)).unwrap();
    assert!(closing_cost_sat(&world) >= 4 * 1_000_000, "deposits can fill each of the four channels");
}

/// A node with 10 BTC and no bound had an allowance of 0.5 BTC, and no budget for forwards.
#[test]
fn payments_in_flight_end_although_the_default_bound_has_no_room_for_them() {
    let mut world = World::new(None);
    let (payer, payee) = (world.channel(0, 10 * BTC), world.channel(10 * BTC, 0));
    for payment in 1..=3 {
        world.agree(payer, |terms| terms.incoming(payment, BTC)).unwrap();
        assert!(may_forward(&world, [payer, payee], payment, BTC));
    }
    world.agree(payee, |terms| terms.outgoing(1, BTC).outgoing(2, BTC)).unwrap();
    [4, 5].into_iter().for_each(|payment| world.approve(payment, BTC / 5, None).unwrap());
    world.agree(payee, |terms| terms.outgoing(4, BTC / 5)).unwrap();

    world.rules = RulesConfig::default();
    world.restart();
    assert_eq!(world.status().daily_allowance_sat, 1_250_000);
    // The next leader asks again for those that have no HTLC yet, and retries one that has failed.
    assert!(may_forward(&world, [payer, payee], 3, BTC));
    world.approve(5, BTC / 5, None).unwrap();
    world.agree(payee, |terms| terms.fails(4)).unwrap();
    world.agree(payee, |terms| terms.outgoing(3, BTC).outgoing(4, BTC / 5).outgoing(5, BTC / 5)).unwrap();
    world.agree(payee, |terms| terms.claimed(1).fails(2).claimed(3).claimed(4).claimed(5)).unwrap();
    world.agree(payer, |terms| terms.claimed(1).fails(2).claimed(3)).unwrap();
    stopped_by("payment-covered", world.approve(6, 1_000, None));
    world.move_clock(24);
    world.approve(6, 1_000, None).unwrap();
}

/// The channels of the peer that pays, and of the one that is paid.
fn from_format_2() -> (World, usize, usize) {
    let mut world = World::new(Some(1_000));
    let (payer, payee) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
    world.agree(payee, |terms| terms.gives(1_000)).unwrap();
    world.upgrade();
    (world, payer, payee)
}

#[test]
fn a_channel_of_format_2_continues_after_one_pass() {
    let (mut world, payer, payee) = from_format_2();
    let refused = world.agree(payer, |terms| terms.incoming(1, SAT));
    assert!(refused.clone().unwrap_err().to_string().contains("that 1020000sat are the peer's or in flight"));
    world.pass("lost-channel", refused);
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.confirm(payee);
    world.agree(payee, |terms| terms).unwrap();
    // The passes have expired.
    world.move_clock(48);
    world.restart();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
    world.close(payee, 799_000, 1_000).unwrap();
    assert_eq!((world.status().spent_today_sat, world.stolen_sat()), (0, 0));
}

#[test]
fn a_channel_of_format_2_can_be_force_closed_without_a_pass() {
    let (mut world, _, payee) = from_format_2();
    world.publish(payee, OURS, 1).unwrap();
}

#[test]
fn he_gives_away_a_channel_of_format_2() {
    let (mut world, _, payee) = from_format_2();
    for _ in 0..2 {
        for side in [OURS, THEIRS] {
            stopped_by("lost-channel", world.commit(payee, side, |terms| terms.gives(SAT)));
            stopped_by("lost-channel", world.commit(payee, side, |terms| terms.outgoing(1, SAT)));
        }
        stopped_by("lost-channel", world.close(payee, 0, 1_000));
        // The peer keeps a commitment that the signer does not know.
        world.confirm(payee);
        world.update(payee, OURS, |terms| terms).unwrap();
    }
    world.close(payee, 999_000, 1_000).unwrap();
}

#[test]
fn he_forwards_from_a_channel_of_format_2_that_has_closed() {
    let mut world = World::new(Some(1_000));
    let (closed, payee) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
    let all_ours = world.open(true, true, 1_000_000, 0);
    [closed, all_ours].into_iter().for_each(|of| world.publish(of, THEIRS, 0).unwrap());
    world.upgrade();
    world.confirm(payee);
    world.agree(payee, |terms| terms).unwrap();
    for side in [OURS, THEIRS] {
        stopped_by("lost-channel", world.commit(closed, side, |terms| terms.incoming(1, SAT)));
        stopped_by("lost-channel", world.commit(all_ours, side, |terms| terms));
    }
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT)));
}

/// The peer can still publish a commitment without the HTLC. And the other checks of a cover apply from the start.
#[test]
fn he_forwards_from_a_channel_of_format_2_before_the_signer_knows_all_of_it() {
    let (mut world, payer, payee) = from_format_2();
    [payer, payee].into_iter().for_each(|of| world.confirm(of));
    world.agree(payee, |terms| terms).unwrap();
    world.update(payer, OURS, |terms| terms.incoming(1, SAT).incoming(2, SAT).until(HEIGHT + 9_000)).unwrap();
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT)));
    world.update(payer, THEIRS, |terms| terms.incoming(1, SAT).incoming(2, SAT).until(HEIGHT + 9_000)).unwrap();
    stopped_by("payment-expiry", world.agree(payee, |terms| terms.outgoing(2, SAT)));
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
}
