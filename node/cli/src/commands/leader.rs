//! `holdfast leader`.

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1;
use serde_json::{Value, json};

use crate::{
    cluster::{Answer, Call, Cluster, Seen, explain_problem, no_leader},
    failure::Failure,
    output::Output,
    shown::{self, table},
};

#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum Command {
    /// Show which replica leads, how each one answers, and the latest failovers
    Show,
    /// Let another replica lead, once payments in flight have finished
    Handover {
        /// Hand over even if a standby has failed its rehearsal of a takeover. The node may be left without a leader
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(cluster: &Cluster, command: Command) -> Result<Output, Failure> {
    match command {
        Command::Show => show(&cluster.look(false).await?),
        Command::Handover { force } => {
            let leading = |seen: &Seen| seen.answer.as_ref().ok().filter(|a| a.leader.leading).map(|a| a.leader.term);
            // Names the term, so that a repeated request does not end a later one.
            let term = cluster.look(true).await?.iter().find_map(leading);
            let request = v1::HandoverRequest { term, force };
            let done = cluster.on_leader(Call::Patient(None), async |mut c| c.handover(request).await).await?;
            let text = format!(
                "the leader of term {} has handed over; `holdfast leader show` names the next one",
                term.unwrap_or(done.term)
            );
            Ok(Output::ok(shown::json(&done), text))
        }
    }
}

/// Shows who leads according to the newest term, and how each replica answered. Exits with 69 if none leads.
fn show(seen: &[Seen]) -> Result<Output, Failure> {
    let answers = seen.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let newest: Option<&Answer> = answers.max_by_key(|answer| (answer.leader.term, answer.leader.leading));
    let Some(Answer { leader, .. }) = newest else { return Err(no_leader(seen)) };
    let leads = seen.iter().any(|seen| seen.answer.as_ref().is_ok_and(|answer| answer.leader.leading));

    let mut json = shown::json(leader);
    let replicas: Vec<Value> = seen.iter().map(replica).collect();
    let mut text = match leader.leader.as_str() {
        "" => format!("no replica leads; the newest term is {}\n", leader.term),
        name => format!("{name} leads in term {}\n", leader.term),
    };
    text += &format!("\n{}", table(&replicas, &["endpoint", "state", "problem"], ""));
    let takeovers: Vec<Value> = json["takeovers"].as_array().into_iter().flatten().map(with_sum).collect();
    if !takeovers.is_empty() {
        text += &format!("\n{}", table(&takeovers, &["term", "replica", "elect_time", "took", "phases"], ""));
    }
    json["replicas"] = replicas.into();
    Ok(Output { json, text, exit: if leads { Exit::Ok } else { Exit::Unavailable } })
}

fn replica(seen: &Seen) -> Value {
    let (state, problem) = match &seen.answer {
        Ok(answer) if answer.leader.leading => ("leader", None),
        Ok(_) => ("standby", None),
        Err(problem) => {
            let state = if problem.is_answer() { "failing" } else { "unreachable" };
            (state, Some(explain_problem(&seen.endpoint, problem).message))
        }
    };
    json!({ "endpoint": seen.endpoint, "state": state, "problem": problem })
}

/// A takeover with its phases, longest first, and their sum.
fn with_sum(takeover: &Value) -> Value {
    let phases = takeover["phases"].as_object().into_iter().flatten();
    let mut phases: Vec<(f64, &str)> = phases.map(|(name, took)| (took.as_f64().unwrap_or(0.0), &**name)).collect();
    phases.sort_by(|a, b| b.0.total_cmp(&a.0));
    let ms = |seconds: f64| format!("{:.1}ms", seconds * 1e3);
    let mut takeover = takeover.clone();
    takeover["took"] = ms(phases.iter().map(|(took, _)| took).sum()).into();
    let each: Vec<_> = phases.iter().map(|(took, name)| format!("{name} {}", ms(*took))).collect();
    takeover["phases"] = each.join(", ").into();
    takeover
}
