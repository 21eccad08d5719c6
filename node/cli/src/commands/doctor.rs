//! `holdfast doctor`: collects the findings of all replicas, and adds what can be seen only from outside.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_client::Problem;
use holdfast_doctor::{self as doctor, Asked, Check};
use holdfast_ops::exit::Exit;
use holdfast_proto::node::{
    Word,
    v1::{
        self, Finding,
        FindingSeverity::{Note, Outage, Risk},
    },
};
use holdfast_proto::{
    identity::Role,
    tls::{self, ConnectError, ConnectFailure},
};
use serde_json::{Value, json};

use crate::{
    cluster::{Client, Cluster, Seen},
    commands::channel_backup,
    failure::Failure,
    output::Output,
    shown::{self, printable},
};

#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Also check that this file of `channel-backup export` has all channels
    #[arg(long, value_name = "FILE")]
    channel_backup: Option<PathBuf>,
}

impl Doctor {
    pub async fn run(self, cluster: Result<Cluster, Failure>) -> Result<Output, Failure> {
        let result = async { self.examine(&cluster?).await }.await;
        // A script that accepts a known risk must not accept a wrong certificate as well.
        result.map_err(|failure| match failure.exit {
            Exit::Config => Failure { exit: Exit::Unavailable, ..failure },
            _ => failure,
        })
    }

    async fn examine(self, cluster: &Cluster) -> Result<Output, Failure> {
        let mut report = Report::default();
        for seen @ Seen { endpoint, answer } in &cluster.look(false).await? {
            let down =
                if matches!(answer, Err(Problem::Certificate(_))) { &Check { remedy: RENEW, ..DOWN } } else { &DOWN };
            match Asked::time(cluster.diagnose(seen)).await {
                (asked, Ok(answer)) => report.add_replica(answer, asked),
                (_, Err(failure)) => report.add(down.found(&format!("replica {endpoint}"), failure.message), None),
            }
        }
        for (finding, _) in &mut report.findings {
            explain_signer(cluster, finding).await;
            if report.has_leader && finding.check == DOWN.name {
                finding.set_severity(Risk);
            }
        }
        let backup = match &self.channel_backup {
            Some(file) => check_backup(cluster, file).await,
            None => Some(NO_BACKUP.found("channel backup", "it was not checked")),
        };
        let leader = (!report.has_leader).then(|| NO_LEADER.found("replicas", "none that answers leads"));
        let own = doctor::certificate("this operator", cluster.credentials().expires(), SystemTime::now());
        let pins =
            cluster.pins().is_none().then(|| NO_PINS.found("this operator", "the configuration has no pinned keys"));
        for finding in [leader, own, backup, pins].into_iter().flatten() {
            report.add(finding, None);
        }
        Ok(report.output())
    }
}

/// A replica only knows that it cannot reach a signer. If the signer's certificate is the cause, a restart will not help.
async fn explain_signer(cluster: &Cluster, finding: &mut Finding) {
    let Some(endpoint) = finding.subject.strip_prefix("signer ").filter(|_| finding.check == "signer-down") else {
        return;
    };
    let reached = tls::reach(endpoint, cluster.credentials(), Role::Signer, Duration::from_secs(2)).await;
    if let Err(ConnectError { why: ConnectFailure::TheirCertificate(why), .. }) = reached {
        (finding.finding, finding.remedy) = (why, RENEW.into());
    }
}

pub async fn check_backup(cluster: &Cluster, file: &Path) -> Option<Finding> {
    let found = |check: &Check, finding: String| Some(check.found("channel backup", finding));
    let (node_id, saved) = match channel_backup::contents(file) {
        Ok(contents) => contents,
        Err(failure) => return found(&BACKUP, failure.message),
    };
    let export = async |mut c: Client| c.export_channel_backup(v1::ExportChannelBackupRequest {}).await;
    let Ok(now) = cluster.on_any(export).await else {
        return found(&NO_BACKUP, "no replica can list the channels now".into());
    };
    let needed =
        now.channels.iter().map(|it| [&it.channel_id, &it.counterparty, &it.funding_outpoint, &it.channel_keys_id]);
    match needed.filter(|names| !saved.iter().any(|entry| entry.each_ref() == *names)).count() {
        _ if node_id != now.node_id => found(&BACKUP, format!("{} is of another node", file.display())),
        0 => None,
        missing => found(&BACKUP, format!("{} lacks {missing} of {} channels", file.display(), now.channels.len())),
    }
}

/// Each finding once, with the replicas that have made it.
#[derive(Default)]
struct Report {
    findings: Vec<(Finding, Vec<String>)>,
    replicas: Vec<String>,
    has_leader: bool,
    rehearsals: Vec<v1::Rehearsal>,
    forecasts: Vec<v1::Forecast>,
}

impl Report {
    fn add_replica(&mut self, answer: v1::DiagnoseResponse, asked: Asked) {
        let name = answer.replica;
        // Two addresses may lead to one replica. But a leader has more to say than a standby with the same name.
        let is_known = self.replicas.contains(&name);
        let is_first_leader = answer.leading && !std::mem::replace(&mut self.has_leader, true);
        if is_known && !is_first_leader {
            return;
        }
        if let Some(theirs) = answer.answer_time.and_then(|time| SystemTime::try_from(time).ok())
            && let Some(finding) = doctor::clock(&format!("replica {name}"), theirs, asked, "this machine")
        {
            self.add(finding, None);
        }
        for finding in answer.findings {
            self.add(finding, Some(&name));
        }
        for new in answer.rehearsals {
            if !self.rehearsals.iter().any(|known| (&known.name, &known.subject) == (&new.name, &new.subject)) {
                self.rehearsals.push(new);
            }
        }
        for new in answer.forecasts {
            if !self.forecasts.iter().any(|known| (&known.name, &known.subject) == (&new.name, &new.subject)) {
                self.forecasts.push(new);
            }
        }
        if !is_known {
            self.replicas.push(name);
        }
    }

    fn add(&mut self, finding: Finding, replica: Option<&String>) {
        match self.findings.iter_mut().find(|(known, _)| *known == finding) {
            Some((_, replicas)) if replica.is_some_and(|name| replicas.contains(name)) => {}
            Some((_, replicas)) => replicas.extend(replica.cloned()),
            None => self.findings.push((finding, replica.cloned().into_iter().collect())),
        }
    }

    fn output(mut self) -> Output {
        self.findings.sort_by_key(|(finding, _)| std::cmp::Reverse(finding.severity));
        let count = |severity| self.findings.iter().filter(|(finding, _)| finding.severity() == severity).count();
        let [outages, risks, notes] = [Outage, Risk, Note].map(count);
        let mut text: String = self.findings.iter().map(|(finding, by)| self.paragraph(finding, by)).collect();
        let rehearsals = shown::all(&self.rehearsals);
        if !rehearsals.is_empty() {
            text += &format!("Rehearsals:\n{}\n", shown::table(&rehearsals, &["name", "subject", "success_time"], ""));
        }
        if !self.forecasts.is_empty() {
            let rows: Vec<_> = self.forecasts.iter().map(forecast_row).collect();
            let columns = ["subject", "name", "used", "limit", "growth_per_day", "days_left"];
            text += &format!("Growth:\n{}\n", shown::table(&rows, &columns, ""));
        }
        text += &format!("outages: {outages}, risks: {risks}, notes: {notes}");
        let entry = |(finding, replicas): &(Finding, Vec<String>)| {
            let mut entry = shown::json(finding);
            entry["replicas"] = json!(replicas);
            entry
        };
        let findings: Vec<Value> = self.findings.iter().map(entry).collect();
        let exit = match (outages, risks) {
            (0, 0) => Exit::Ok,
            (0, _) => Exit::Config,
            _ => Exit::Unavailable,
        };
        Output {
            json: json!({
                "findings": findings,
                "replicas": self.replicas,
                "rehearsals": rehearsals,
                "forecasts": shown::all(&self.forecasts),
            }),
            text,
            exit,
        }
    }

    fn paragraph(&self, found: &Finding, replicas: &[String]) -> String {
        let Finding { check, subject, finding, risk, remedy, .. } = found;
        let mut lines = vec![format!("{} [{check}] {subject}: {finding}", found.severity().word())];
        if (1..self.replicas.len()).contains(&replicas.len()) {
            lines.push(format!("  seen by: replica {}", replicas.join(", ")));
        }
        lines.extend([format!("  risk:    {risk}"), format!("  remedy:  {remedy}")]);
        lines.iter().map(|line| printable(&shown::sentence(line)) + "\n").collect::<String>() + "\n"
    }
}

/// Says why a figure is missing.
fn forecast_row(forecast: &v1::Forecast) -> Value {
    let quantity = |amount| doctor::quantity(amount, &forecast.unit);
    let days_left = match (forecast.days_left, forecast.growth_per_day) {
        (Some(days), _) => days.to_string(),
        (None, Some(..=0)) => "not growing".into(),
        (None, _) => "unknown".into(),
    };
    json!({
        "subject": forecast.subject,
        "name": forecast.name,
        "used": quantity(forecast.used),
        "limit": forecast.limit.map_or("not set".into(), quantity),
        "growth_per_day": forecast.growth_per_day.map_or("measuring".into(), quantity),
        "days_left": days_left,
    })
}

const RENEW: &str = "renew its certificate, with `holdfast init` and its install.sh: docs/how-to/operators.md";
const DOWN: Check = Check {
    name: "replica-down",
    severity: Outage,
    risk: "it cannot take over",
    remedy: "start it, or remove it from the endpoints. If it stops again, its log says why, such as an expired certificate",
};
const NO_LEADER: Check = Check {
    name: "leader",
    severity: Outage,
    risk: "payments wait",
    remedy: "fix the other outages; a replica then takes the lead by itself",
};
const BACKUP: Check = Check {
    name: "channel-backup",
    severity: Risk,
    risk: "if you lose the database, you may not find these channels again",
    remedy: "run `holdfast channel-backup export --out FILE` every few minutes: docs/how-to/recover.md",
};
const NO_PINS: Check = Check {
    name: "pins-unset",
    severity: Note,
    risk: "a hijacked replica can give you a thief's address or invoice",
    remedy: "save the output of `holdfast-signer pins`, and name that file as `pins`: docs/how-to/receiving.md",
};
const NO_BACKUP: Check = Check {
    name: "channel-backup-unchecked",
    severity: Note,
    risk: "it may be missing or old",
    remedy: "run this command with --channel-backup FILE while Postgres is up",
};
