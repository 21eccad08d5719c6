//! Carries one payment through the network, and asks for routes when the node would.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use holdfast_routing::{Obstacle, Step, Time, part_identity};
use lightning::{
    routing::router::{Path, RouteParameters},
    types::payment::PaymentHash,
};
use secp256k1::{PublicKey, SECP256K1};

use crate::{
    network::{Network, US, secret},
    payer::{HASH, ID, PROBE, Payer},
};

/// Times are milliseconds since the payment began.
pub const DEADLINE: u64 = 60_000;
/// For each hop, in each direction.
const HOP: u64 = 150;
const MPP_TIMEOUT: u64 = 60_000;
const TAKEOVERS: u64 = 10_000;
/// No leader acts for this long.
const TAKEOVER: u64 = 1000;

#[derive(Debug, Default)]
pub struct Outcome {
    /// Empty if the payment has failed.
    pub parts: Vec<Path>,
    pub fee_msat: u64,
    pub attempts: usize,
    pub took: u64,
    pub obstacle: Option<Obstacle>,
    /// Whether the payee has held parts of it in vain.
    pub was_held: bool,
    /// Processor time.
    pub searches: Vec<Duration>,
    /// A line for each HTLC, and for each search without a route.
    pub trace: Vec<String>,
}

impl Outcome {
    pub fn is_paid(&self) -> bool {
        !self.parts.is_empty()
    }
}

pub struct Htlc {
    pub hash: PaymentHash,
    pub path: Path,
    pub ephemeral: PublicKey,
    /// The sides that it has crossed, with its amount in each.
    locked: Vec<(usize, u64)>,
    failure: Option<Vec<u8>>,
    left: u64,
    returns: u64,
}

/// Leaves the balances as they were, so that each payer meets the same network.
pub fn pay(network: &mut Network, payer: &mut Payer, invoice: &RouteParameters) -> Outcome {
    let (mut outcome, mut htlcs, mut now) = (Outcome::default(), Vec::<Htlc>::new(), 0);
    let (mut params, mut due, mut is_stuck) = (invoice.clone(), Some(0), false);
    let mut stored = payer.has_takeovers.then(|| payer.pathfinder().unwrap().memory.encode());
    let (mut takeover, mut leads_from) = (fastrand::Rng::with_seed(payer.clock_s).u64(..TAKEOVERS), 0);
    let max_fee_msat = invoice.max_total_routing_fee_msat.unwrap();
    loop {
        while due.take_if(|due| *due <= now).is_some() && !is_stuck && now < DEADLINE {
            let sent: Vec<_> = htlcs.iter().filter(|htlc| htlc.hash == HASH).map(|htlc| &htlc.path).collect();
            params.final_value_msat =
                invoice.final_value_msat.saturating_sub(sent.iter().map(|it| it.final_value_msat()).sum());
            params.max_total_routing_fee_msat = Some(max_fee_msat - sent.iter().map(|it| it.fee_msat()).sum::<u64>());
            if params.final_value_msat == 0 {
                break;
            }
            let time = Time { age: Duration::from_millis(now), left: Duration::from_millis(DEADLINE - now) };
            let (step, took) = timed(|| payer.step(network, params.clone(), &sent, time));
            if !matches!(step, Step::Wait(_)) || htlcs.iter().all(|htlc| htlc.hash == HASH) {
                outcome.searches.push(took);
            }
            let obstacle = payer.pathfinder().and_then(|it| it.obstacle(ID));
            outcome.trace.extend(obstacle.map(|obstacle| format!("  {now} ms: {obstacle:?}")));
            let (hash, paths, pause) = match step {
                Step::Send(paths) => (HASH, paths, Duration::ZERO),
                Step::Probe(paths) => (PROBE, paths, Duration::ZERO),
                Step::Wait(pause) => (HASH, Vec::new(), pause),
                Step::Stuck => {
                    is_stuck = true;
                    break;
                }
            };
            due = Some(now + pause.as_millis() as u64);
            for path in paths {
                outcome.attempts += 1;
                let (key, now_s) = (secret(usize::MAX - outcome.attempts), payer.clock_s);
                if let Some(pathfinder) = payer.pathfinder() {
                    let others: Vec<_> = htlcs.iter().filter(|other| other.hash == HASH).collect();
                    assert!(
                        others.iter().all(|other| part_identity(&other.path) != part_identity(&path)),
                        "two parts are equal"
                    );
                    assert!(others.len() < invoice.payment_params.max_path_count.into(), "too many parts");
                    pathfinder.sent(ID, hash, path.clone(), Some(key.secret_bytes().into()), now_s);
                }
                let ephemeral = key.public_key(SECP256K1);
                let htlc = Htlc { hash, path, ephemeral, locked: Vec::new(), failure: None, left: now, returns: now };
                let htlc = htlc.send(network, &htlcs);
                outcome.trace.push(htlc.describe(network));
                htlcs.push(htlc);
            }
        }
        let arrived = htlcs.iter().filter(|htlc| htlc.failure.is_none()).map(|htlc| htlc.path.final_value_msat());
        if arrived.sum::<u64>() >= invoice.final_value_msat {
            now = htlcs.iter().map(|htlc| htlc.returns.saturating_sub(MPP_TIMEOUT)).max().unwrap();
            htlcs.extract_if(.., |htlc| htlc.hash == PROBE).for_each(|htlc| htlc.unlock(network));
            break;
        }
        let Some(next) = htlcs.iter().map(|htlc| htlc.returns).chain(due).min() else { break };
        now = next;
        if let Some(stored) = &mut stored {
            if now >= takeover {
                let (progress, now_s) = (payer.pathfinder().unwrap().progress(ID), payer.clock_s);
                payer.take_over(stored);
                let parts = htlcs.iter().filter(|htlc| htlc.hash == HASH).map(|htlc| htlc.path.clone()).collect();
                payer.pathfinder().unwrap().resume(ID, &progress, HASH, parts, now_s);
                (leads_from, takeover) = (takeover + TAKEOVER, takeover + TAKEOVERS);
                due = Some(leads_from);
            } else if now + 5000 < takeover {
                *stored = payer.pathfinder().unwrap().memory.encode();
            }
        }
        for htlc in htlcs.extract_if(.., |htlc| htlc.returns == now) {
            htlc.unlock(network);
            let nodes: Vec<_> = htlc.locked.iter().map(|(side, _)| network.sides[*side].to).collect();
            let channel = htlc.path.hops.get(nodes.len()).map(|hop| hop.short_channel_id);
            params.payment_params.previously_failed_channels.extend(channel);
            payer.failed(&htlc, &nodes, htlc.failure.as_deref().unwrap_or(&[0, 23]), payer.clock_s + now / 1000);
            outcome.was_held |= htlc.failure.is_none();
            due = Some(now.max(leads_from));
        }
    }
    htlcs.iter().for_each(|htlc| htlc.unlock(network));
    outcome.fee_msat = htlcs.iter().map(|htlc| htlc.locked[0].1).sum::<u64>().saturating_sub(invoice.final_value_msat);
    assert!(outcome.fee_msat <= max_fee_msat || payer.pathfinder().is_none(), "{outcome:?}");
    outcome.parts = htlcs.into_iter().map(|htlc| htlc.path).collect();
    payer.clock_s += now / 1000;
    Outcome { took: now, obstacle: payer.finish(&outcome.parts, payer.clock_s), ..outcome }
}

/// The kernel counts a thread's time only now and then, so short work is measured by the clock.
fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let processor = || {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
    };
    let (before, began) = (processor(), Instant::now());
    let (result, took) = (work(), began.elapsed());
    let after = (took > Duration::from_millis(5)).then(std::thread::yield_now).and_then(|()| processor());
    (result, after.zip(before).map_or(took, |(after, before)| took.min(after - before)))
}

impl Htlc {
    fn send(mut self, network: &mut Network, others: &[Self]) -> Self {
        let (hops, now) = (&self.path.hops, self.left);
        let (mut node, mut msat) = (US, self.path.final_value_msat() + self.path.fee_msat());
        assert!(hops.iter().map(|hop| hop.cltv_expiry_delta).sum::<u32>() <= 2016);
        for (at, hop) in hops.iter().enumerate() {
            let (mut side, to) = (network.side(hop.short_channel_id, node), network.numbers[&hop.pubkey]);
            assert_eq!((network.sides[side].from, network.sides[side].to), (node, to));
            if let Some(before) = hops[..at].last() {
                msat -= before.fee_msat;
                // Probes return at once, so two of them can miss each other in a channel.
                let stay = now + HOP * at as u64..now + HOP * (2 * hops.len() - at) as u64;
                let unmet_msat: u64 = others.iter().filter_map(|other| other.misses(side, &stay)).sum();
                let refusal = |network: &Network, side| {
                    network.refusal(side, msat, before.fee_msat, before.cltv_expiry_delta, now)
                };
                network.sides[side].balance_msat += unmet_msat;
                self.failure = refusal(network, side);
                network.sides[side].balance_msat -= unmet_msat;
                let fits = |other: &&usize| network.sides[**other].from == node && refusal(network, **other).is_none();
                if self.failure.is_some()
                    && network.swaps_channels
                    && let Some(other) = network.nodes[to].incoming.iter().find(fits)
                {
                    (side, self.failure) = (*other, None);
                }
            }
            if self.failure.is_some() {
                break;
            }
            let locked_msat = if self.hash == PROBE { msat.min(network.sides[side].balance_msat) } else { msat };
            network.sides[side].balance_msat -= locked_msat;
            self.locked.push((side, locked_msat));
            node = to;
        }
        if self.hash == PROBE {
            self.failure.get_or_insert(vec![0x40, 15]);
        }
        self.returns += 2 * HOP * self.locked.len() as u64 + if self.failure.is_some() { 0 } else { MPP_TIMEOUT };
        self
    }

    fn describe(&self, network: &Network) -> String {
        let nodes: Vec<_> = self.path.hops.iter().map(|hop| network.numbers[&hop.pubkey]).collect();
        let (reached, missed) = nodes.split_at(self.locked.len());
        let (sat, fee_sat) = (self.path.final_value_msat() / 1000, self.path.fee_msat() / 1000);
        let (kind, code) = (if self.hash == PROBE { "probe" } else { "part" }, self.failure.as_ref().map(|it| it[1]));
        format!("  {} ms: {kind} of {sat} + {fee_sat} sat, {reached:?} {code:?} {missed:?}", self.left)
    }

    /// The amount of a probe that is in this side only at another time.
    fn misses(&self, side: usize, time: &Range<u64>) -> Option<u64> {
        let at = self.locked.iter().position(|(other, _)| *other == side)?;
        let (comes, goes) = (self.left + HOP * at as u64, self.returns - HOP * at as u64);
        (self.hash == PROBE && (goes <= time.start || time.end <= comes)).then_some(self.locked[at].1)
    }

    fn unlock(&self, network: &mut Network) {
        self.locked.iter().for_each(|(side, msat)| network.sides[*side].balance_msat += msat);
    }
}
