//! `holdfast-signer status`: asks running signers for their state.

use holdfast_proto::{error::Error, signer::v1::GetStatusResponse};

use super::{
    connection::Connection,
    failure::{Exit, Failure},
};

/// Fails if one of the signers does not answer or is not ready.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer status --signer signer-1.example:9911 --signer signer-2.example:9911 \\
      --cert operator-alice.pem --key operator-alice.key --ca ca.pem")]
pub struct Args {
    #[command(flatten)]
    connection: Connection,
    /// Print JSON, one line for each signer
    #[arg(long)]
    json: bool,
}

type Answer = (String, Result<GetStatusResponse, Error>);

pub fn run(args: &Args) -> Result<(), Failure> {
    let operator = args.connection.open()?;
    let mut answers = operator.runtime.block_on(operator.signers.statuses());
    if let [(_, answer)] = &mut answers[..]
        && let Err(error) = answer
    {
        return Err(error.clone().into());
    }
    match args.json {
        true => answers.iter().for_each(|(endpoint, answer)| println!("{}", json(endpoint, answer))),
        false => print!("{}", table(&answers)),
    }
    let problem = |(endpoint, answer): &Answer| match answer {
        Ok(status) if status.ready => None,
        Ok(status) => Some(format!("{endpoint} is not ready: {}", status.not_ready_reason)),
        Err(error) => Some(format!("{endpoint}: {error}")),
    };
    let problems: Vec<_> = answers.iter().filter_map(problem).collect();
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::new(Exit::Unavailable, problems.join("; "))),
    }
}

fn json(endpoint: &str, answer: &Result<GetStatusResponse, Error>) -> serde_json::Value {
    match answer {
        Ok(status) => serde_json::json!({
            "endpoint": endpoint,
            "node_id": hex::encode(&status.node_id),
            "network": status.network,
            "custody": status.custody,
            "ready": status.ready,
            "not_ready_reason": status.not_ready_reason,
            "paused_by": status.paused_by,
            "revoked": status.revoked,
            "newest_term": status.newest_term,
            "channels": status.channels,
            "chain_height": status.chain_height,
            "daily_allowance_sat": status.daily_allowance_sat,
            "spent_today_sat": status.spent_today_sat,
            "signatures": status.signatures,
            "refusals": status.refusals,
            "version": status.version,
        }),
        Err(error) => serde_json::json!({ "endpoint": endpoint, "ready": false, "error": error.to_string() }),
    }
}

/// A column for each signer. Node-wide values appear once, unless the signers disagree.
fn table(answers: &[Answer]) -> String {
    type Value = fn(&GetStatusResponse) -> String;
    let of_node: [(&str, Value); 8] = [
        ("node id", |status| hex::encode(&status.node_id)),
        ("network", |status| status.network.clone()),
        ("paused", |status| match status.paused_by.as_str() {
            "" => "no".into(),
            operator => format!("by {operator}"),
        }),
        ("revoked", |status| or_none(status.revoked.clone())),
        ("newest term", |status| status.newest_term.to_string()),
        ("channels", |status| status.channels.to_string()),
        ("block", |status| match status.chain_height {
            0 => "none yet".into(),
            height => height.to_string(),
        }),
        ("allowance", |status| {
            format!("{}sat a day, {}sat spent today", status.daily_allowance_sat, status.spent_today_sat)
        }),
    ];
    let of_signer: [(&str, Value); 4] = [
        ("version", |status| status.version.clone()),
        ("custody", |status| status.custody.clone()),
        ("signatures", |status| format!("{} since start", status.signatures)),
        ("refusals", |status| {
            let mut refusals: Vec<_> = status.refusals.iter().map(|(rule, count)| format!("{rule} {count}")).collect();
            refusals.sort();
            or_none(refusals)
        }),
    ];
    let ready = answers.iter().map(|(_, answer)| match answer {
        Ok(status) if status.ready => "yes",
        Ok(_) => "no",
        Err(_) => "no answer",
    });
    let mut lines = vec![
        ("signer", answers.iter().map(|(endpoint, _)| endpoint.clone()).collect::<Vec<_>>()),
        ("ready", ready.map(str::to_owned).collect()),
    ];
    let cells = |value: Value| answers.iter().map(move |(_, answer)| answer.as_ref().map(value).ok());
    for (name, value) in of_node {
        let mut known: Vec<_> = cells(value).flatten().collect();
        known.dedup();
        lines.push((name, known));
    }
    for (name, value) in of_signer {
        lines.push((name, cells(value).map(Option::unwrap_or_default).collect()));
    }
    // A single value does not widen the first column.
    let of_many = |cells: &&Vec<String>| cells.len() == answers.len();
    let width =
        |column: usize| lines.iter().map(|(_, cells)| cells).filter(of_many).map(|cells| cells[column].len()).max();
    let widths: Vec<_> = (0..answers.len()).map(|column| width(column).unwrap_or_default()).collect();
    let line = |(name, cells): &(&str, Vec<String>)| {
        let cells: Vec<_> = cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        format!("{}\n", format!("{name:<13}{}", cells.join("  ")).trim_end())
    };
    lines.iter().map(line).collect()
}

fn or_none(list: Vec<String>) -> String {
    if list.is_empty() { "none".into() } else { list.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer(endpoint: &str, channels: u64) -> Answer {
        let status = GetStatusResponse {
            node_id: vec![2; 33],
            ready: true,
            channels,
            revoked: vec!["spiffe://test/replica/a".into()],
            ..Default::default()
        };
        (endpoint.to_owned(), Ok(status))
    }

    #[test]
    fn signers_share_a_table_and_common_values_appear_once() {
        let away = ("three:9911".to_owned(), Err(Error::unavailable("connection refused")));
        let both = table(&[signer("one:9911", 7), signer("second:9911", 8)]);
        let lines: Vec<_> = both.lines().collect();
        let has = |cells: &[&str]| lines.iter().any(|line| line.split_whitespace().eq(cells.iter().copied()));
        assert!(has(&["signer", "one:9911", "second:9911"]), "{both}");
        assert!(has(&["node", "id", &"02".repeat(33)]), "{both}");
        assert!(has(&["channels", "7", "8"]), "{both}");
        assert!(
            lines.contains(&"revoked      spiffe://test/replica/a") && lines.contains(&"paused       no"),
            "{both}"
        );
        let with_away = table(&[signer("one:9911", 7), away]);
        let ready = with_away.lines().find(|line| line.starts_with("ready")).unwrap();
        assert!(ready.split_whitespace().eq(["ready", "yes", "no", "answer"]), "{with_away}");
        assert!(with_away.contains("\nchannels     7\n"), "{with_away}");
    }
}
