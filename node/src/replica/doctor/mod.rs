//! Examines the parts that a replica uses, for `holdfast doctor`, a metric and the status page.
//!
//! This file asks, and gives up after a few seconds. The others judge the answers, as plain functions over plain data.

mod bitcoinds;
mod burn;
mod caps;
mod clients;
mod deposits;
mod fronts;
mod groups;
mod growth;
mod guard;
mod history;
mod leader;
pub(super) mod leaderless;
mod liquidity;
mod loss;
mod macaroons;
mod pace;
mod postgres;
mod rehearsals;
mod reminders;
mod signers;
mod takeovers;
mod threads;

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use futures::future::{OptionFuture, join_all};
use holdfast_api::{Backend, Roles};
use holdfast_doctor::{self as doctor, Asked, Check};
use holdfast_leader::LightningNode;
use holdfast_ops::memory;
use holdfast_proto::{
    error::Error,
    node::v1::{self, FindingSeverity},
    signer::v1::GetNodeInfoResponse,
    tls::Credentials,
};
use holdfast_store::postgres::{PgReader, ServerFacts};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

pub(super) use self::{
    clients::GatewayCertificates, groups::GatewaySettings, growth::Trends, history::HistoryCheck,
    macaroons::ExpiringMacaroons, takeovers::FailedTakeovers,
};
use self::{
    clients::Screening,
    postgres::OpenConnection,
    rehearsals::{Attempt, Problem},
    reminders::Reminders,
};
use super::{Replica, Role, members};

const TLS_FILES: Check = Check {
    name: "certificate-files",
    severity: FindingSeverity::Risk,
    risk: "this replica uses the certificate in its memory, and would not start again",
    remedy: "install its certificate and key again",
};

/// The first examination lets a takeover finish.
const FIRST: Duration = Duration::from_secs(10);
/// The first scan waits too, because watchtowers that have started together with this replica need theirs first.
const SCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the leader's own figures may take. The node does not answer while it waits for a signer.
const PATIENCE: Duration = Duration::from_secs(3);

const ROLES: Check = Check {
    name: "operator-roles",
    severity: FindingSeverity::Note,
    risk: "a shop that only creates invoices could spend",
    remedy: "list each operator in [operators.roles]: docs/how-to/operators.md",
};

/// The answer of one machine, or why there is none.
struct Answer<T> {
    subject: String,
    asked: Asked,
    result: Result<T, String>,
}

impl<T> Answer<T> {
    async fn of(subject: String, question: impl Future<Output = Result<T, String>>) -> Self {
        let (asked, result) = Asked::time(question).await;
        Self { subject, asked, result }
    }
}

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn keep_examining(self: Arc<Self>) {
        sleep(FIRST).await;
        let mut reminders = Reminders::default();
        loop {
            let before = self.symptoms();
            let findings = self.examine().await.findings;
            for v1::Finding { check, subject, finding, risk, remedy, .. } in reminders.due(&findings, Instant::now()) {
                tracing::warn!("the doctor finds [{check}] {subject}: {finding}; risk: {risk}; remedy: {remedy}");
            }
            pace::until_due(before, || (self.symptoms(), self.shows_outage())).await;
        }
    }

    fn symptoms(&self) -> pace::Symptoms {
        pace::Symptoms { commit_waits: self.judge_waits().is_some(), is_unready: self.readiness().is_err() }
    }

    fn judge_waits(&self) -> Option<v1::Finding> {
        let commit = match &*self.role.read() {
            Role::Leading { commits, .. } => commits.waited(),
            Role::StandingBy => return None,
        };
        let locked_since = self.health.lock().table_locked_since;
        leader::judge_waits(commit, locked_since.map(|since| since.elapsed()))
    }

    fn shows_outage(&self) -> bool {
        let health = self.health.lock();
        health.findings.iter().flatten().any(|finding| finding.severity() == FindingSeverity::Outage)
    }

    /// Runs on leaders and standbys until aborted.
    pub(super) async fn keep_rehearsing_scans(self: Arc<Self>) {
        loop {
            sleep(SCAN_INTERVAL).await;
            self.bitcoind.rehearse_scans().await;
        }
    }

    pub(super) async fn examine(&self) -> v1::DiagnoseResponse {
        let (us, config) = (format!("replica {}", self.name), &self.config.postgres);
        let servers =
            config.servers.iter().map(|one| Answer::of(format!("postgres {one}"), ServerFacts::of(one, config)));
        let signers = self.signer.signers().map(|one| {
            Answer::of(
                format!("signer {}", one.endpoint()),
                async move { one.info().await.map_err(|why| why.to_string()) },
            )
        });
        let recheck = OptionFuture::from(self.node().is_none().then(|| timeout(PATIENCE, self.rechecks.ask())));
        let damage = OptionFuture::from(self.node().map(|_| self.history_check.findings(config)));
        let usage = OptionFuture::from(self.node().map(|_| timeout(PATIENCE, liquidity::Usage::read(&self.reader))));
        let (_, servers, open, signers, leading, audits, export, clients, trends, histories, damage, usage) = tokio::join!(
            recheck,
            join_all(servers),
            self.examine_open_connection(),
            join_all(signers),
            self.examine_lead(),
            self.bitcoind.audit(),
            self.rehearse_export(),
            timeout(PATIENCE, self.examine_clients()),
            timeout(PATIENCE, self.reader.records(LightningNode::TRENDS)),
            timeout(PATIENCE, self.reader.large_histories(growth::NOTABLE_BYTES, growth::MANY_HTLCS)),
            damage,
            usage
        );
        let earlier = self.health.lock().rehearsals.clone();
        let mut attempts = Attempt::of_signers(&signers);
        attempts.push(match export {
            Some(result) => Attempt::own(rehearsals::EXPORT, &us, result, &earlier),
            None => Attempt::own(rehearsals::STANDBY, &us, self.could_lead(&servers), &earlier),
        });

        let now = SystemTime::now();
        let tip_age = self.bitcoind.tip_time().and_then(|time| now.duration_since(at_ms(u64::from(time) * 1000)).ok());
        let mut findings = postgres::judge(&servers, &open, config.copies.unwrap_or_default(), &us);
        findings.extend(doctor::own_clock(&us, &clocks(&servers, &signers)));
        findings.extend(guard::judge(&signers));
        findings.extend(clients.ok().flatten().unwrap_or_default());
        findings.extend(signers::judge(&signers, &us));
        findings.extend(self.signer.signers().filter_map(|one| signers::judge_speed(&one, &us)));
        let balance = leading.as_ref().and_then(|facts| facts.balance.as_ref());
        findings.extend(loss::judge(&signers));
        if let (Some(balance), Some(Ok(Ok(usage)))) = (balance, usage) {
            findings.extend(liquidity::judge(balance, &usage));
        }
        findings.extend(bitcoinds::judge(&self.bitcoind.status(), tip_age, self.config.network));
        findings.extend(audits.iter().flat_map(bitcoinds::judge_audit));
        findings.extend(attempts.iter().filter_map(Attempt::judge));
        findings.extend(leading.iter().flat_map(leader::judge));
        let mut forecasts = self.forecast(&us, leading.is_some(), trends.ok().and_then(Result::ok));
        forecasts.extend(growth::of_signers(&signers));
        // If Postgres does not answer, another finding says so.
        findings.extend(growth::judge(&forecasts, &histories.ok().and_then(Result::ok).unwrap_or_default()));
        findings.extend(damage.unwrap_or_default());
        let tls = &self.config.tls;
        findings.extend(
            Credentials::load(&tls.certificate, &tls.key, &tls.ca)
                .err()
                .map(|why| TLS_FILES.found(&us, why.to_string())),
        );
        let roles = self.operators.roles();
        findings.extend(caps::judge(&signers, roles.iter().flat_map(Roles::spenders)));
        if roles.is_some_and(|roles| roles.lets_anybody_spend()) {
            findings.push(ROLES.found("operators", "every operator's certificate may spend"));
        }
        let rehearsals: Vec<_> = attempts.into_iter().map(|attempt| attempt.rehearsal).collect();
        let mut health = self.health.lock();
        health.findings = Some(findings.clone());
        health.rehearsals.clone_from(&rehearsals);
        health.postgres_servers = servers
            .iter()
            .map(|it| members::server(it.subject.clone(), it.result.as_ref().map(|facts| facts.timeline)))
            .collect();
        drop(health);
        v1::DiagnoseResponse {
            rehearsals,
            findings: self.with_current_findings(findings),
            forecasts,
            replica: self.name.clone(),
            leading: leading.is_some(),
            answer_time: Some(now.into()),
        }
    }

    /// Completes an examination's findings with those that need no question, and so are never out of date.
    pub(super) fn with_current_findings(&self, mut findings: Vec<v1::Finding>) -> Vec<v1::Finding> {
        let us = format!("replica {}", self.name);
        let now = SystemTime::now();
        findings.extend(doctor::certificate(&us, self.credentials.expires(), now));
        findings.extend(self.judge_waits());
        let live = self.live_processes();
        findings.extend(live.iter().flat_map(groups::judge_names));
        if let Some(node) = self.node() {
            findings.extend(live.iter().flat_map(groups::judge_replicas));
            {
                let health = self.health.lock();
                findings.extend(health.gateways.judge(now));
                findings.extend(health.gateway_settings.judge(Instant::now()));
                findings.extend(health.macaroons.judge(now, Instant::now()));
                let gateways = health.gateway_settings.recent(Instant::now());
                findings.extend(deposits::judge(&gateways, self.proofs.has_tip(), self.proofs.pruned()));
            }
            if self.config.fronts.listen.is_some() {
                findings.extend(fronts::judge(&node.hub().serving_fronts(), now));
                let reports = node.hub().settings_of_fronts().into_iter();
                let settings: Vec<_> = reports.map(|(name, hashes)| (name, hashes.into_iter().collect())).collect();
                findings.extend(groups::judge_fronts(&settings, &self.config.fingerprints(None)));
            }
        } else {
            if self.config.fronts.listen.is_some() && !self.front_calls.are_recent() {
                findings.push(fronts::UNREACHED.found(&us, "no front reaches it"));
            }
            let health = self.health.lock();
            findings.extend(health.failed_takeovers.judge(&us, health.term, Instant::now()));
        }
        doctor::acknowledge(&mut findings, &self.config.doctor.acknowledged);
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        findings
    }

    /// Asks a question that only the primary answers, on the connection that this replica keeps open.
    async fn examine_open_connection(&self) -> OpenConnection {
        let answer = timeout(PATIENCE, self.reader.durability()).await;
        let slow = self.health.lock().slow_postgres.clone();
        match (slow, answer) {
            (Some(why), _) => OpenConnection::Slow(why),
            (None, Ok(Ok(_))) => OpenConnection::Answers,
            (None, _) => OpenConnection::Fails,
        }
    }

    /// `None` on a standby.
    async fn examine_clients(&self) -> Option<Vec<v1::Finding>> {
        let node = self.node()?;
        let (screeners, webhooks) =
            threads::run(move || (node.screeners.list(), node.gateways.webhooks())).await.ok()?;
        let screening = match self.config.channels.accept_unscreened {
            false => Screening::Required,
            true if self.operators.roles().is_some_and(|roles| roles.has_screeners()) => Screening::Expected,
            true => Screening::Unused,
        };
        let mut findings = clients::judge_screeners(&screeners, screening);
        for webhook in webhooks {
            findings.extend(clients::judge_webhook(&webhook, self.age_of_event_after(webhook.through).await));
        }
        Some(findings)
    }

    /// `None` if that event has not happened yet, or is deleted already.
    async fn age_of_event_after(&self, cursor: Option<i64>) -> Option<Duration> {
        let cursor = u64::try_from(cursor?).ok()?;
        let (span, events) = self.reader.events(cursor, 1).await.ok()?;
        let age = at_ms(events.first()?.at_ms).elapsed().unwrap_or_default();
        (cursor >= span.pruned_through).then_some(age)
    }

    /// Adds a measurement to this replica's trends. `stored` is absent if Postgres has not answered.
    fn forecast(&self, us: &str, is_leading: bool, stored: Option<Vec<(String, Vec<u8>)>>) -> Vec<v1::Forecast> {
        let facts = growth::Facts {
            is_leading,
            memory: memory::resident_bytes(),
            memory_limit: memory::limit_bytes(),
            database: self.health.lock().database_bytes,
            database_limit: self.config.doctor.database_space_gb.map(|gb| u64::from(gb.get()) * 1_000_000_000),
        };
        let mut trends = self.trends.lock();
        if let Some(stored) = stored {
            trends.resume(&stored, is_leading);
        }
        let forecasts = trends.note(facts, us, Instant::now());
        if let Some(node) = self.node() {
            let records = trends.records();
            spawn_blocking(move || records.into_iter().for_each(|(name, saved)| node.keep_trend(&name, saved)));
        }
        forecasts
    }

    /// All that a standby can check without raising the term.
    fn could_lead(&self, servers: &[Answer<ServerFacts>]) -> Result<(), Problem> {
        self.readiness().map_err(|away| Problem::Outage(away.join("; ")))?;
        let can_write = |facts: &ServerFacts| !facts.is_read_only && facts.forbidden.is_none();
        if !servers.iter().any(|server| server.result.as_ref().is_ok_and(can_write)) {
            return Err(Problem::Outage("no server of Postgres lets it write".into()));
        }
        let health = self.health.lock();
        let copy = health.copy.clone().ok_or_else(|| Problem::Outage("it has not read the node yet".into()))?;
        copy.err().or_else(|| health.failed_rehearsal.clone()).map_or(Ok(()), |why| Err(Problem::Fault(why)))
    }

    /// `None` on a standby.
    async fn rehearse_export(&self) -> Option<Result<(), Problem>> {
        let node = self.node()?;
        let ready = move || {
            let ready = node.channels.list().into_iter().filter(|it| it.state() == v1::ChannelState::Ready);
            ready.map(|channel| channel.channel_id).collect::<Vec<_>>()
        };
        let rehearse = async {
            let before = threads::run(ready.clone()).await.map_err(|error| Problem::Outage(error.to_string()))?;
            let export = self.channel_backup().await.map_err(|error| match error {
                Error::Unavailable { what, .. } => Problem::Outage(what),
                error => Problem::Fault(error.to_string()),
            })?;
            // A channel may have closed meanwhile.
            let mut open = threads::run(ready).await.map_err(|error| Problem::Outage(error.to_string()))?;
            open.retain(|id| before.contains(id));
            rehearsals::check_export(&export, &open)
        };
        let late = |_| Err(Problem::Outage("the leader did not list its channels in time".into()));
        Some(timeout(PATIENCE, rehearse).await.unwrap_or_else(late))
    }

    /// `None` on a standby.
    async fn examine_lead(&self) -> Option<leader::Facts> {
        let node = self.node()?;
        let (database_behind, difference_msat) = (node.restore().behind(), node.ledger.latest_check().difference_msat);
        let has_only_unknown_payment = node.restore().has_only_unknown_payment();
        let is_loss_undecided = node.restore().is_undecided();
        let needs_newest_address = node.restore().needs_newest_address();
        let is_listening = node.restore().is_listening();
        let waiting_withdrawals = node.onchain.waiting_count();
        let stranded_withdrawals = node.onchain.stranded_withdrawals();
        let quarantine = node.quarantine.describe();
        let unreadable_monitors = node.unreadable_monitors.iter().map(ToString::to_string).collect();
        let has_gossip = self.config.network != bitcoin::Network::Regtest;
        let money = move || {
            let lost = node.channels.lost_count() + node.recoveries.open_count();
            (
                Some(node.balance()),
                Some(lost),
                node.channels.without_policy(),
                node.channels.stopped(),
                node.peers.refused_channels(),
                node.peers.failing_channels(),
                node.channels.holding_rate(),
                node.channels.with_drained_funder(),
                (node.slot_usage(), node.stranded_balances()),
                (
                    Vec::from_iter(node.stuck_payments().iter().map(ToString::to_string)),
                    node.payments.receiving.claims.partly_collected(),
                ),
                has_gossip.then(|| node.gossip_age()).flatten(),
                Some(node.onchain.addresses_left()),
            )
        };
        let (money, has_standby) =
            tokio::join!(timeout(PATIENCE, threads::run(money)), timeout(PATIENCE, self.has_standby()));
        let has_standby = has_standby.ok().flatten();
        let (
            balance,
            lost_channels,
            without_policy,
            stopped,
            refused,
            failing,
            holding_rate,
            drained,
            (slots, stranded_balances),
            (stuck_payments, partly_collected),
            gossip_age,
            addresses_left,
        ) = money.ok().and_then(Result::ok).unwrap_or_default();
        Some(leader::Facts {
            has_standby,
            database_behind,
            has_only_unknown_payment,
            is_loss_undecided,
            needs_newest_address,
            is_listening,
            difference_msat,
            balance,
            lost_channels,
            without_policy,
            stopped,
            refused,
            failing,
            holding_rate,
            drained,
            slots,
            stranded_balances,
            stuck_payments,
            partly_collected,
            unreadable_monitors,
            gossip_age,
            addresses_left,
            quarantine,
            waiting_withdrawals,
            stranded_withdrawals,
        })
    }

    /// Whether another replica waits for the lead. `None` if Postgres cannot tell.
    async fn has_standby(&self) -> Option<bool> {
        let reader = PgReader::of_primary(self.config.postgres.clone());
        // A standby leaves the queue for a moment every few seconds.
        for _ in 0..4 {
            if reader.candidates().await.ok()?.is_some() {
                return Some(true);
            }
            sleep(Duration::from_millis(250)).await;
        }
        Some(false)
    }
}

/// The time that each part has told, and when it was asked.
fn clocks(servers: &[Answer<ServerFacts>], signers: &[Answer<GetNodeInfoResponse>]) -> Vec<(SystemTime, Asked)> {
    let servers = servers.iter().filter_map(|it| Some((it.result.as_ref().ok()?.now, it.asked)));
    let signers =
        signers.iter().filter_map(|it| Some((at_ms(it.result.as_ref().ok()?.setup.as_ref()?.clock_ms), it.asked)));
    servers.chain(signers).collect()
}

fn at_ms(unix_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms)
}

#[cfg(test)]
mod testing {
    use super::*;

    pub const NOW_MS: u64 = 1_800_000_000_000;

    pub fn answers<T>(results: Vec<Result<T, String>>) -> Vec<Answer<T>> {
        let asked = Asked { before: at_ms(NOW_MS), after: at_ms(NOW_MS) };
        let answer = |(number, result): (usize, _)| Answer { subject: number.to_string(), asked, result };
        results.into_iter().enumerate().map(answer).collect()
    }

    /// The names of the checks. The manual must list each.
    pub fn checks(findings: &[v1::Finding]) -> String {
        let names: Vec<_> = findings.iter().map(|finding| finding.check.as_str()).collect();
        let manual = include_str!("../../../../docs/reference/doctor.md");
        assert!(names.iter().all(|name| manual.contains(&format!("`{name}`"))), "the manual lacks one of {names:?}");
        names.join(" ")
    }
}
