//! The thief goes for what all decisions share: the guard's lock, and its running totals.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use holdfast_signer::{
    guard::{EmbeddedStore, Guard},
    rules::channel::Bytes,
};
use zeroize::Zeroizing;

use crate::thefts::bound::{BTC, bounded, used_sat};

/// No request is judged when a reservation expires, so nothing would limit the stake.
#[test]
fn he_raises_the_stake_with_an_invented_channel_during_a_day_without_blocks() {
    let mut world = bounded();
    let real = world.channel(BTC, BTC);
    let before_sat = used_sat(&world);
    let invented = world.register(world.next_channel(false, true, 0, 20_000_000 * BTC)).unwrap();
    world.agree(invented, |terms| terms).unwrap();
    world.approve(1, 1_000, None).unwrap();
    world.agree(real, |terms| terms.outgoing(1, 1_000)).unwrap();
    world.agree(invented, |terms| terms.incoming(1, 1_000)).unwrap();
    world.move_clock(25);
    world.mine(vec![]);
    world.approve(2, 1_000, None).unwrap();
    assert!((before_sat..BTC).contains(&used_sat(&world)), "{}", used_sat(&world));
}

/// As a forward, it would compete with the real ones for a reserve that has not counted it.
#[test]
fn he_makes_a_payment_a_forward_just_before_its_reservation_expires() {
    for releases in [false, true] {
        let mut world = bounded();
        let of = world.channel(BTC, BTC);
        world.approve(1, 1_000_001, None).unwrap();
        world.move_clock(23);
        world.agree(of, |terms| terms.outgoing(1, 1_000_000)).unwrap();
        if releases {
            world.mine(vec![]);
            world.release(1).unwrap();
        }
        world.move_clock(1);
        world.mine(vec![]);
        assert_eq!(world.status().loss.unwrap().at_risk_sat, 1_000_000);
    }
}

#[test]
fn he_keeps_the_guard_busy_while_the_watchtower_commits() {
    let (guard, decided, is_over) = (guard(), AtomicUsize::new(0), AtomicBool::new(false));
    let (committed, overtaking) = thread::scope(|threads| {
        threads.spawn(|| {
            while !is_over.load(SeqCst) {
                let _ = guard.decide(|_| Ok(decided.fetch_add(1, SeqCst)));
            }
        });
        while decided.load(SeqCst) == 0 {
            thread::yield_now();
        }
        let result = guard.with_priority(|| {
            let before = decided.load(SeqCst);
            ((0..20).try_for_each(|_| guard.self_test()), decided.load(SeqCst) - before)
        });
        is_over.store(true, SeqCst);
        result
    });
    assert_eq!((committed, overtaking), (Ok(()), 0));
}

#[test]
fn a_panic_of_the_watchtower_ends_its_priority() {
    let guard = guard();
    let ended = thread::scope(|threads| threads.spawn(|| guard.decide_first::<()>(|_| panic!("a bug"))).join());
    assert!(ended.is_err());
    guard.decide(|_| Ok(())).unwrap();
}

fn guard() -> Guard {
    let store = Arc::new(EmbeddedStore::in_memory().unwrap());
    Guard::open(store, &Zeroizing::new([1; 32]), Bytes([2; 33]), "regtest").unwrap()
}
