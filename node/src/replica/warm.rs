//! Keeps the connection to Postgres open for a takeover, and notes which parts are unavailable.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_api::{Custody, Member, Part};
use holdfast_model::ReadError;
use holdfast_ops::{outage::Outage, tick};
use holdfast_proto::{
    node::v1::{Finding, Rehearsal},
    signer::v1::Limit,
};
use holdfast_store::{leader::MAX_ROUND_TRIP, postgres::Copies};
use prometheus_client::metrics::gauge::Gauge;

use super::{
    Replica, away,
    doctor::{ExpiringMacaroons, FailedTakeovers, GatewayCertificates, GatewaySettings},
    members::{self, Roster},
    presence::Processes,
};

/// Which parts are unavailable, each with the reason.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    pub(super) postgres: Option<String>,
    /// Set while Postgres answers, but too slowly for a takeover.
    pub(super) slow_postgres: Option<String>,
    /// When the check that still waits for Postgres began.
    asking_since: Option<Instant>,
    /// Since when the leader's queries have been waiting for a locked table.
    pub(super) table_locked_since: Option<Instant>,
    /// How long the last answer of Postgres took.
    pub(super) took: Option<Duration>,
    /// Each signer, by its address.
    pub(super) signers: Vec<Part>,
    /// What each signer has last said about its keys, by its address.
    pub(super) custody: BTreeMap<String, Custody>,
    pub(super) other_replicas: Roster,
    pub(super) processes: Processes,
    pub(super) fronts: Roster,
    pub(super) postgres_servers: Vec<Member>,
    pub(super) guard_servers: Vec<Member>,
    /// The operator who has paused signing.
    pub(super) paused_by: Option<String>,
    pub(super) limits: Option<holdfast_api::SignerLimits>,
    pub(super) each_limit: Vec<Limit>,
    pub(super) on_top_of_worst_day: String,
    pub(super) database_bytes: Option<u64>,
    pub(super) term: u64,
    /// The result of the doctor's last examination.
    pub(super) findings: Option<Vec<Finding>>,
    /// Set while the signers hear no leader. `holdfast doctor` makes this check itself, so no examination has it.
    pub(super) leaderless: Option<Finding>,
    pub(super) failed_takeovers: FailedTakeovers,
    pub(super) rehearsals: Vec<Rehearsal>,
    pub(super) gateways: GatewayCertificates,
    pub(super) gateway_settings: GatewaySettings,
    pub(super) macaroons: ExpiringMacaroons,
    /// Whether a standby's last look at the stored node has found it sound. `None` before the first.
    pub(super) copy: Option<Result<(), String>>,
    /// Why a standby's last rehearsal of a takeover has failed.
    pub(super) failed_rehearsal: Option<String>,
}

impl Health {
    /// The signers as one part, which is available if any signer is.
    pub(super) fn signer(&self) -> Part {
        let away = |signer: &Part| {
            let why = signer.away.as_deref()?;
            Some(if self.signers.len() == 1 { why.to_owned() } else { format!("{}: {why}", signer.name) })
        };
        let reasons: Vec<_> = self.signers.iter().filter_map(away).collect();
        let is_away = !reasons.is_empty() && reasons.len() == self.signers.len();
        let well = self.signers.iter().filter(|signer| signer.away.is_none());
        Part {
            name: "signer".into(),
            away: is_away.then(|| reasons.join("; ")),
            took: well.filter_map(|signer| signer.took).min(),
        }
    }

    /// Everything that a leader needs.
    pub(super) fn parts(&self, bitcoind: Part) -> [Part; 3] {
        let silence = self.asking_since.map(|since| since.elapsed()).filter(|silence| *silence > EXPIRY);
        let postgres = match silence {
            Some(silence) if self.postgres.is_none() => (Some(format!("no answer for {} s", silence.as_secs())), None),
            _ => (self.postgres.clone(), self.took),
        };
        [Part { name: "postgres".into(), away: postgres.0, took: postgres.1 }, self.signer(), bitcoind]
    }
}

/// Time between two rounds.
const WARM: Duration = Duration::from_secs(1);
/// How long the last good result counts while the next check has no answer.
const EXPIRY: Duration = Duration::from_secs(5);
/// The database is measured every so many rounds. This is rare, because Postgres has to look at all its files.
const SIZE_EVERY: u64 = 60;

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn keep_warm(self: Arc<Self>) {
        let (mut round, mut risk, outage, at_risk) = (0u64, None, Outage::default(), Gauge::<i64>::default());
        if let Some(metrics) = self.metrics.get() {
            let help = "1 while Postgres could lose a commit that it has confirmed";
            metrics.register(|registry| registry.register("database_at_risk", help, at_risk.clone()));
        }
        loop {
            self.health.lock().asking_since = Some(Instant::now());
            // Before the first leader, the second question fails.
            let (checked, risk_took) = timed(self.note_risk(&mut risk)).await;
            if let Ok(Safety { is_at_risk, .. }) = checked {
                at_risk.set(is_at_risk.into());
            }
            let postgres = match &checked {
                Ok(_) => timed(self.reader.leadership(0)).await,
                Err(error) => (Err(error.clone()), None),
            };
            // The questions so far may each have needed a second round trip, to be prepared. This one never does.
            let seems_slow = slowness(&[risk_took, postgres.1]).is_some();
            let (commits_wait, standbys_took) = match checked {
                Ok(Safety { waits_for_standby, .. }) if waits_for_standby || seems_slow => {
                    let (misses, took) = timed(self.reader.misses_standbys()).await;
                    (misses.is_ok_and(|misses| misses), took)
                }
                _ => (false, None),
            };
            let slow = slowness(&[risk_took, postgres.1, standbys_took]);
            let activity = match checked {
                Ok(_) => self.reader.activity(&self.name).await.ok(),
                Err(_) => None,
            };
            if let Some(activity) = &activity {
                self.note_sessions(activity.has_other_sessions);
            }
            let departed = match activity {
                Some(_) => self.reader.departures().await.unwrap_or_default(),
                None => Vec::new(),
            };
            let is_locked = activity.as_ref().is_some_and(|activity| activity.leader_waits_for_table);
            let bytes = match round.is_multiple_of(SIZE_EVERY) && checked.is_ok() {
                true => self.reader.database_bytes().await.ok(),
                false => None,
            };
            let others = activity.zip(postgres.0.as_ref().ok()).map(|(activity, view)| {
                members::replicas(activity.other_replicas, view.leader.as_ref().map(|leader| leader.replica.as_str()))
            });
            let fronts = self.node().map(|node| node.hub().fronts().into_iter().map(members::front).collect());
            // A round without Postgres does not count, so that a measurement which is due follows the outage at once.
            round += u64::from(checked.is_ok());
            away::tell(&outage, "Postgres", checked.err().map(away::postgres).or_else(|| slow.clone()).as_deref());
            {
                let mut health = self.health.lock();
                health.asking_since = None;
                health.table_locked_since = is_locked.then(|| health.table_locked_since.unwrap_or_else(Instant::now));
                health.other_replicas.note(others, Instant::now());
                health.other_replicas.forget(&departed);
                health.fronts.note(fronts, Instant::now());
                health.took = postgres.1;
                health.slow_postgres.clone_from(&slow);
                health.database_bytes = bytes.or(health.database_bytes);
                health.postgres = match postgres.0 {
                    Ok(view) => {
                        health.term = view.term;
                        let waiting = commits_wait.then(|| "commits wait, and no standby is connected".to_owned());
                        waiting.or_else(|| risk.clone().filter(|_| self.config.postgres.copies.is_some())).or(slow)
                    }
                    Err(error) => Some(away::postgres(error)),
                };
            }
            tick::next(WARM).await;
        }
    }

    /// Asks the primary why it could lose a commit, and logs each change.
    async fn note_risk(&self, risk: &mut Option<String>) -> Result<Safety, ReadError> {
        let (config, durability) = (&self.config.postgres, self.reader.durability().await?);
        let now = durability.lack(config.copies.unwrap_or_default(), config.table);
        match (&now, config.copies) {
            _ if now == *risk => {}
            (Some(why), Some(_)) => tracing::warn!("payments wait, because {why}"),
            (Some(why), None) => tracing::warn!("a lost commit would close channels, and {why}"),
            (None, _) => tracing::info!("Postgres keeps its commits safely again"),
        }
        *risk = now;
        // With several servers, "one" lets payments go on while the standby is down, but that is no normal state.
        let expects_standby = config.copies == Some(Copies::One) && config.servers.len() > 1;
        let is_at_risk = risk.is_some() || expects_standby && durability.lack(Copies::Standby, config.table).is_some();
        Ok(Safety { is_at_risk, waits_for_standby: durability.waits_for_standby() })
    }
}

/// How the primary keeps its commits.
struct Safety {
    /// Whether an alert is due.
    is_at_risk: bool,
    waits_for_standby: bool,
}

/// Names the fault if every question of a round was answered, and each too late. One late answer proves nothing, because
/// its question may have waited for a connection or for another query.
fn slowness(answers_took: &[Option<Duration>]) -> Option<String> {
    let is_slow = answers_took.iter().all(|took| took.is_some_and(|took| took > MAX_ROUND_TRIP));
    is_slow.then(|| format!("each round trip takes over {MAX_ROUND_TRIP:?}, too long to renew the leader's lease"))
}

/// Returns the answer, and how long it took unless it is an error.
async fn timed<T, E>(question: impl Future<Output = Result<T, E>>) -> (Result<T, E>, Option<Duration>) {
    let asked = Instant::now();
    let answer = question.await;
    let took = answer.is_ok().then(|| asked.elapsed());
    (answer, took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_good_result_expires() {
        let after = |silence| {
            let health = Health { asking_since: Some(Instant::now() - silence), ..Health::default() };
            health.parts(health.signer())[0].away.is_some()
        };
        assert_eq!([Duration::ZERO, EXPIRY + WARM].map(after), [false, true]);
    }

    #[test]
    fn postgres_is_too_slow_for_the_lease_only_if_every_answer_is_late() {
        let late = Some(Duration::from_millis(1700));
        let why = slowness(&[late; 3]).unwrap();
        assert_eq!(why, "each round trip takes over 1.1s, too long to renew the leader's lease");
        assert_eq!(slowness(&[late, Some(MAX_ROUND_TRIP), late]), None);
        assert_eq!(slowness(&[late, None, None]), None, "an error has a cause of its own");
    }

    #[test]
    fn a_replica_is_ready_while_one_signer_is_well() {
        let signer = |name: &str, away: Option<&str>, ms| Part {
            name: name.into(),
            away: away.map(str::to_owned),
            took: Some(Duration::from_millis(ms)),
        };
        let of = |signers: Vec<Part>| Health { signers, ..Health::default() }.signer();
        assert!(of(vec![]).away.is_none(), "nobody has looked yet");
        let one = of(vec![signer("a:1", Some("refused"), 1), signer("b:1", None, 3)]);
        assert_eq!((one.away, one.took), (None, Some(Duration::from_millis(3))));
        assert_eq!(of(vec![signer("a:1", Some("refused"), 1)]).away.as_deref(), Some("refused"));
        let none = of(vec![signer("a:1", Some("refused"), 1), signer("b:1", Some("no token"), 3)]);
        assert_eq!((none.away.as_deref(), none.took), (Some("a:1: refused; b:1: no token"), None));
    }
}
