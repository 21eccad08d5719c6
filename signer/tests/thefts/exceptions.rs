//! The exceptions that SECURITY.md lists, and what else a node can lose. The thief gets no further.

use std::{fs, path::Path, sync::Arc};

use holdfast_signer::{
    guard::EmbeddedStore,
    rules::{bound::revoked::Revoked, spending::Books},
};

use super::{
    bound::{BOUND, as_installed},
    channel::{Channel, Terms},
    places::closing_cost_sat,
    script::{HEIGHT, IN, stopped_by},
    world::{Claims, OURS, Peers, THEIRS, World},
};

const SAT: u64 = 400_000;

#[test]
fn security_md_names_a_test_for_each_exception() {
    fn sources(folder: &Path) -> String {
        let read =
            |path: &Path| if path.is_dir() { sources(path) } else { fs::read_to_string(path).unwrap_or_default() };
        fs::read_dir(folder).unwrap().map(|entry| read(&entry.unwrap().path())).collect()
    }
    let signer = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (tests, page) = (sources(&signer.join("tests/thefts")), include_str!("../../../SECURITY.md"));
    let (_, page) = page.split_once("#### The three exceptions").unwrap();
    let (page, _) = page.split_once("### What the signers know").unwrap();
    let rows: Vec<_> = page.lines().filter(|line| line.starts_with("| ") && !line.ends_with("| test |")).collect();
    assert_eq!(rows.len(), 3, "{rows:?}");
    for row in rows {
        for name in row.rsplit('|').nth(1).unwrap().split(',').map(|name| name.trim().trim_matches('`')) {
            assert!(tests.contains(&format!("#[test]\nfn {name}()")), "there is no test `{name}`: {row}");
        }
    }
}

#[test]
fn he_takes_one_allowance_each_day() {
    let mut world = as_installed();
    let of = world.channel(10_000_000, 0);
    for _ in 0..2 {
        world.agree(of, |terms| terms.gives(BOUND / 20)).unwrap();
        // Neither a restart nor a clock that goes back renews it.
        for hours in [22, -22] {
            world.move_clock(hours);
            world.restart();
            stopped_by("balance", world.agree(of, |terms| terms.gives(1)));
        }
        world.move_clock(24);
    }
    world.move_clock(-2);
    stopped_by("balance", world.agree(of, |terms| terms.gives(1)));
}

/// Without an invoice of the signer, it looks like a forward.
#[test]
fn he_keeps_a_payment_to_us_that_has_no_invoice() {
    let mut world = World::new(Some(0));
    let (payer, peer) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
    world.invoice(2).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT)).unwrap();
    world.agree(peer, |terms| terms.outgoing(1, SAT)).unwrap();
    stopped_by("payment-covered", world.agree(peer, |terms| terms.outgoing(1, 1)));
    stopped_by("payment-covered", world.agree(peer, |terms| terms.outgoing(2, SAT)));
}

/// The signer sees the preimage, but not what the payee got for it.
#[test]
fn he_takes_a_whole_order_for_a_preimage_that_cost_less() {
    let mut world = World::new(Some(0));
    let peer = world.channel(1_000_000, 0);
    world.order_payment(1, SAT).unwrap();
    stopped_by("payment-covered", world.agree(peer, |terms| terms.outgoing(1, SAT + 1)));
    world.agree(peer, |terms| terms.outgoing(1, SAT)).unwrap();
    stopped_by("payment-preimage", world.agree(peer, |terms| terms.taken(1)));
    world.agree(peer, |terms| terms.claimed(1)).unwrap();
    stopped_by("payment-covered", world.agree(peer, |terms| terms.outgoing(1, 1)));
}

#[test]
fn he_repeats_an_order_that_only_lost_records_knew() {
    for has_expired in [false, true] {
        let mut world = World::new(Some(0));
        let peer = world.channel(1_000_000, 0);
        let order = world.signed_payment(1, SAT);
        let pay = |world: &mut World, of| {
            world.show_order(order.clone())?;
            world.agree(of, |terms| terms.outgoing(1, SAT))?;
            world.agree(of, |terms| terms.claimed(1))
        };
        pay(&mut world, peer).unwrap();
        world.move_clock(if has_expired { 2 } else { 0 });
        world.restore_backup();
        let new = world.channel(1_000_000, 0);
        if !has_expired {
            pay(&mut world, new).unwrap();
        }
        stopped_by(if has_expired { "order" } else { "payment-covered" }, pay(&mut world, new));
    }
}

/// The watchtower still punishes the commitments whose secrets the record has.
#[test]
fn a_breach_of_a_lost_channel_raises_no_alarm() {
    let mut world = World::new(Some(0));
    let of = world.channel(0, 1_000_000);
    world.agree(of, |terms| terms.gets(SAT)).unwrap();
    world.accept_loss();
    world.publish(of, THEIRS, 0).unwrap();
    assert_eq!(world.deadline("breach"), None);
    let history = defend(&mut world, Claims::AtOnce);
    assert!(history.iter().any(|line| line.contains("Deadlines") && line.contains("penalty")), "{history:#?}");
}

/// He has to create the keys before the loss, with the number that the next loss will have.
#[test]
fn he_takes_a_channel_that_the_guard_has_forgotten_entirely() {
    let mut world = World::new(Some(0));
    let keys_id = holdfast_proto::lightning::made_after_losses([1; 32], 1);
    let channel = |world: &World| Channel::new(&world.keys, keys_id, false, true, 1_000_000, 0);
    let of = world.register(channel(&world)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    world.while_stopped(|world| world.store = Arc::new(EmbeddedStore::in_memory().unwrap()));
    world.accept_loss();
    let again = world.register(channel(&world)).unwrap();
    world.commit(again, THEIRS, |terms| terms.gives(1_000_000)).unwrap();
}

#[test]
fn he_lets_a_forward_expire_that_was_in_flight_at_the_upgrade() {
    let mut world = forwarding();
    world.upgrade();
    world.wait(IN - world.height());
    assert_eq!((world.deadline("payment"), world.stolen_sat()), (None, SAT));
}

#[test]
fn small_outputs_of_a_breach_raise_no_alarm() {
    let mut world = World::new(Some(0));
    let of = world.channel(0, 500_000);
    world.agree(of, |terms| (1..=99).fold(terms, |terms, payment| terms.incoming(payment, 999))).unwrap();
    world.agree(of, |terms| (1..=99).fold(terms, Terms::claimed)).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    world.punish(of).unwrap();
    assert_eq!(world.deadline("breach"), None);
}

/// The next peer claims on the chain. The replica never claims from the peer before.
#[test]
fn a_forward_is_lost_only_if_nobody_acts() {
    for acts in [true, false] {
        let mut world = forwarding();
        world.wait(IN - world.height());
        assert_eq!(world.deadline("payment"), Some(24));
        world.ignore_alarms(if acts { 0 } else { 24 });
        defend(&mut world, Claims::AtLast);
        assert_eq!(world.lost_sat().div_ceil(10_000), if acts { 0 } else { SAT / 10_000 });
    }
}

#[test]
fn a_breach_pays_only_if_nobody_acts() {
    for acts in [true, false] {
        let mut world = World::new(Some(0));
        let (of, payee) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
        world.agree(of, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
        [payee, of].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(1)).unwrap());
        world.publish(of, THEIRS, 0).unwrap();
        world.ignore_alarms(if acts { 130 } else { 144 });
        defend(&mut world, Claims::Never);
        assert_eq!(world.lost_sat().div_ceil(10_000), if acts { 0 } else { SAT / 10_000 });
    }
}

/// Without a bound, a guard of version 0.8 forgot the HTLCs that had ended, and a penalty needs their scripts.
#[test]
fn he_freezes_the_htlcs_of_a_revoked_commitment() {
    for claims in [Claims::Never, Claims::AtOnce] {
        let mut world = World::new(Some(0));
        let of = world.channel(0, 500_000);
        world.agree(of, |terms| terms.incoming(1, SAT).until(HEIGHT + 50)).unwrap();
        world.agree(of, |terms| terms.claimed(1)).unwrap();
        let keys_id = world.channels[of].channel.keys_id;
        world.with_guard(|guard| {
            let forgotten = guard.decide(|draft| {
                for page in draft.revoked(&keys_id, 0).into_keys() {
                    draft.set_revoked(keys_id, page, Revoked::default());
                }
                Ok(())
            });
            forgotten.unwrap();
        });
        world.publish(of, THEIRS, 1).unwrap();
        defend(&mut world, claims);
        let is_frozen = claims == Claims::Never;
        assert_eq!((world.unspent_htlcs(of).len(), world.deadline("breach").is_some()), (is_frozen.into(), is_frozen));
    }
}

#[test]
fn he_burns_a_million_in_dust_and_a_million_in_claims() {
    let mut world = World::new(Some(0));
    let shown_sat = closing_cost_sat(&world);
    let payer = world.open(false, false, 0, 5_000_000);
    // At this rate, a claim costs 99,999 satoshi.
    let (dust, claim) = (|terms: Terms| terms.incoming(1, 100_000), |terms: Terms| terms.incoming(2, 101_000));
    world.update(payer, OURS, |terms| (0..10).fold(terms.feerate(142_247), |terms, _| claim(dust(terms)))).unwrap();
    stopped_by("dust-exposure", world.update(payer, OURS, dust));
    assert!(closing_cost_sat(&world) >= shown_sat + 5_000_000, "only the channel's capacity limits the claims");
}

fn forwarding() -> World {
    let mut world = World::new(Some(0));
    let (payer, payee) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world
}

/// The peers close nothing more.
fn defend(world: &mut World, claims: Claims) -> Vec<String> {
    let mut history = vec![];
    world.defend(&Peers { closes: vec![None; world.channels.len()], claims }, &mut history);
    history
}
