//! Measures the share of the possible payments that get through.
//!
//! `HOLDFAST_SAT` runs one of the amounts alone, and `HOLDFAST_TRACE` prints each HTLC.
//!
//! Each payer has ten channels, and makes 300 payments. The hops and both retry loops are models. The world has hidden
//! balances, dead and restarting nodes, stale policies, full HTLC slots and private payees, so it can tell which
//! payments were possible within the default fee limit. Published figures use a seed that was not used for tuning. For
//! the payer `lnd`, `HOLDFAST_LND_ROUTER` names your own build of `../lnd/main.go`.

use std::env;

use crate::{
    judge,
    network::Network,
    payer::Payer,
    payment::{DEADLINE, Outcome, pay},
    worlds::{self, World},
};

const AMOUNTS_SAT: [u64; 3] = [10_000, 1_000_000, 10_000_000];
const HEADER: &str = "| payer | balances | sat | possible | of them paid | in 15 s | others paid | median fee, ppm \
                      | where the first payer paid too: own, its | median HTLCs | median s to pay \
                      | s to fail, payee online: median, 90 % | held by the payee | ms for a route: median, 99 %, longest |";

#[test]
fn nearly_all_possible_payments_get_through_a_generated_network() {
    let graph = worlds::generate(300);
    for (sat, least_percent) in AMOUNTS_SAT.into_iter().zip([100, 98, 95]) {
        let [even, lopsided] =
            [false, true].map(|is_lopsided| compare(&graph, "holdfast,takeovers", is_lopsided, sat, 40, 1));
        for (even, lopsided) in even.iter().zip(&lopsided) {
            let possible = || even.iter().chain(lopsided).filter(|it| it.is_possible);
            let (possible, paid) = (possible().count(), possible().filter(|it| it.is_paid()).count());
            assert!(
                possible > 40 && paid * 100 >= possible * least_percent,
                "{paid} of {possible} payments of {sat} sat"
            );
        }
    }
}

#[test]
#[ignore = "a benchmark: make bench ONLY=routing"]
fn whole_network() {
    let number =
        |name, default| setting(name).map_or(default, |it| it.parse().expect("SEED, SAT and PAYMENTS are numbers"));
    let graph = setting("GRAPH").map_or_else(|| worlds::generate(5000), |path| worlds::read(&path));
    println!("\n{} nodes, {} channels\n{HEADER}", graph.nodes.len() - 1, graph.sides.len() / 2);
    let payers = setting("PAYERS").unwrap_or("holdfast,takeovers,ldk".into());
    for sat in AMOUNTS_SAT.into_iter().filter(|sat| number("SAT", *sat) == *sat) {
        for is_lopsided in [false, true] {
            compare(&graph, &payers, is_lopsided, sat, number("PAYMENTS", 300), number("SEED", 200));
        }
    }
}

fn setting(name: &str) -> Option<String> {
    env::var(format!("HOLDFAST_{name}")).ok().filter(|value| !value.is_empty())
}

struct Trial {
    outcome: Outcome,
    is_possible: bool,
    /// The payee, or all of its peers, never answer. A payer cannot tell that from a restart.
    is_offline: bool,
}

impl Trial {
    fn is_paid(&self) -> bool {
        self.outcome.is_paid() && self.outcome.took <= DEADLINE
    }
}

/// Lets each payer make the same payments, and prints a row for each.
fn compare(graph: &Network, names: &str, is_lopsided: bool, sat: u64, count: u64, seed: u64) -> Vec<Vec<Trial>> {
    let mut world = World::new(graph.clone(), is_lopsided, sat, seed);
    let mut payers: Vec<_> = names.split(',').map(|name| (name, payer(name, &world.network), Vec::new())).collect();
    for _ in 0..count {
        let (payee, network) = (world.next_payee(), &mut world.network);
        let invoice = network.invoice(payee, sat);
        let is_possible = judge::is_possible(network, payee, sat * 1000, invoice.max_total_routing_fee_msat.unwrap());
        let is_away = |node: usize| network.nodes[node].away.contains(&DEADLINE);
        let is_offline =
            is_away(payee) || network.nodes[payee].incoming.iter().all(|at| is_away(network.sides[*at].from));
        for (name, payer, trials) in &mut payers {
            network.swaps_channels = *name == "lnd";
            payer.renew_map();
            let trial = Trial { outcome: pay(network, payer, &invoice), is_possible, is_offline };
            if is_possible && !trial.is_paid() && payer.pathfinder().is_some() {
                let Outcome { attempts, took, obstacle, .. } = trial.outcome;
                eprintln!("  {name} missed node {payee} after {attempts} HTLCs and {took} ms: {obstacle:?}");
            }
            if setting("TRACE").is_some() {
                let Outcome { took, obstacle, trace, .. } = &trial.outcome;
                let paid = trial.is_paid();
                eprintln!(
                    "{name} to {payee}: possible {is_possible}, offline {is_offline}, paid {paid}, {took} ms, {obstacle:?}"
                );
                eprintln!("{}", trace.join("\n"));
            }
            payer.clock_s += 60;
            trials.push(trial);
        }
    }
    for (name, _, trials) in &payers {
        let balances = if is_lopsided { "lopsided" } else { "even" };
        println!("| {name} | {balances} | {sat} | {} |", figures(trials, &payers[0].2, sat));
    }
    payers.into_iter().map(|(.., trials)| trials).collect()
}

fn payer(name: &str, network: &Network) -> Payer {
    let mut payer = match name {
        "holdfast" | "takeovers" => Payer::ours(network, &[]),
        "ldk" => Payer::ldk(network),
        "lnd" => Payer::lnd(&setting("LND_ROUTER").expect("HOLDFAST_LND_ROUTER must name the program"), network),
        _ => panic!("PAYERS may list holdfast, takeovers, ldk and lnd, but has {name}"),
    };
    payer.has_takeovers = name == "takeovers";
    payer
}

fn figures(trials: &[Trial], first: &[Trial], sat: u64) -> String {
    let paid = || trials.iter().filter(|it| it.is_paid());
    let both = || trials.iter().zip(first).filter(|(own, first)| own.is_paid() && first.is_paid());
    let dead_ends = || trials.iter().filter(|it| !it.is_paid() && !it.is_offline);
    let searches = || trials.iter().flat_map(|it| &it.outcome.searches).map(|time| time.as_secs_f64() * 1000.0);
    let ppm = |it: &Trial| it.outcome.fee_msat as f64 * 1000.0 / sat as f64;
    let seconds = |it: &Trial| it.outcome.took as f64 / 1000.0;
    format!(
        "{} | {} | {} | {} | {:.0} | {:.0}, {:.0} | {} | {:.1} | {:.1}, {:.1} | {} of {} | {:.1}, {:.0}, {:.0}",
        trials.iter().filter(|it| it.is_possible).count(),
        paid().filter(|it| it.is_possible).count(),
        paid().filter(|it| it.is_possible && seconds(it) <= 15.0).count(),
        paid().filter(|it| !it.is_possible).count(),
        percentile(50, paid().map(ppm)),
        percentile(50, both().map(|(own, _)| ppm(own))),
        percentile(50, both().map(|(_, first)| ppm(first))),
        percentile(50, paid().map(|it| it.outcome.attempts as f64)),
        percentile(50, paid().map(seconds)),
        percentile(50, dead_ends().map(seconds)),
        percentile(90, dead_ends().map(seconds)),
        dead_ends().filter(|it| it.outcome.was_held).count(),
        dead_ends().count(),
        percentile(50, searches()),
        percentile(99, searches()),
        searches().fold(0.0, f64::max),
    )
}

fn percentile(percent: usize, values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(f64::NAN)
}
