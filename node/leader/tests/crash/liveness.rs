//! The judge of liveness (P9). A hostile peer does what it likes. Beside it, an honest customer pays our node and is paid. A
//! run fails if our node, its front or its signer panics, if the next leader does not load, or if a payment of the customer
//! fails or stalls. The hostile peer's own channel may close.
//!
//! The peer is an LDK node, and all messages reach our node over BOLT 8 ([`sockets`]). Each seed has two runs:
//!
//! - Its [`cases`] send each message with boundary values, in each state of a channel. A case is an honest exchange
//!   ([`scenarios`]) during which the peer changes or invents [`messages`] ([`attacks`]).
//! - Its story follows one channel from its opening to its archiving ([`stories`]), with [`interruptions`], lies about
//!   [`points`], odd [`spends`] and an old commitment. It also judges [`money`].
//!
//! The long search begins at `HOLDFAST_SEED`, and ends after `HOLDFAST_MINUTES` or after `HOLDFAST_RUNS` seeds.
//! `HOLDFAST_THREADS` run at once, and `HOLDFAST_ONLY` chooses `cases` or `stories`. `HOLDFAST_CRASH_LOG=n` prints the last
//! n lines that the nodes logged before a failure.

mod all_values;
mod attacks;
mod cases;
mod customer;
mod fields;
mod gossip;
mod interruptions;
mod layout;
mod messages;
mod money;
mod offers;
mod onions;
mod panics;
mod payloads;
mod payments;
mod peer;
mod points;
mod run;
mod scenarios;
mod sockets;
mod spends;
mod states;
mod stories;
mod tally;

use std::{
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use self::{cases::SHORT_SEEDS, run::Run, stories::Story, tally::Tally};
use crate::world;

/// More than any HTLC of a scenario waits for its expiry.
const BLOCKS_TO_EXPIRY: u32 = 180;

#[test]
fn p9_no_peer_stops_a_customers_payments() {
    search(1..=SHORT_SEEDS, 1, &[play_cases]).must_have_reached_everything();
}

/// Without its remedy, each of these stories shows a fault: a monitor that cannot be read, a panic over an early `shutdown`,
/// deposits that are burnt as fees, and deposits that an early `channel_ready` takes back. A change of the draws needs new seeds.
#[test]
fn p9_no_story_that_has_shown_a_fault_fails() {
    let tally = search([263, 293, 5632, 26212].into_iter(), 1, &[play_story]);
    assert!(tally.recoveries > 0);
}

/// Without its remedy, every start after this story panics.
#[test]
#[ignore = "mines 4,000 blocks"]
fn p9_the_story_in_which_an_archived_id_returns_does_not_fail() {
    search([3933].into_iter(), 1, &[play_story]);
}

#[test]
#[ignore = "runs for minutes"]
fn p9_no_peer_stops_a_customers_payments_in_a_long_search() {
    let setting = |name, usual| std::env::var(name).map_or(usual, |value| value.parse::<u64>().expect(name));
    let end = Instant::now() + Duration::from_secs(60 * setting("HOLDFAST_MINUTES", 10));
    let seeds = (setting("HOLDFAST_SEED", 1)..).take(setting("HOLDFAST_RUNS", u64::MAX) as usize);
    let kinds: &[Play] = match std::env::var("HOLDFAST_ONLY").unwrap_or_default().as_str() {
        "" => &[play_cases, play_story],
        "cases" => &[play_cases],
        "stories" => &[play_story],
        other => panic!("HOLDFAST_ONLY must be cases or stories, is {other}"),
    };
    let tally = search(seeds.take_while(|_| Instant::now() < end), setting("HOLDFAST_THREADS", 1), kinds);
    match tally.attacks > 0 && tally.seeds >= 20 * SHORT_SEEDS {
        true => tally.must_have_reached_everything(),
        false => tally.must_have_attacked(),
    }
}

type Play = fn(&mut Run<'_>, u64);

fn play_cases(run: &mut Run<'_>, seed: u64) {
    for case in cases::of_seed(seed, &mut run.rng) {
        run.play(&case);
    }
    run.finish(if seed.is_multiple_of(8) { BLOCKS_TO_EXPIRY } else { 6 });
}

fn play_story(run: &mut Run<'_>, seed: u64) {
    run.tell(&Story::of_seed(seed));
}

/// Plays each kind of run for each seed. Panics at the end if any has failed.
fn search(seeds: impl Iterator<Item = u64> + Send, threads: u64, kinds: &[Play]) -> Tally {
    let (began, seeds) = (Instant::now(), Mutex::new(seeds));
    let (total, failed) = (Mutex::new(Tally::default()), Mutex::new(Vec::new()));
    let next = || seeds.lock().unwrap().next();
    let work = || {
        while let Some(seed) = next() {
            for play in kinds {
                let (tally, result) = in_run(seed, |run| play(run, seed));
                total.lock().unwrap().add(tally);
                if let Err(why) = result {
                    println!("seed {seed} fails after {:.0?}: {why}", began.elapsed());
                    failed.lock().unwrap().push(seed);
                }
            }
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let (total, failed) = (total.into_inner().unwrap(), failed.into_inner().unwrap());
    println!("{total}\nin {:.0?}", began.elapsed());
    assert!(failed.is_empty(), "seeds {failed:?} have failed; repeat one with HOLDFAST_SEED and HOLDFAST_RUNS=1");
    total
}

/// Works on a new run, in a new thread, whose hash maps the seed orders. Returns the first panic, with the moves before it.
fn in_run(seed: u64, work: impl FnOnce(&mut Run<'_>) + Send) -> (Tally, Result<(), String>) {
    let seeded = || {
        holdfast_seeded::seed_thread(seed);
        let (log, mut tally) = (world::log(), Tally { seeds: 1, ..Tally::default() });
        let _logging = (log.keep > 0).then(|| tracing::subscriber::set_default(log.clone()));
        let mut moves = Vec::new();
        let result = panics::watch(|| work(&mut Run::new(seed, log.clone(), &mut tally, &mut moves)));
        if result.is_err() {
            log.lines.lock().unwrap().iter().for_each(|line| println!("{line}"));
        }
        (tally, result.map_err(|why| format!("{why}\n  {}", moves.join("\n  "))))
    };
    thread::scope(|scope| scope.spawn(seeded).join().unwrap())
}
