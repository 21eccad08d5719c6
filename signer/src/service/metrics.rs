//! The signer's metrics. docs/reference/metrics.md describes each.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use holdfast_proto::signer::v1;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram, info::Info},
    registry::Registry,
};

use super::{alarms::Deadline, ratios::Ratios};
use crate::{
    guard::GuardMetrics,
    rules::{Rule, spending::budget::Allowance},
};

pub(super) struct Metrics {
    registry: Registry,
    pub(super) watch: WatchMetrics,
    signatures: Counter,
    refusals: Family<RuleLabel, Counter>,
    calls: Family<CallLabel, Histogram>,
    rules_seconds: Counter<f64, AtomicU64>,
    term: Gauge,
    channels: Gauge,
    ready: Gauge,
    paused: Gauge,
    guard_sound: Gauge,
    records_used: Gauge,
    loss_bound: Gauge,
    loss_bound_used: Gauge,
    forwards_declined: Counter,
    limits: Family<LimitLabel, Gauge>,
    limits_used: Family<LimitLabel, Gauge>,
    ratios: Ratios,
    daily_allowance: Gauge,
    spent_today: Gauge,
    daily_fees: Gauge,
    fees_today: Gauge,
    chain_height: Gauge,
    chain_age: Gauge,
    deadlines: Family<DeadlineLabel, Gauge>,
    disk_free: Family<FolderLabel, Gauge>,
    rehearsal_ages: Family<RehearsalLabel, Gauge>,
    certificate_remaining: Gauge<f64, AtomicU64>,
}

/// Of the signer's own bitcoind and the watchtower. All are zero without one.
#[derive(Default)]
pub(super) struct WatchMetrics {
    pub(super) configured: Gauge,
    pub(super) bitcoind_up: Up,
    pub(super) bitcoind_height: Gauge,
    pub(super) watchtower_up: Up,
    pub(super) watchtower_height: Gauge,
    pub(super) transactions: Counter,
    pub(super) stuck: Gauge,
    pub(super) reserve: Gauge,
    pub(super) reserve_needed: Gauge,
    pub(super) has_searched: AtomicBool,
}

impl WatchMetrics {
    fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for (name, help, gauge) in [
            ("bitcoind_configured", "Whether the signer has a bitcoind of its own", &metrics.configured),
            (
                "bitcoind_up",
                "Whether the signer's bitcoind answers, and agrees with it on the chain",
                &metrics.bitcoind_up.gauge,
            ),
            ("bitcoind_height", "Newest block of the signer's bitcoind", &metrics.bitcoind_height),
            ("watchtower_up", "Whether the watchtower has checked the newest block", &metrics.watchtower_up.gauge),
            ("watchtower_height", "Newest block on which the watchtower has acted", &metrics.watchtower_height),
            ("watchtower_stuck_claims", "Claims that the watchtower cannot publish or pay for", &metrics.stuck),
            ("reserve_sat", "Confirmed UTXOs for the watchtower's fees", &metrics.reserve),
            ("reserve_needed_sat", "Fees of the watchtower's claims during a spike", &metrics.reserve_needed),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let published = "Transactions that the watchtower has published";
        registry.register("watchtower_transactions", published, metrics.transactions.clone());
        metrics
    }

    /// The same figures for `holdfast doctor`.
    pub(super) fn describe(&self) -> Option<v1::Watchtower> {
        let (number, now) = (|gauge: &Gauge| gauge.get().unsigned_abs(), Instant::now());
        (self.configured.get() > 0).then(|| v1::Watchtower {
            problem: self.bitcoind_up.problem(now).or_else(|| self.watchtower_up.problem(now)).unwrap_or_default(),
            reserve_sat: self.has_searched.load(Ordering::Relaxed).then(|| number(&self.reserve)),
            reserve_needed_sat: number(&self.reserve_needed),
            stuck_claims: number(&self.stuck),
        })
    }
}

/// Whether a thread's last step has succeeded. A stalled thread reports nothing, so a success expires.
#[derive(Clone, Default)]
pub(super) struct Up {
    gauge: Gauge,
    /// Until when the success lasts, or what has failed.
    last: Arc<Mutex<Option<Result<Instant, String>>>>,
}

impl Up {
    const LASTS: Duration = Duration::from_secs(300);

    pub(super) fn set(&self, outcome: Result<(), String>, now: Instant) {
        *self.last.lock() = Some(outcome.map(|()| now + Self::LASTS));
    }

    pub(super) fn problem(&self, now: Instant) -> Option<String> {
        match &*self.last.lock() {
            None => Some("it has not finished its first round".into()),
            Some(Ok(until)) => (*until <= now).then(|| "it has finished no round for five minutes".into()),
            Some(Err(why)) => Some(why.clone()),
        }
    }

    fn sample(&self, now: Instant) {
        self.gauge.set(self.problem(now).is_none().into());
    }
}

/// The values that are sampled at each scrape.
pub(super) struct Now {
    pub(super) term: u64,
    pub(super) channels: usize,
    pub(super) ready: bool,
    pub(super) paused: bool,
    pub(super) guard_sound: bool,
    pub(super) records_used_percent: u64,
    pub(super) loss: v1::Loss,
    pub(super) limits: Vec<v1::Limit>,
    pub(super) allowance: Allowance,
    pub(super) daily_fees_sat: u64,
    pub(super) chain_height: u32,
    pub(super) chain_age_seconds: u64,
    pub(super) deadlines: BTreeMap<&'static str, Deadline>,
    pub(super) certificate_expires: SystemTime,
    pub(super) disk_free_bytes: Option<u64>,
    pub(super) rehearsal_ages: Vec<(&'static str, Duration)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RuleLabel {
    rule: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabel {
    limit: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabel {
    call: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DeadlineLabel {
    what: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FolderLabel {
    folder: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RehearsalLabel {
    rehearsal: &'static str,
}

/// From 50 microseconds, for a cached answer, to 10 seconds, for a token that hardly answers.
const SECONDS: [f64; 13] = [0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.0, 10.0];

impl Metrics {
    pub(super) fn new(guard: &GuardMetrics) -> Self {
        let mut registry = Registry::with_prefix("holdfast_signer");
        holdfast_ops::log::register_metrics(&mut registry);
        let signatures = Counter::default();
        let refusals = Family::<RuleLabel, Counter>::default();
        let calls = Family::<CallLabel, Histogram>::new_with_constructor(|| Histogram::new(SECONDS));
        let [term, channels, ready, paused, guard_sound, chain_height] = [(); 6].map(|()| Gauge::default());
        let [daily_allowance, spent_today, daily_fees, fees_today] = [(); 4].map(|()| Gauge::default());
        let deadlines = Family::<DeadlineLabel, Gauge>::default();
        registry.register("signatures", "Signatures given out", signatures.clone());
        registry.register("refusals", "Requests refused, by rule", refusals.clone());
        registry.register("call_seconds", "Time to answer, by call", calls.clone());
        let rules_seconds = Counter::<f64, AtomicU64>::default();
        registry.register(
            "rules_seconds",
            "Time spent checking requests; a rate near 1 is the limit",
            rules_seconds.clone(),
        );
        registry.register("newest_term", "Newest term announced", term.clone());
        registry.register("channels", "Channels that the signer has a record of", channels.clone());
        registry.register("ready", "Whether the last rehearsal of keys and guard passed", ready.clone());
        registry.register("paused", "Whether an operator has paused signing", paused.clone());
        let sound = "0 if the guard has lost records or is an old copy";
        registry.register("guard_sound", sound, guard_sound.clone());
        let records_used = Gauge::default();
        registry.register("records_used_percent", "Fullest share of rules.max_records_mb", records_used.clone());
        let ([loss_bound, loss_bound_used], forwards_declined) =
            ([(); 2].map(|()| Gauge::default()), Counter::default());
        registry.register("loss_bound_sat", "The daily loss limit", loss_bound.clone());
        registry.register("loss_bound_used_sat", "How much of the daily loss limit is in use", loss_bound_used.clone());
        registry.register(
            "forwards_declined",
            "Forwards that exceeded the daily loss limit",
            forwards_declined.clone(),
        );
        let [limits, limits_used] = [(); 2].map(|()| Family::<LimitLabel, Gauge>::default());
        registry.register("limit_sat", "Each limit on amounts", limits.clone());
        registry.register("limit_used_sat", "How much of each limit is in use", limits_used.clone());
        let ratios = Ratios::new(&mut registry);
        let daily = "The daily allowance";
        registry.register("daily_allowance_sat", daily, daily_allowance.clone());
        registry.register("spent_today_sat", "Spent without an order since midnight UTC", spent_today.clone());
        registry.register("daily_fees_sat", "Daily fee limit of the wallet and sweeps", daily_fees.clone());
        registry.register("fees_today_sat", "Fees on the chain today", fees_today.clone());
        registry.register("chain_height", "Newest block that the signer knows", chain_height.clone());
        let chain_age = Gauge::default();
        registry.register("chain_age_seconds", "Time since the timestamp of the newest block", chain_age.clone());
        let watch = WatchMetrics::new(&mut registry);
        let left = "Blocks until money can be lost unless somebody acts";
        registry.register("deadline_blocks", left, deadlines.clone());
        let disk_free = Family::<FolderLabel, Gauge>::default();
        registry.register("disk_free_bytes", "Space left on the disk of a folder", disk_free.clone());
        let rehearsal_ages = Family::<RehearsalLabel, Gauge>::default();
        registry.register("rehearsal_age_seconds", "Time since a rehearsal last succeeded", rehearsal_ages.clone());
        let durable = "Time until a commit of the guard was durable";
        registry.register("guard_commit_seconds", durable, guard.commit_seconds.clone());
        let overtaken = "Commits decided again because another signer's came first";
        registry.register("guard_overtaken", overtaken, guard.overtaken.clone());
        registry.register("journal_bytes", "Bytes added to the journal", guard.journal_bytes.clone());
        let certificate_remaining = Gauge::<f64, AtomicU64>::default();
        let until = "Time until the certificate of the signer or its CA expires";
        registry.register("certificate_remaining_seconds", until, certificate_remaining.clone());
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "The signer's version", build);
        // A rule that never refused shows as zero.
        for rule in Rule::OF_SIGNER {
            drop(refusals.get_or_create(&RuleLabel { rule: rule.name().into() }));
        }
        Self {
            registry,
            watch,
            signatures,
            refusals,
            calls,
            rules_seconds,
            term,
            channels,
            ready,
            paused,
            guard_sound,
            records_used,
            loss_bound,
            loss_bound_used,
            forwards_declined,
            limits,
            limits_used,
            ratios,
            daily_allowance,
            spent_today,
            daily_fees,
            fees_today,
            chain_height,
            chain_age,
            deadlines,
            disk_free,
            rehearsal_ages,
            certificate_remaining,
        }
    }

    pub(super) fn answered(&self, call: &'static str, took: Duration) {
        self.calls.get_or_create(&CallLabel { call }).observe(took.as_secs_f64());
    }

    pub(super) fn decided(&self, took: Duration) {
        self.rules_seconds.inc_by(took.as_secs_f64());
    }

    pub(super) fn rules_seconds(&self) -> f64 {
        self.rules_seconds.get()
    }

    pub(super) fn refused(&self, rule: &str) {
        self.refusals.get_or_create(&RuleLabel { rule: rule.into() }).inc();
    }

    pub(super) fn declined(&self, forwards: usize) {
        self.forwards_declined.inc_by(forwards as u64);
    }

    pub(super) fn signed(&self, count: usize) {
        self.signatures.inc_by(count as u64);
    }

    pub(super) fn signatures(&self) -> u64 {
        self.signatures.get()
    }

    /// The rules that refused something, and how often.
    pub(super) fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Rule::OF_SIGNER
            .iter()
            .map(|rule| (rule.name(), self.refusals.get_or_create(&RuleLabel { rule: rule.name().into() }).get()))
            .filter(|(_, count)| *count > 0)
    }

    pub(super) fn text(&self, now: &Now) -> String {
        let used_sat = now.loss.lost_today_sat.saturating_add(now.loss.at_risk_sat);
        for (gauge, value) in [
            (&self.term, now.term),
            (&self.channels, now.channels as u64),
            (&self.records_used, now.records_used_percent),
            (&self.chain_height, now.chain_height.into()),
            (&self.chain_age, now.chain_age_seconds),
            (&self.loss_bound, now.loss.bound_sat.unwrap_or(0)),
            (&self.loss_bound_used, now.loss.bound_sat.map_or(0, |_| used_sat)),
            (&self.daily_allowance, now.allowance.daily_sat),
            (&self.spent_today, now.allowance.spent_sat),
            (&self.daily_fees, now.daily_fees_sat),
            (&self.fees_today, now.allowance.fees_sat),
        ] {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        self.watch.bitcoind_up.sample(Instant::now());
        self.watch.watchtower_up.sample(Instant::now());
        self.ready.set(now.ready.into());
        self.paused.set(now.paused.into());
        self.guard_sound.set(now.guard_sound.into());
        if let Some(bytes) = now.disk_free_bytes {
            self.disk_free.get_or_create(&FolderLabel { folder: "data_dir" }).set(bytes.try_into().unwrap_or(i64::MAX));
        }
        for &(rehearsal, age) in &now.rehearsal_ages {
            self.rehearsal_ages.get_or_create(&RehearsalLabel { rehearsal }).set(age.as_secs().cast_signed());
        }
        self.limits.clear();
        self.limits_used.clear();
        for v1::Limit { name, limit_sat, used_sat, .. } in &now.limits {
            for (family, sat) in [(&self.limits, *limit_sat), (&self.limits_used, *used_sat)] {
                family.get_or_create(&LimitLabel { limit: name.clone() }).set(sat.try_into().unwrap_or(i64::MAX));
            }
        }
        self.ratios.sample(now, &self.watch);
        self.deadlines.clear();
        for (&what, deadline) in &now.deadlines {
            self.deadlines.get_or_create(&DeadlineLabel { what }).set(deadline.blocks);
        }
        let left = now.certificate_expires.duration_since(SystemTime::now()).unwrap_or_default();
        self.certificate_remaining.set(left.as_secs_f64());
        let mut text = String::new();
        match encode(&mut text, &self.registry) {
            Ok(()) => text,
            // Writing to a string does not fail.
            Err(fmt::Error) => String::new(),
        }
    }
}
