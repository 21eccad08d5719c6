//! Judges what grows with use: how many days each disk and memory will last, and which channels to replace.
//!
//! | forecast | used | limit |
//! |---|---|---|
//! | `replica-memory`, `signer-memory` | the program's resident memory | its cgroup's, or else the machine's memory |
//! | `postgres-disk` | the node's database, without the write-ahead log | `doctor.database_space_gb` |
//! | `signer-disk` | all files on the disk of the signer's `data_dir` | the size of that disk |
//! | `signer-records` | the fullest part of `rules.max_records_mb` | 100 % |
//!
//! The samples survive restarts, in Postgres or in the signer's `data_dir/trends`. The hour after a start does not
//! count, because caches fill in it. A single jump counts as growth for a day, but a peak of less than an hour does
//! not.

use std::time::Instant;

use holdfast_doctor::{Check, quantity};
use holdfast_ops::trend::Trend;
use holdfast_proto::node::{
    signed,
    v1::{Finding, FindingSeverity::Risk, Forecast},
};
use holdfast_signer_client::v1::{GetNodeInfoResponse as Info, Usage};
use holdfast_store::postgres::ChannelHistory;

use super::Answer;

/// Time enough to order a disk, or to move a channel's balance.
const FEW_DAYS: i64 = 30;
/// A history of this size slows failovers down. The leader moves it out, unless something keeps it from that.
const LARGE_BYTES: u64 = 80_000_000;
/// While a replica's memory runs out, smaller histories are worth replacing too.
pub(super) const NOTABLE_BYTES: u64 = 10_000_000;
/// For a penalty, a watchtower searches all HTLCs that the channel has had, while its other claims wait. These take minutes.
pub(super) const MANY_HTLCS: u64 = 100_000_000;

/// What a replica measures itself. The signers keep their own trends.
///
/// The leader stores these. Each replica continues them at its start and when it takes over, because all replicas hold
/// the same channel histories.
#[derive(Default)]
pub(in crate::replica) struct Trends {
    memory: Trend,
    /// Whether this replica led when it resumed the stored trends. `None` until it has read them.
    resumed_as_leader: Option<bool>,
    database: Trend,
}

/// One measurement, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Facts {
    pub is_leading: bool,
    pub memory: Option<u64>,
    pub memory_limit: Option<u64>,
    pub database: Option<u64>,
    pub database_limit: Option<u64>,
}

impl Trends {
    /// Continues the `stored` trends, once in each role: a leader needs more memory than a standby, which is not growth.
    pub(super) fn resume(&mut self, stored: &[(String, Vec<u8>)], is_leading: bool) {
        if self.resumed_as_leader.replace(is_leading) == Some(is_leading) {
            return;
        }
        for (resource, trend) in [(REPLICA_MEMORY, &mut self.memory), (DATABASE, &mut self.database)] {
            let saved = stored.iter().find(|(name, _)| name == resource.check.name);
            *trend = Trend::resume(&saved.map_or_else(|| trend.save(), |(_, it)| String::from_utf8_lossy(it).into()));
        }
    }

    /// The records to store. A leader that has not read the last one's yet must not replace them.
    pub(super) fn records(&self) -> Vec<(String, Vec<u8>)> {
        if self.resumed_as_leader != Some(true) {
            return Vec::new();
        }
        let trends = [(REPLICA_MEMORY, &self.memory), (DATABASE, &self.database)];
        trends.map(|(resource, trend)| (resource.check.name.into(), trend.save().into())).into()
    }

    pub(super) fn note(&mut self, facts: Facts, us: &str, now: Instant) -> Vec<Forecast> {
        let mut all = Vec::new();
        if let Some(used) = facts.memory {
            self.memory.note(used, now);
            all.push(REPLICA_MEMORY.forecast(us, used, facts.memory_limit, self.memory.per_day()));
        }
        if let Some(used) = facts.database {
            self.database.note(used, now);
            // Each replica has slightly different figures.
            if facts.is_leading {
                all.push(DATABASE.forecast("postgres", used, facts.database_limit, self.database.per_day()));
            }
        }
        all
    }
}

pub(super) fn of_signers(signers: &[Answer<Info>]) -> Vec<Forecast> {
    let mut all = Vec::new();
    for Answer { subject, result, .. } in signers {
        let Some(growth) = result.as_ref().ok().and_then(|info| info.setup.as_ref()?.growth) else { continue };
        for (resource, usage) in [
            (&SIGNER_DISK, growth.disk_bytes),
            (&SIGNER_MEMORY, growth.memory_bytes),
            (&SIGNER_RECORDS, growth.records_percent),
        ] {
            if let Some(Usage { used, limit, growth_per_day }) = usage {
                all.push(resource.forecast(subject, used, Some(limit), growth_per_day));
            }
        }
    }
    all
}

pub(super) fn judge(forecasts: &[Forecast], histories: &[ChannelHistory]) -> Vec<Finding> {
    let resources = [REPLICA_MEMORY, DATABASE, SIGNER_DISK, SIGNER_MEMORY, SIGNER_RECORDS];
    let mut all: Vec<_> =
        forecasts.iter().filter_map(|forecast| resources.iter().find_map(|it| it.judge(forecast))).collect();
    let lacks_memory = all.iter().any(|found| found.check == REPLICA_MEMORY.check.name);
    let least_bytes = if lacks_memory { NOTABLE_BYTES } else { LARGE_BYTES };
    for ChannelHistory { channel_id, bytes, moved_htlcs } in histories {
        let channel = format!("channel {}", hex::encode(channel_id));
        if *bytes >= least_bytes {
            all.push(HISTORY.found(&channel, format!("its history takes {}", quantity(signed(*bytes), "bytes"))));
        }
        if *moved_htlcs >= MANY_HTLCS {
            all.push(HTLCS.found(&channel, format!("it has had {} million HTLCs", moved_htlcs / 1_000_000)));
        }
    }
    all
}

/// Something that can run out. Its forecast has the name of its check.
struct Resource {
    /// For the finding, such as "its disk".
    noun: &'static str,
    unit: &'static str,
    check: Check,
}

impl Resource {
    fn forecast(&self, subject: &str, used: u64, limit: Option<u64>, growth_per_day: Option<i64>) -> Forecast {
        let days_left = limit.and_then(|limit| match limit.saturating_sub(used) {
            0 => Some(0),
            free => free.checked_div(u64::try_from(growth_per_day?).ok()?),
        });
        Forecast {
            name: self.check.name.into(),
            subject: subject.into(),
            unit: self.unit.into(),
            used: signed(used),
            limit: limit.map(signed),
            growth_per_day,
            days_left: days_left.map(signed),
        }
    }

    fn judge(&self, forecast: &Forecast) -> Option<Finding> {
        let days = forecast.days_left?;
        if forecast.name != self.check.name || days >= FEW_DAYS {
            return None;
        }
        let [used, limit] = [forecast.used, forecast.limit?].map(|amount| quantity(amount, self.unit));
        let state = format!("{} is at {used} of {limit}", self.noun);
        let finding = match forecast.growth_per_day {
            Some(growth) if Some(forecast.used) < forecast.limit => {
                format!("{state}, and grows by {} a day. Days left: {days}", quantity(growth, self.unit))
            }
            _ => format!("{state}, so nothing is left"),
        };
        Some(self.check.found(&forecast.subject, finding))
    }
}

const HISTORY: Check = Check {
    name: "channel-history",
    severity: Risk,
    risk: "it grows with each payment, in every replica's memory. Failovers slow down, and its close holds up payments",
    remedy: "the leader moves it out within hours. If not, replace the channel: docs/how-to/monitor.md#replace-a-channel",
};
const HTLCS: Check = Check {
    name: "channel-htlcs",
    severity: Risk,
    risk: "a watchtower would search them for minutes to punish the peer, while its other claims wait",
    remedy: "open a new channel, and close this one: docs/how-to/monitor.md#replace-a-channel",
};
const REPLICA_MEMORY: Resource = Resource {
    noun: "its memory",
    unit: "bytes",
    check: Check {
        name: "replica-memory",
        severity: Risk,
        risk: "the kernel will kill it, and the other replicas hold the same channel histories",
        remedy: "give the replicas more memory, and replace large channels: docs/how-to/monitor.md#replace-a-channel",
    },
};
const DATABASE: Resource = Resource {
    noun: "the database",
    unit: "bytes",
    check: Check {
        name: "postgres-disk",
        severity: Risk,
        risk: "each payment adds rows, and payments stop when Postgres cannot write",
        remedy: "enlarge each server's disk, and raise doctor.database_space_gb: docs/how-to/postgres.md#how-much-it-grows",
    },
};
const SIGNER_DISK: Resource = Resource {
    noun: "the disk of its data_dir",
    unit: "bytes",
    check: Check {
        name: "signer-disk",
        severity: Risk,
        risk: "a guard on this disk grows with each payment, and the signer stops signing when it cannot write",
        remedy: "enlarge the disk, or find what else fills it. Delete none of the signer's files",
    },
};
const SIGNER_MEMORY: Resource = Resource {
    noun: "its memory",
    unit: "bytes",
    check: Check {
        name: "signer-memory",
        severity: Risk,
        risk: "the kernel will stall or kill it, and the other signers hold the same records",
        remedy: "give every signer more memory, and raise MemoryHigh and MemoryMax in its unit",
    },
};
const SIGNER_RECORDS: Resource = Resource {
    noun: "the fullest share of rules.max_records_mb",
    unit: "percent",
    check: Check {
        name: "signer-records",
        severity: Risk,
        risk: "at 100 %, the signers refuse small keysends or new channels, and later new invoices",
        remedy: "look for a flood in the signers' journal, or give every signer more memory and raise \
         rules.max_records_mb",
    },
};

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_signer_client::v1::{Growth, Setup};

    use super::{super::testing::*, *};

    const MB: u64 = 1_000_000;

    /// The forecasts after so many hours.
    fn after(hours: u64, facts: impl Fn(u64) -> Facts) -> Vec<Forecast> {
        let start = Instant::now();
        let mut trends = Trends::default();
        let note = |_, hour| {
            trends.resume(&[], facts(hour).is_leading);
            trends.note(facts(hour), "us", start + Duration::from_secs(hour * 3600))
        };
        (0..=hours).fold(Vec::new(), note)
    }

    #[test]
    fn each_resource_of_a_signer_is_a_risk_in_its_last_thirty_days() {
        for (used, growth_per_day, days_left, is_risk) in [
            (40, Some(2), Some(30), false),
            (41, Some(2), Some(29), true),
            (99, Some(0), None, false),
            (99, Some(-1), None, false),
            (99, None, None, false),
            (100, None, Some(0), true),
            (u64::MAX, Some(i64::MIN), Some(0), true),
        ] {
            let usage = Some(Usage { used, limit: 100, growth_per_day });
            let growth = Some(Growth { disk_bytes: usage, memory_bytes: usage, records_percent: usage });
            let info = Info { setup: Some(Setup { growth, ..Default::default() }), ..Default::default() };
            let forecasts = of_signers(&answers(vec![Ok(info)]));
            assert_eq!(forecasts.iter().map(|it| it.days_left).collect::<Vec<_>>(), [days_left; 3], "{usage:?}");
            let wanted = if is_risk { "signer-disk signer-memory signer-records" } else { "" };
            assert_eq!(checks(&judge(&forecasts, &[])), wanted, "{usage:?}");
        }
    }

    #[test]
    fn a_signer_that_reports_no_growth_has_no_forecast() {
        let unmeasured = Info { setup: Some(Setup::default()), ..Default::default() };
        assert_eq!(of_signers(&answers(vec![Ok(unmeasured), Ok(Info::default()), Err("refused".into())])), []);
    }

    #[test]
    fn the_leader_forecasts_the_database_and_counts_days_only_with_a_stated_size() {
        let forecasts = |is_leading, database_limit| {
            after(30, |hour| Facts { is_leading, database: Some(hour * 10 * MB), database_limit, ..Facts::default() })
        };
        assert_eq!(forecasts(false, Some(MB)), []);
        let unlimited = &forecasts(true, None)[0];
        assert_eq!((unlimited.growth_per_day, unlimited.days_left), (Some(240_000_000), None));
        let found = judge(&forecasts(true, Some(2000 * MB)), &[]);
        assert_eq!(checks(&found), "postgres-disk");
        assert_eq!(found[0].finding, "the database is at 300 MB of 2.0 GB, and grows by 240 MB a day. Days left: 7");
    }

    #[test]
    fn a_takeover_is_not_growth_of_memory_and_keeps_the_trend_of_the_database() {
        let facts = |hour| Facts {
            is_leading: hour >= 30,
            memory: Some(if hour >= 30 { 900 } else { 800 }),
            database: Some(hour),
            ..Facts::default()
        };
        let growth = |hours| after(hours, facts).iter().map(|it| it.growth_per_day).collect::<Vec<_>>();
        assert_eq!(growth(29), [Some(0)]);
        assert_eq!(growth(40), [Some(0), Some(24)]);
        assert_eq!(growth(57), [Some(0), Some(24)]);
    }

    #[test]
    fn large_histories_are_named_and_smaller_ones_too_while_memory_runs_out() {
        let histories = [(1, LARGE_BYTES), (2, LARGE_BYTES - 1), (3, NOTABLE_BYTES - 1)]
            .map(|(id, bytes)| ChannelHistory { channel_id: [id; 32], bytes, moved_htlcs: 0 });
        let found = |limit| {
            let facts = |hour| Facts { memory: Some(hour * MB), memory_limit: Some(limit), ..Facts::default() };
            judge(&after(30, facts), &histories)
        };
        let ample = found(1000 * MB);
        assert_eq!(checks(&ample), "channel-history");
        assert_eq!(ample[0].subject, format!("channel {}", "01".repeat(32)));
        assert_eq!(ample[0].finding, "its history takes 80 MB");
        assert_eq!(checks(&found(500 * MB)), "replica-memory channel-history channel-history");
    }

    #[test]
    fn a_channel_with_a_small_monitor_is_named_once_the_watchtower_would_search_too_long() {
        let found = |moved_htlcs| judge(&[], &[ChannelHistory { channel_id: [1; 32], bytes: 9000, moved_htlcs }]);
        assert_eq!(found(MANY_HTLCS - 1), []);
        assert_eq!(checks(&found(MANY_HTLCS)), "channel-htlcs");
        assert_eq!(found(MANY_HTLCS)[0].finding, "it has had 100 million HTLCs");
    }

    #[test]
    fn a_new_replica_forecasts_at_once_from_what_the_last_leader_has_stored() {
        let start = Instant::now();
        let note = |trends: &mut Trends, is_leading, hour| {
            let facts = Facts { is_leading, memory: Some(2 * hour), database: Some(hour), ..Facts::default() };
            let forecasts = trends.note(facts, "us", start + Duration::from_secs(hour * 3600));
            forecasts.iter().map(|it| it.growth_per_day).collect::<Vec<_>>()
        };
        let mut last = Trends::default();
        last.resume(&[], true);
        (0..30).for_each(|hour| drop(note(&mut last, true, hour)));
        let mut next = Trends::default();
        next.resume(&last.records(), false);
        assert_eq!(note(&mut next, false, 0), [Some(48)]);
        assert_eq!(next.records(), []);
        for hour in 0..40 {
            next.resume(&last.records(), true);
            assert_eq!(note(&mut next, true, hour), [Some(48), Some(24)]);
        }
    }
}
