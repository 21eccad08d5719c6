//! Random faults in all parts of a whole deployment, under payments and with the default limits. A judge then checks the
//! books, and that payments went on. Without the minutes that `make chaos` sets, it plays a few fixed faults.
//!
//! `make chaos MINUTES=60 SEED=2`, as root, starts three replicas, two signers with a watchtower, two fronts, two bitcoinds
//! and two Postgres clusters, each in its own network namespace. Two `ldk-node`s pay to, from and through ours, in six
//! *lanes*. The verdict and a timeline go to `target/tmp/chaos-<seed>.html`. `ONLY=clocks`, `ONLY=stalls` or a text from a
//! fault's description chooses the faults. `ONLY=none` plays none, and fails on any takeover.
//!
//! # The faults
//!
//! Half of them overlap. The seed decides their order and length, but not the programs' timing.
//!
//! - Any part, or a whole group, is killed, stopped or frozen, vanishes, or loses packets in one direction.
//! - One thread, a log, a disk, a resolver, or one direction of one link stalls. The run deletes the records of earlier
//!   hangs, so that the quarantine starts no search.
//! - A part slows down step by step, until it runs for a fifth of the time.
//! - The disk of Postgres and etcd fills.
//! - A clock jumps two hours or three weeks ahead or, except at fronts, 15 minutes back.
//! - Fees spike up to 400 sat/vB, and mempools fill.
//!
//! # The judge
//!
//! A run fails if:
//!
//! - payments pause for longer than P10 allows, or the node does not report an outage. They may wait for the repair only if
//!   a whole group is lost, or the leader's or the busy signer's clock is wrong. CI allows a minute in place of
//!   15 seconds, because its machine may be busy;
//! - a payment ends twice, leaves a final state, or ends differently for payer and payee;
//! - a channel closes, or a program panics or ends without a fault;
//! - a replaced leader commits or gets a signature;
//! - the signers refuse an honest request, or both sign and revoke a commitment.
//!
//! The test also plants such violations into the recorded history, and the judge must find them.
//!
//! A database that loses commits closes channels, so that fault is played separately. Its judge is a client that believes
//! every answer: it repeats open requests, and refunds on "failed" or "not found". At the end, its books must equal the
//! peers'. To judge a release, set `HOLDFAST_OLD_PROGRAMS` to the folder with its programs.

mod client;
mod exchange;
mod faults;
mod finals;
mod health;
mod history;
mod judge;
mod losses;
mod page;
mod plants;
mod run;
mod surroundings;
mod world;

use std::{env, fs, iter, path::Path, time::Duration};

use crate::chaos::{
    faults::{Episode, Schedule},
    history::Mode,
    judge::judge,
    run::Run,
    world::World,
};

#[tokio::test(flavor = "multi_thread")]
async fn p2_p3_p6_p7_p10_faults_in_all_parts_close_no_channel_and_lose_no_payment() {
    let (seed, minutes) = (setting("HOLDFAST_CHAOS_SEED", 2), setting("HOLDFAST_CHAOS_MINUTES", 0));
    let only = env::var("HOLDFAST_CHAOS_ONLY").unwrap_or_default();
    let (mode, schedule): (_, Box<dyn Iterator<Item = Episode>>) = match (minutes, only.as_str()) {
        (0, _) => (Mode::Short, Box::new(Episode::fixed().into_iter())),
        (_, "") => (Mode::Timed, Box::new(Schedule::new(seed))),
        (_, "none") => (Mode::Calm, Box::new(iter::repeat_with(Episode::calm))),
        (_, choice) => (Mode::Timed, Box::new(Episode::only(choice))),
    };
    let (scene, mut clusters, surroundings) = World::start().await.unwrap();
    scene.alone().unwrap();
    let mut run = Run::start(World::new(&scene, &mut clusters, surroundings).await.unwrap(), mode).await.unwrap();
    run.follow(schedule, if mode == Mode::Short { Duration::MAX } else { Duration::from_secs(60 * minutes) }).await;
    let history = run.finish().await;

    let violations = judge(&history);
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("chaos-{seed}.html"));
    fs::write(&file, page::page(seed, &history, &violations)).unwrap();
    println!("{}\nthe timeline is in {}", history.totals(), file.display());
    assert!(
        violations.is_empty(),
        "make chaos SEED={seed} MINUTES={minutes} ONLY='{only}':\n{}",
        violations.join("\n")
    );
    plants::all_are_found(&history);
}

fn setting(name: &str, default: u64) -> u64 {
    env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}: set a whole number")))
}
