//! Exports a snapshot as Prometheus metrics.

use std::{
    collections::BTreeMap,
    fmt, fs,
    sync::Arc,
    time::{Duration, SystemTime},
};

use holdfast_ops::memory;
use holdfast_proto::node::{Word, unix_ms};
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder},
    metrics::{MetricType, counter::ConstCounter},
};

use crate::snapshot::{BitcoindPart, Part, Snapshot};

/// Exports the snapshot that it was last given.
#[derive(Clone, Debug, Default)]
pub(super) struct Figures(Arc<Mutex<Option<Arc<Snapshot>>>>);

impl Figures {
    pub fn show(&self, snapshot: Arc<Snapshot>) {
        *self.0.lock() = Some(snapshot);
    }
}

impl Collector for Figures {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let snapshot = self.0.lock().clone();
        let values = snapshot.as_deref().map(values).unwrap_or_default();
        for (name, help) in GAUGES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for value in values.iter().filter(|value| value.name == *name) {
                gauge(&mut metric, value)?;
            }
        }
        if let Some(seconds) = cpu_seconds() {
            let (name, help) = ("process_cpu_seconds", "Processor time that the process has used");
            let metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(seconds).encode(metric)?;
        }
        Ok(())
    }
}

/// Every gauge, with its help, from which docs/reference/metrics.md is generated.
const GAUGES: &[(&str, &str)] = &[
    ("build_info", "Always 1; the labels name the version and the replica"),
    ("leading", "1 on the leader, 0 on a standby"),
    ("ready", "1 if this replica leads or could take over"),
    ("term", "Newest term known to this replica"),
    ("leader_info", "Always 1; the label names the leader according to the database"),
    ("leader_since_timestamp_seconds", "When the leader's term began, in seconds since the Unix epoch"),
    ("takeover_seconds", "How long the latest failover took"),
    ("takeover_phase_seconds", "How long each phase of the latest failover took"),
    ("part_up", "1 if Postgres, a signer or bitcoind answered the last check"),
    ("part_answer_seconds", "How long Postgres, a signer or bitcoind took to answer the last check"),
    ("signer_up", "1 if this signer answered the last check and can sign"),
    ("paused", "1 while an operator has paused signing"),
    ("database_behind", "1 while the leader moves no money, because its database has lost commits"),
    ("database_bytes", "Size of the database"),
    ("bitcoind_height", "Height of bitcoind's best chain"),
    ("bitcoind_up", "1 if this bitcoind answers, has the best chain, and has not lied lately"),
    ("bitcoind_blocks", "Height that this bitcoind reports"),
    ("bitcoind_answer_seconds", "How long this bitcoind took to answer the last check"),
    ("bitcoind_pruned_height", "Oldest block that this bitcoind has; absent unless it is pruned"),
    ("block_height", "Height of the leader's chain tip"),
    ("chain_lag_blocks", "Blocks that the leader is behind bitcoind"),
    ("certificate_remaining_seconds", "Time until this replica's certificate or its CA expires; negative afterwards"),
    ("doctor_findings", "What the doctor found within the last minute"),
    ("rehearsal_age_seconds", "Time since a rehearsal of this replica last succeeded; since 1970 if it never has"),
    ("peers", "Peers connected to the leader"),
    ("peers_away", "Disconnected peers that the leader keeps trying to reach"),
    ("peers_with_backup", "Peers connected to the leader that hold an encrypted backup of its channels"),
    ("channels", "Channels of the leader"),
    ("usable_channels", "Channels that can be used now"),
    ("balance_sat", "The node's money: lightning, onchain-confirmed, onchain-pending or closing"),
    ("reserve_sat", "What the wallet keeps for the fees of closing channels"),
    ("reserve_missing_sat", "What the wallet's confirmed UTXOs lack of its reserve"),
    ("reserve_covers_sat_per_vb", "Highest fee rate at which the confirmed UTXOs pay for closing all channels"),
    ("reserve_low", "1 if the wallet lacks some of its reserve, or cannot pay what a claim bids at first"),
    ("claim_fee_rate_sat_per_vb", "Fee rate that a claim with a deadline bids at first"),
    ("claims_underfunded", "Claims that bid too little, because UTXOs are lacking or the signers refuse the fee"),
    ("failed_sends", "Withdrawals of the last 1008 blocks that can no longer confirm"),
    ("ledger_difference_msat", "By how much the ledger differs from the money in the wallet and the channels"),
    ("ledger_unexplained_close_msat", "By how much the closes of the last 144 blocks differ from the ledger"),
    ("ledger_unchecked_seconds", "Longest time for which an account of the ledger was not compared with the money"),
    ("invoices_paid_twice", "Invoices that an earlier release let several payers pay"),
    ("liquidity_msat", "What the node can send (outbound) and receive (inbound) over Lightning now"),
    ("htlcs", "HTLCs in flight"),
    ("htlcs_msat", "Total amount of the HTLCs in flight"),
    ("htlc_nearest_deadline_blocks", "Blocks until the first HTLC in flight expires; absent when there is none"),
    ("snapshot_age_seconds", "Age of the figures about the node; grows while the node is stuck"),
    ("process_resident_memory_bytes", "Memory that the process uses"),
    ("process_open_fds", "Files and sockets that the process has open"),
];

struct Value {
    name: &'static str,
    labels: Vec<(&'static str, String)>,
    value: f64,
}

fn values(s: &Snapshot) -> Vec<Value> {
    let mut all = Vec::new();
    let mut put = |name, labels: &[(&'static str, &str)], value: f64| {
        let labels = labels.iter().map(|(key, value)| (*key, (*value).to_owned())).collect();
        all.push(Value { name, labels, value });
    };
    put("leading", &[], f64::from(u8::from(s.leading)));
    put("ready", &[], f64::from(u8::from(s.away.is_empty())));
    put("snapshot_age_seconds", &[], s.at.elapsed().unwrap_or_default().as_secs_f64());
    if let Some(info) = &s.info {
        put("build_info", &[("version", &info.version), ("replica", &info.replica)], 1.0);
        put("term", &[], info.term as f64);
        if s.leading {
            put("block_height", &[], info.block_height.into());
            put("database_behind", &[], f64::from(u8::from(!info.database_behind.is_empty())));
            put("peers", &[], info.peer_count.into());
            put("channels", &[], info.channel_count.into());
            put("usable_channels", &[], info.usable_channel_count.into());
            if let Some(theirs) = s.watched.bitcoind_height {
                put("chain_lag_blocks", &[], f64::from(theirs) - f64::from(info.block_height));
            }
        }
    }
    if let Ok(leader) = &s.leader {
        if !leader.leader.is_empty() {
            put("leader_info", &[("replica", &leader.leader)], 1.0);
            put(
                "leader_since_timestamp_seconds",
                &[],
                leader.elect_time.as_ref().map_or(0.0, |time| unix_ms(time) as f64 / 1e3),
            );
        }
        if let Some(takeover) = leader.takeovers.first() {
            let seconds = |took: &prost_types::Duration| Duration::try_from(*took).unwrap_or_default().as_secs_f64();
            for (phase, took) in &takeover.phases {
                put("takeover_phase_seconds", &[("phase", phase)], seconds(took));
            }
            put("takeover_seconds", &[], takeover.phases.values().map(seconds).sum());
        }
    }
    for Part { name, away, took } in &s.watched.parts {
        put("part_up", &[("part", name)], f64::from(u8::from(away.is_none())));
        if let Some(took) = took {
            put("part_answer_seconds", &[("part", name)], took.as_secs_f64());
        }
    }
    for Part { name, away, .. } in &s.watched.signers {
        put("signer_up", &[("signer", name)], f64::from(u8::from(away.is_none())));
    }
    for BitcoindPart { part: Part { name, away, took }, height, pruned_below } in &s.watched.bitcoinds {
        for (metric, value) in [
            ("bitcoind_up", Some(f64::from(u8::from(away.is_none())))),
            ("bitcoind_blocks", height.map(f64::from)),
            ("bitcoind_answer_seconds", took.map(|took| took.as_secs_f64())),
            ("bitcoind_pruned_height", pruned_below.map(f64::from)),
        ] {
            value.into_iter().for_each(|value| put(metric, &[("bitcoind", name)], value));
        }
    }
    put("paused", &[], f64::from(u8::from(s.watched.paused_by.is_some())));
    if let Some(height) = s.watched.bitcoind_height {
        put("bitcoind_height", &[], height.into());
    }
    if let Some(bytes) = s.watched.database_bytes {
        put("database_bytes", &[], bytes as f64);
    }
    if let Some(expire) = s.watched.certificates_expire {
        put("certificate_remaining_seconds", &[], seconds_until(expire));
    }
    let mut findings = BTreeMap::<_, u32>::new();
    for finding in s.watched.findings.iter().flatten() {
        *findings.entry((&finding.check, finding.severity().word())).or_default() += 1;
    }
    for ((check, severity), count) in findings {
        put("doctor_findings", &[("check", check), ("severity", &severity)], count.into());
    }
    // The signers report theirs, because a replica could lie.
    for own in s.watched.rehearsals.iter().filter(|it| it.subject.starts_with("replica ")) {
        let success = own.success_time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH);
        put("rehearsal_age_seconds", &[("rehearsal", &own.name)], -seconds_until(success).round());
    }
    if let Some(peers) = &s.peers {
        let away = peers.iter().filter(|peer| peer.persistent && !peer.connected).count();
        put("peers_away", &[], away as f64);
        let holding = peers.iter().filter(|peer| peer.holds_backup).count();
        put("peers_with_backup", &[], holding as f64);
    }
    if let Some(balance) = &s.balance {
        put("balance_sat", &[("where", "onchain-confirmed")], balance.onchain_confirmed_sat as f64);
        put("balance_sat", &[("where", "onchain-pending")], balance.onchain_pending_sat as f64);
        put("balance_sat", &[("where", "lightning")], balance.lightning_sat as f64);
        put("balance_sat", &[("where", "closing")], balance.closing_sat as f64);
        put("reserve_sat", &[], balance.onchain_reserve_sat as f64);
        put("reserve_missing_sat", &[], balance.reserve_missing_sat as f64);
        if let Some(rate) = balance.reserve_covers_sat_per_vb {
            put("reserve_covers_sat_per_vb", &[], rate.into());
        }
        let is_low = |rate| balance.reserve_missing_sat > 0 || rate < balance.claim_fee_rate_sat_per_vb;
        put("reserve_low", &[], f64::from(u8::from(balance.reserve_covers_sat_per_vb.is_some_and(is_low))));
        put("claim_fee_rate_sat_per_vb", &[], balance.claim_fee_rate_sat_per_vb.into());
        put("claims_underfunded", &[], balance.underfunded_claim_count.into());
        put("failed_sends", &[], balance.failed_send_txids.len() as f64);
        put("liquidity_msat", &[("direction", "outbound")], balance.lightning_outbound_msat as f64);
        put("liquidity_msat", &[("direction", "inbound")], balance.lightning_inbound_msat as f64);
    }
    if let Some(ledger) = &s.watched.ledger {
        let compared = SystemTime::UNIX_EPOCH + Duration::from_millis(ledger.compare_time.as_ref().map_or(0, unix_ms));
        put("ledger_unchecked_seconds", &[], compared.elapsed().unwrap_or_default().as_secs_f64());
        if !ledger.accounts.is_empty() {
            put("ledger_difference_msat", &[], ledger.difference_msat as f64);
            put("ledger_unexplained_close_msat", &[], ledger.unexplained_close_msat as f64);
            put("invoices_paid_twice", &[], ledger.paid_twice_count.into());
        }
    }
    if let Some(htlcs) = &s.htlcs {
        put("htlcs", &[("direction", "inbound")], htlcs.inbound as f64);
        put("htlcs", &[("direction", "outbound")], htlcs.outbound as f64);
        put("htlcs_msat", &[("direction", "inbound")], htlcs.inbound_msat as f64);
        put("htlcs_msat", &[("direction", "outbound")], htlcs.outbound_msat as f64);
        if let Some(blocks) = htlcs.nearest_deadline_blocks {
            put("htlc_nearest_deadline_blocks", &[], blocks as f64);
        }
    }
    if let Some(bytes) = memory::resident_bytes() {
        put("process_resident_memory_bytes", &[], bytes as f64);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        put("process_open_fds", &[], open.count() as f64);
    }
    all
}

fn gauge(metric: &mut MetricEncoder<'_>, value: &Value) -> Result<(), fmt::Error> {
    if value.labels.is_empty() {
        return number(metric, value.value);
    }
    let labels: Vec<(&str, &str)> = value.labels.iter().map(|(key, value)| (*key, value.as_str())).collect();
    number(&mut metric.encode_family(&labels)?, value.value)
}

/// Writes whole numbers without a fraction, because people read them too.
fn number(metric: &mut MetricEncoder<'_>, value: f64) -> Result<(), fmt::Error> {
    match value.fract() == 0.0 && value.abs() < 9e15 {
        true => metric.encode_gauge(&(value as i64)),
        false => metric.encode_gauge(&value),
    }
}

fn seconds_until(moment: SystemTime) -> f64 {
    match moment.duration_since(SystemTime::now()) {
        Ok(left) => left.as_secs_f64(),
        Err(gone) => -gone.duration().as_secs_f64(),
    }
}

fn cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program's name, in parentheses, may contain any character; utime and stime are the 14th and 15th fields.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let ticks: u64 = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    // Linux reports 100 ticks per second to programs, whatever its own clock rate.
    Some(Duration::from_millis(ticks * 10).as_secs_f64())
}
