//! The crash harness: three nodes in one process. Ours is in the middle, between two LDK peers. The product's own code
//! starts it, handles its events and blocks, and commits, and it can crash between any two steps. Its keys are in the real
//! signer's core, including rules and guard. A seed determines the steps, and a failure prints it.
//!
//! `HOLDFAST_CRASH_SEED=s` runs the seed s. `HOLDFAST_CRASH_SEEDS=n` runs n seeds, from s or from 1 on.
//! `HOLDFAST_CRASH_LOG=n` prints the last n lines that the nodes logged before a run failed.

mod bitcoind;
mod chain;
mod check;
#[path = "../../../../softhsm-tests/tests/chaos/client.rs"]
mod client;
mod commits;
mod figures;
mod fronts;
mod life;
mod liveness;
mod log;
mod net;
mod node;
mod ours;
mod outcomes;
mod pair;
mod reader;
mod rng;
mod signer;
mod standby;
mod store;
mod world;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Mutex,
    time::Instant,
};

use crate::{
    check::Violation,
    commits::Order,
    figures::{Figures, Plan},
    world::{ENDS, OURS, Trips, World},
};

/// The first seeds also check the [`fronts`].
const RUNS_THROUGH_FRONTS: u64 = 6;

fn plan(seed: u64, order: Order) -> Plan {
    let plan = Plan {
        seed,
        order,
        steps: 1500,
        crash_every: 90,
        large_monitors: false,
        clocks_jump: false,
        fees_move: seed % 5 >= 2,
        force_closes: seed.is_multiple_of(3),
        opens_and_closes: 3,
    };
    match order {
        // Every fourth run concentrates on opening and closing channels.
        Order::Right if seed % 4 == 1 => Plan { crash_every: 40, opens_and_closes: 25, ..plan },
        Order::ClosingsForgotten => Plan { crash_every: 40, force_closes: false, opens_and_closes: 25, ..plan },
        _ => plan,
    }
}

/// Runs one seed to its end, in a new thread, whose hash maps the seed orders.
fn run(plan: Plan) -> Result<Figures, Vec<Violation>> {
    let seeded = || {
        holdfast_seeded::seed_thread(plan.seed);
        run_here(plan)
    };
    std::thread::scope(|scope| scope.spawn(seeded).join().unwrap())
}

fn run_here(plan: Plan) -> Result<Figures, Vec<Violation>> {
    let (signer, log) = (world::signer(plan, world::rules()), world::log());
    let heard = signer.heard();
    let _logging = (log.keep > 0).then(|| tracing::subscriber::set_default(log.clone()));
    let result = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::with(plan, signer, log.clone());
        for _ in 0..plan.steps {
            world.step();
            world.violations.append(&mut heard.refusals.lock().unwrap());
            if !world.violations.is_empty() {
                break;
            }
        }
        if world.violations.is_empty() {
            world.finish();
            world.violations.append(&mut heard.refusals.lock().unwrap());
            world.figures.signer_calls = heard.calls.lock().unwrap().values().sum();
            if plan.order == Order::Right && plan.seed <= RUNS_THROUGH_FRONTS {
                fronts::must_pass_on_the_same_messages(&world);
            }
        }
        (world.figures, world.violations)
    }));
    let mut violations = match result {
        Ok((figures, violations)) if violations.is_empty() => return Ok(figures),
        Ok((_, violations)) => violations,
        Err(panic) => {
            let why = panic.downcast_ref::<String>().cloned().or(panic.downcast_ref::<&str>().map(|s| s.to_string()));
            vec![Violation::Panic(why.unwrap_or_default())]
        }
    };
    violations.append(&mut heard.refusals.lock().unwrap());
    println!("{plan:?}: {violations:#?}\n{}", log.lines.lock().unwrap().make_contiguous().join("\n"));
    Err(violations)
}

fn seeds(default: u64) -> Vec<u64> {
    let number = |name| std::env::var(name).ok().and_then(|value| value.parse().ok());
    let (first, count) = number("HOLDFAST_CRASH_SEED").map_or((1, default), |seed| (seed, 1));
    (first..first + number("HOLDFAST_CRASH_SEEDS").unwrap_or(count)).collect()
}

/// Runs all seeds, on all processors. Returns the sum of their figures, and the failures.
fn run_all(seeds: Vec<u64>, run: fn(u64) -> Result<Figures, Vec<Violation>>) -> (Figures, Vec<String>) {
    let results = Mutex::new((Figures::default(), Vec::new()));
    let queue = Mutex::new(seeds.into_iter());
    let workers = std::thread::available_parallelism().map_or(1, |n| n.get());
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let Some(seed) = queue.lock().unwrap().next() else { break };
                    let result = run(seed);
                    let mut results = results.lock().unwrap();
                    match result {
                        Ok(figures) => results.0.add(&figures),
                        Err(why) => results.1.push(format!("seed {seed}: {why:?}")),
                    }
                }
            });
        }
    });
    results.into_inner().unwrap()
}

/// The most runs of a wrong order to try. Most fail in the first.
const WRONG_RUNS: u64 = 120;

/// Checks the harness itself: with this wrong order, some run must show the expected violation.
fn must_fail(order: Order, first_seed: u64, is_expected: fn(&Violation) -> bool) {
    let shows_it = |seed| run(plan(seed, order)).is_err_and(|violations| violations.iter().any(is_expected));
    assert!((first_seed..=WRONG_RUNS).any(shows_it), "{order:?} never failed in the expected way");
}

#[test]
fn p2_no_crash_closes_a_channel_or_loses_a_payment() {
    let start = Instant::now();
    let (figures, failures) = run_all(seeds(12), |seed| {
        run(Plan { large_monitors: seed % 7 >= 5, clocks_jump: seed.is_multiple_of(2), ..plan(seed, Order::Right) })
    });
    println!("{figures:#?} in {:?}", start.elapsed());
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
    assert!(figures.signer_calls > 0, "no run used the signer");
    assert!(figures.accounts > 0, "no run compared the ledger with a channel");
    // A single run may have no reorganisation, and a crash may fall between every claim and its report.
    if figures.runs > 1 {
        assert!(figures.reorganisations > 0, "no run had a reorganisation");
        assert!(figures.fee_updates > 0, "no run changed the fee rate of a channel");
        assert!(figures.received_counted > 0, "no run counted a received payment");
        assert!(figures.runs < 5 || figures.snapshots > 0, "no run stored a snapshot");
        assert!(figures.monitors_continued > 0, "no takeover continued a standby's monitor");
    }
}

/// Our node has threads and reads the machine's clock, so a few runs take another course. Those must be sound too.
#[test]
fn a_seed_usually_replays() {
    let mut runs = Vec::new();
    for _ in 0..5 {
        let figures = run(plan(9, Order::Right)).unwrap();
        if runs.contains(&figures) {
            return;
        }
        runs.push(figures);
    }
    panic!("no two runs are the same: {runs:#?}");
}

/// The trips to the signer and to the database that a payment waits for, one after the other. There are more if a new
/// version of LDK encodes its updates in another way, or asks the signer for something else. `make bench ONLY=trips`
/// also counts the two queries of the operator's call.
#[test]
fn a_payment_waits_for_few_trips() {
    let [received, sent] = in_a_world(|mut world| {
        let heard = world.signer.heard();
        let trips = [ENDS[0], OURS].map(|sender| world.trips(&heard, sender));
        assert!(world.violations.is_empty(), "{:#?}", world.violations);
        trips
    });
    println!("received: {received:?}\nsent: {sent:?}");
    assert_eq!(received, Trips { signer: 2, commits: 2 });
    // The last commit makes the outcome durable.
    assert_eq!(sent, Trips { signer: 2, commits: 3 });
}

#[test]
fn only_a_forward_costs_a_blinded_path() {
    assert_eq!([OURS, ENDS[1]].map(|receiver| in_a_world(|world| world.blinded_paths(receiver))), [0, 1]);
}

#[test]
fn the_wait_for_a_receipt_ends_when_the_signer_has_one() {
    // The second is too small for an output.
    in_a_world(|mut world| [2_000_000, 100_000].map(|amount_msat| world.check_wait_for_receipt(amount_msat)));
}

fn in_a_world<T: Send>(work: impl FnOnce(World) -> T + Send) -> T {
    let seeded = || {
        holdfast_seeded::seed_thread(1);
        work(World::new(plan(1, Order::Right)))
    };
    std::thread::scope(|scope| scope.spawn(seeded).join().unwrap())
}

/// LDK tells its signer only of HTLCs with an output. The others are in its monitor updates.
#[test]
fn the_signer_hears_of_every_htlc() {
    let pay = || {
        holdfast_seeded::seed_thread(1);
        let mut world = World::new(plan(1, Order::Right));
        let heard = world.signer.heard();
        for _ in 0..40 {
            (0..5).for_each(|_| world.pay());
            world.quiesce();
        }
        assert!(world.violations.is_empty(), "{:#?}", world.violations);
        heard
    };
    let heard = std::thread::scope(|scope| scope.spawn(pay).join().unwrap());
    assert!(*heard.trimmed.lock().unwrap() > 50, "payments below the dust limit are common here");
    let incomplete = heard.incomplete.lock().unwrap();
    assert!(incomplete.is_empty(), "{} commitments, the first is {:#?}", incomplete.len(), incomplete[0]);
}

#[test]
fn the_harness_sees_monitors_stored_before_the_manager() {
    must_fail(Order::MonitorsFirst, 1, |it| matches!(it, Violation::Closed(_)));
}

#[test]
fn the_harness_sees_a_manager_encoded_before_the_take() {
    must_fail(Order::EncodeFirst, 1, |it| matches!(it, Violation::Closed(_)));
}

#[test]
fn the_harness_sees_facts_read_before_the_manager() {
    must_fail(Order::FactsFirst, 1, |it| matches!(it, Violation::Refused(..)));
}

#[test]
fn the_harness_sees_answers_fetched_before_the_commit() {
    must_fail(Order::FetchFirst, 4, |it| matches!(it, Violation::Refused(..)));
}

#[test]
fn the_harness_sees_a_broadcast_before_the_commit() {
    must_fail(Order::BroadcastFirst, 1, |it| matches!(it, Violation::BroadcastBeforeCommit(_)));
}

#[test]
fn the_harness_sees_messages_that_do_not_wait() {
    must_fail(Order::GateOff, 6, |it| matches!(it, Violation::Closed(_)));
}

#[test]
fn the_harness_sees_forgotten_cooperative_closes() {
    must_fail(Order::ClosingsForgotten, 2, |it| matches!(it, Violation::NotClosed(_)));
}
