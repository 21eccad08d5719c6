//! Checks what the alert rules tell the person on call: their links lead to a remedy, and their commands parse.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use holdfast_local::programs::Programs;
use tempfile::TempDir;

/// A configuration that does not exist. A command that complains about it has passed the parser, and has done nothing.
const MISSING: &str = "no-such-configuration.toml";

/// One rule of `alerts.yml`.
struct Alert {
    name: String,
    pages: bool,
    /// The annotations, on one line.
    text: String,
    runbook: Option<String>,
}

#[test]
fn every_alert_that_pages_links_to_a_heading_that_names_it() {
    let mut wrong = Vec::new();
    for Alert { name, pages, runbook, .. } in alerts() {
        match runbook.as_deref().map(section) {
            None if pages => wrong.push(format!("{name} has no runbook")),
            Some(None) => wrong.push(format!("{name}: there is no heading {runbook:?}")),
            Some(Some(text)) if pages && !text.contains(&format!("`{name}`")) => {
                wrong.push(format!("{name}: {runbook:?} does not name it"));
            }
            _ => {}
        }
    }
    assert!(wrong.is_empty(), "alerts that lead to no remedy:\n{}", wrong.join("\n"));
}

#[test]
fn every_command_in_an_alert_or_on_their_page_parses() {
    let page = fs::read_to_string(repository().join("docs/how-to/alerts.md")).unwrap();
    let texts = alerts().into_iter().map(|alert| alert.text).chain([page]);
    let mut commands: Vec<String> = texts.flat_map(|text| crate::code(&text)).collect();
    commands.retain(|code| ["holdfast ", "holdfast-", "sudo "].iter().any(|start| code.starts_with(start)));
    commands.sort();
    commands.dedup();
    assert!(commands.len() > 10, "only these commands were found: {commands:?}");
    let wrong: Vec<_> = commands.iter().filter_map(|line| Some(format!("{line}: {}", parse(line).err()?))).collect();
    assert!(wrong.is_empty(), "commands that fail as they are written:\n{}", wrong.join("\n"));
}

#[test]
fn a_command_that_fails_as_it_is_written_is_noticed() {
    for wrong in [
        "holdfast signer limits set",
        "holdfast nonsense",
        "holdfast-signer journal tail",
        "sudo -u holdfast-signer holdfast-signer status",
    ] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn an_alert_that_advises_a_rescue_says_that_it_closes_every_channel() {
    let advising: Vec<_> = alerts().into_iter().filter(|alert| alert.text.contains("rescue")).collect();
    assert!(!advising.is_empty());
    for Alert { name, text, .. } in advising {
        assert!(text.contains("closes every channel"), "{name}: {text}");
    }
}

fn alerts() -> Vec<Alert> {
    let rules = fs::read_to_string(repository().join("deploy/monitoring/alerts.yml")).unwrap();
    let read = |rule: &str| {
        let (head, annotations) = rule.split_once("annotations:").unwrap();
        let lines = annotations.lines().skip(1).map(str::trim).take_while(|line| !line.is_empty());
        Alert {
            name: head.lines().next().unwrap().to_owned(),
            pages: !head.contains("severity: ticket"),
            runbook: lines.clone().find_map(|line| line.strip_prefix("runbook: ")).map(str::to_owned),
            text: lines.collect::<Vec<_>>().join(" "),
        }
    };
    let alerts: Vec<_> = rules.split("- alert: ").skip(1).map(read).collect();
    assert!(alerts.iter().filter(|alert| alert.pages).count() > 30);
    alerts
}

/// The text between the heading that `link` names and the next one.
fn section(link: &str) -> Option<String> {
    let (file, heading) = link.split_once('#')?;
    let page = fs::read_to_string(repository().join(file)).ok()?;
    let text = page.split("\n#").skip(1).find(|text| crate::anchor(text.lines().next().unwrap()) == heading)?;
    Some(text.to_owned())
}

/// Gives a command line to its program, and returns the complaint if it does not get as far as the configuration.
fn parse(line: &str) -> Result<(), String> {
    let programs = Programs::find().unwrap();
    let (program, arguments) = if let Some(arguments) = line.strip_prefix("holdfast ") {
        (programs.cli, arguments)
    } else if let Some(arguments) = line.strip_prefix("sudo -u holdfast-signer holdfast-signer ") {
        (programs.signer, arguments)
    } else {
        return Err("use `holdfast`, or run `holdfast-signer` as the service's user, who can read its files".into());
    };
    let folder = TempDir::new().unwrap();
    let mut command = Command::new(program);
    command.env_clear().current_dir(folder.path()).args(arguments.split_whitespace()).args(["--config", MISSING]);
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    let is_usage_error = output.status.code() == Some(64);
    if said.contains(MISSING) && !is_usage_error { Ok(()) } else { Err(said) }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
