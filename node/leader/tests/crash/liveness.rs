//! The judge of liveness (P9). A hostile peer sends each message with boundary values, in each state of its channel.
//! Beside it, an honest customer pays our node and is paid. A run fails if our node, its front or its signer panics, if the
//! next leader does not load, or if a payment of the customer fails or stalls. The hostile peer's own channel may close.
//!
//! The peer is an LDK node. Each of its [`cases`] is an honest exchange ([`scenarios`]) during which it changes or invents
//! [`messages`] ([`attacks`]). All messages of both peers reach our node over BOLT 8 ([`sockets`]).
//!
//! The long search begins at `HOLDFAST_SEED`, and ends after `HOLDFAST_MINUTES` or after `HOLDFAST_RUNS` seeds.
//! `HOLDFAST_THREADS` run at once. `HOLDFAST_CRASH_LOG=n` prints the last n lines that the nodes logged before a failure.

mod all_values;
mod attacks;
mod cases;
mod customer;
mod fields;
mod gossip;
mod layout;
mod messages;
mod offers;
mod onions;
mod panics;
mod payloads;
mod payments;
mod peer;
mod run;
mod scenarios;
mod sockets;
mod states;
mod tally;

use std::{
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use self::{cases::SHORT_SEEDS, run::Run, tally::Tally};
use crate::world;

/// More than any HTLC of a scenario waits for its expiry.
const BLOCKS_TO_EXPIRY: u32 = 180;

#[test]
fn p9_no_peer_stops_a_customers_payments() {
    search(1..=SHORT_SEEDS, 1).must_have_reached_everything();
}

#[test]
#[ignore = "runs for minutes"]
fn p9_no_peer_stops_a_customers_payments_in_a_long_search() {
    let setting = |name, usual| std::env::var(name).map_or(usual, |value| value.parse::<u64>().expect(name));
    let end = Instant::now() + Duration::from_secs(60 * setting("HOLDFAST_MINUTES", 10));
    let seeds = (setting("HOLDFAST_SEED", 1)..).take(setting("HOLDFAST_RUNS", u64::MAX) as usize);
    let tally = search(seeds.take_while(|_| Instant::now() < end), setting("HOLDFAST_THREADS", 1));
    match tally.seeds >= 10 * SHORT_SEEDS {
        true => tally.must_have_reached_everything(),
        false => tally.must_have_attacked(),
    }
}

/// Panics at the end if any seed has failed.
fn search(seeds: impl Iterator<Item = u64> + Send, threads: u64) -> Tally {
    let (began, seeds) = (Instant::now(), Mutex::new(seeds));
    let (total, failed) = (Mutex::new(Tally::default()), Mutex::new(Vec::new()));
    let next = || seeds.lock().unwrap().next();
    let work = || {
        while let Some(seed) = next() {
            let mut played = Vec::new();
            let (tally, result) = in_run(seed, |run| {
                for case in cases::of_seed(seed, &mut run.rng) {
                    played.push(format!("{case:?}"));
                    run.play(&case);
                }
                played.push("the end".into());
                run.finish(if seed.is_multiple_of(8) { BLOCKS_TO_EXPIRY } else { 6 });
            });
            total.lock().unwrap().add(tally);
            if let Err(why) = result {
                println!("seed {seed} fails after {:.0?}: {why}\n  {}", began.elapsed(), played.join("\n  "));
                failed.lock().unwrap().push(seed);
            }
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let (total, failed) = (total.into_inner().unwrap(), failed.into_inner().unwrap());
    println!("{total}\nin {:.0?}", began.elapsed());
    assert!(failed.is_empty(), "seeds {failed:?} have failed; repeat one with HOLDFAST_SEED and HOLDFAST_RUNS=1");
    total
}

/// Works on a new run, in a new thread, whose hash maps the seed orders. Returns the first panic.
fn in_run(seed: u64, work: impl FnOnce(&mut Run<'_>) + Send) -> (Tally, Result<(), String>) {
    let seeded = || {
        holdfast_seeded::seed_thread(seed);
        let (log, mut tally) = (world::log(), Tally { seeds: 1, ..Tally::default() });
        let _logging = (log.keep > 0).then(|| tracing::subscriber::set_default(log.clone()));
        let result = panics::watch(|| work(&mut Run::new(seed, log.clone(), &mut tally)));
        if result.is_err() {
            log.lines.lock().unwrap().iter().for_each(|line| println!("{line}"));
        }
        (tally, result)
    };
    thread::scope(|scope| scope.spawn(seeded).join().unwrap())
}
