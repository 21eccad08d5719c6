//! `holdfast drill`: exercises each protection of a running deployment, and moves no money.
//!
//! - [`rehearsals`]: the signers, the standbys and the channel export; [`handover`]: the failover; [`alert`]: the alerts.
//!
//! | step | what it proves |
//! |---|---|
//! | `signer` | this signer answers, is not paused, and can write its records |
//! | `custody`, `watchtower`, `standby`, `channel-export` | that self-test passes now |
//! | `doctor` | appears only if the doctor finds a fault that makes a switchover unsafe |
//! | `channel-backup` | the saved backup opens, and has every channel |
//! | `handover` | a standby takes the lead, with as many usable channels as before. It is skipped after a failed step, because the next leader might not start |
//! | `restart` | the old leader, which exits at a handover, comes back as a standby |
//! | `alert` | Alertmanager accepts `HoldfastDrill`, and no silence holds it back. A muted route or a broken receiver passes too |

mod alert;
mod handover;
mod rehearsals;

use std::{
    io::{self, Write},
    path::PathBuf,
    time::{Duration, Instant},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1::GetInfoRequest;
use serde_json::{Value, json};

use super::signer::Addresses;
use crate::{
    cluster::Cluster,
    failure::Failure,
    output::Output,
    settings::{Connection, Settings},
    shown::printable,
};

#[derive(Debug, clap::Args)]
pub struct Drill {
    /// Send a test alert to this Alertmanager, such as http://alertmanager.example:9093; may be repeated
    #[arg(long = "alertmanager", value_name = "URL", value_parser = alert::url)]
    alertmanagers: Vec<String>,
    /// Also check that this file of `channel-backup export` opens, and has all channels
    #[arg(long, value_name = "FILE")]
    channel_backup: Option<PathBuf>,
    /// Do not hand over the lead. A handover pauses payments, and ends the leader, which its service manager
    /// must restart
    #[arg(long)]
    keep_leader: bool,
    #[command(flatten)]
    signers: Addresses,
}

impl Drill {
    pub async fn run(self, connection: Connection, interactive: bool) -> Result<Output, Failure> {
        let cluster = Cluster::new(Settings::load(connection.clone())?, false);
        let mut report = Report { steps: Vec::new(), prints: interactive };
        let began = Instant::now();
        let of_signers = async {
            let (signers, _) = self.signers.find(connection, false).await?;
            let node_id = cluster.on_any(async |mut c| c.get_info(GetInfoRequest {}).await).await?.node_id;
            for endpoint in signers.endpoints() {
                rehearsals::of_signer(&signers, endpoint, &node_id, &mut report).await;
            }
            Ok::<_, Failure>(())
        };
        let rehearsed = of_signers.await;
        match rehearsed {
            // While Postgres hangs, the replicas cannot say who leads, but they still name the cause.
            Err(Failure { exit: Exit::Unavailable, message, .. }) => {
                report.add("signer", "signers", began, Err(format!("cannot check them: {message}")));
            }
            other => other?,
        }
        let unreached = rehearsals::of_replicas(&cluster, &mut report).await?;
        if let Some(file) = &self.channel_backup {
            let began = Instant::now();
            let result = match super::doctor::check_backup(&cluster, file).await {
                Some(found) => Err(found.finding),
                None => Ok("it opens, and has every channel".into()),
            };
            report.add("channel-backup", &file.display().to_string(), began, result);
        } else {
            report.skip("channel-backup", "pass --channel-backup FILE");
        }
        if !unreached.is_empty() {
            let remedy = "check the fronts' endpoints or, behind a load balancer, accept the risk standby-fronts";
            report.skip("handover", &format!("no front reaches {}: {remedy}", unreached.join(", ")));
        } else if self.keep_leader {
            report.skip("handover", "--keep-leader was given");
        } else if report.count(Outcome::Failed) > 0 {
            report.skip("handover", "fix the failed steps first: the next leader might not start");
        } else {
            handover::there_and_back(&cluster, &mut report).await;
        }
        if self.alertmanagers.is_empty() {
            report.skip("alert", "pass --alertmanager URL");
        }
        for url in &self.alertmanagers {
            let began = Instant::now();
            report.add("alert", url, began, alert::send(url).await);
        }
        Ok(report.output())
    }
}

struct Report {
    steps: Vec<Step>,
    /// Whether each step is printed as it ends.
    prints: bool,
}

struct Step {
    name: String,
    subject: String,
    outcome: Outcome,
    detail: String,
    took: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

impl Outcome {
    fn word(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
        }
    }
}

impl Report {
    fn add(&mut self, name: &str, subject: &str, began: Instant, result: Result<String, String>) {
        let outcome = if result.is_ok() { Outcome::Passed } else { Outcome::Failed };
        let (Ok(detail) | Err(detail)) = result;
        self.push(Step { name: name.into(), subject: subject.into(), outcome, detail, took: began.elapsed() });
    }

    fn skip(&mut self, name: &str, why: &str) {
        let (subject, took) = (String::new(), Duration::ZERO);
        self.push(Step { name: name.into(), subject, outcome: Outcome::Skipped, detail: why.into(), took });
    }

    fn push(&mut self, step: Step) {
        if self.prints {
            let Step { name, subject, outcome, detail, took } = &step;
            let what = if subject.is_empty() { detail.clone() } else { format!("{subject}: {detail}") };
            let line = format!("{:<7} {:>5.1} s  {name:<14}  {what}", outcome.word(), took.as_secs_f64());
            // The drill must hand the lead back even if nobody reads.
            let _ = writeln!(io::stdout(), "{}", one_line(&line));
        }
        self.steps.push(step);
    }

    fn count(&self, outcome: Outcome) -> usize {
        self.steps.iter().filter(|step| step.outcome == outcome).count()
    }

    fn output(self) -> Output {
        let [passed, failed, skipped] = [Outcome::Passed, Outcome::Failed, Outcome::Skipped].map(|it| self.count(it));
        let describe = |Step { name, subject, outcome, detail, took }: &Step| {
            let seconds = took.as_millis() as f64 / 1e3;
            json!({ "step": name, "subject": subject, "result": outcome.word(), "detail": detail, "seconds": seconds })
        };
        let steps: Vec<Value> = self.steps.iter().map(describe).collect();
        Output {
            json: json!({ "steps": steps }),
            text: format!("passed: {passed}, failed: {failed}, skipped: {skipped}"),
            exit: if failed == 0 { Exit::Ok } else { Exit::Unavailable },
        }
    }
}

/// A failure may have a line for each replica, but a step has only one.
fn one_line(text: &str) -> String {
    printable(&text.lines().map(str::trim).collect::<Vec<_>>().join("; "))
}

/// Asks until the answer is good. After `patience`, returns the last bad one.
async fn until<T>(patience: Duration, ask: impl AsyncFn() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(_) if began.elapsed() < patience => tokio::time::sleep(Duration::from_millis(100)).await,
            answer => return answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_several_lines_is_printed_in_one() {
        assert_eq!(one_line("no replica answers\n  a: down\n  b: down"), "no replica answers; a: down; b: down");
    }
}
