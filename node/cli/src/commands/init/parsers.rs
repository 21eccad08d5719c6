//! Lets each program parse the settings that its machines would get, because only it knows its ranges and rules.
//!
//! `holdfast` builds without LDK, so it cannot contain those parsers. It runs the programs that are installed beside it.

use std::{
    collections::BTreeSet,
    env,
    io::{self, Write},
    path::Path,
    process::{Command, Output, Stdio},
};

use holdfast_ops::exit::Exit;
use toml::{Table, Value, toml};

use super::description::Description;

const STDIN: &str = "/dev/stdin";

#[derive(Default)]
pub struct Review {
    pub mistakes: Vec<String>,
    /// The programs that are missing on this computer, or too old to be asked.
    unavailable: BTreeSet<String>,
}

impl Review {
    pub fn of(description: &Description) -> Self {
        let mut review = Self::default();
        for (program, hosts, _) in description.programs() {
            // The stack's `upload.sh` asks the very packages that it uploads.
            if description.aws.is_some() && description.is_hosted(program) {
                continue;
            }
            let name = format!("holdfast-{program}");
            for host in hosts {
                match parse(&name, &draft(description, program, host)) {
                    Ok(ran) if ran.status.success() => {}
                    Ok(ran) if ran.status.code() == Some(Exit::Config as i32) => {
                        let said = String::from_utf8_lossy(&ran.stderr);
                        let why = said.split_once(&format!("{STDIN}: ")).map_or(&*said, |(_, why)| why);
                        review.mistakes.push(format!("{name} on {host} would not start: {}", without_line(why.trim())));
                    }
                    _ => drop(review.unavailable.insert(name.clone())),
                }
            }
        }
        review
    }

    pub fn advice(&self) -> Option<String> {
        let names = Vec::from_iter(self.unavailable.iter().map(String::as_str)).join(", ");
        (!names.is_empty())
            .then(|| format!("to find wrong values before a machine does, install this version of {names} here too"))
    }
}

/// Removes the line number from a parser's error. It would mislead the operator, who has never seen the parsed text.
pub fn without_line(why: &str) -> &str {
    match why.split_once(": ") {
        Some((place, rest)) if place.starts_with("line ") => rest,
        _ => why,
    }
}

/// Returns a machine's settings, with placeholders for the parts that do not exist yet.
fn draft(description: &Description, program: &str, host: &str) -> Table {
    let mut settings = match program {
        "signer" => {
            let has_custody = description.own(host, program).contains_key("custody");
            description.signer_settings(host, None, (!has_custody).then_some(Path::new("passphrase")))
        }
        "node" => description.node_settings(host, None),
        "front" => description.front_settings(host),
        _ => description.gateway_settings(host),
    };
    settings.extend(toml! { tls = { certificate = "tls.pem", key = "tls.key", ca = "ca.pem" } });
    // The parser would put in this computer's host name.
    settings.remove("instance");
    if program == "node" && description.is_hosted(program) {
        settings.extend(toml! { bitcoind = { url = "127.0.0.1:8332", cookie_file = "cookie" } });
    }

    let (parent, comes_later) = match program {
        "node" => (Some(&mut settings), description.database.is_some() || description.is_hosted(program)),
        _ => (settings.get_mut("guard").and_then(Value::as_table_mut), description.guard.is_some()),
    };
    // The parser would read a `url_file`, which may exist only on the machine.
    if let Some(parent) = parent
        && (comes_later || parent.get("postgres").is_some_and(|postgres| postgres.get("url_file").is_some()))
    {
        parent.extend(toml! { postgres = { host = "/run", database = "any", user = "any", tls = "disable" } });
        if program == "signer" {
            parent.entry("backend").or_insert("postgres".into());
        }
    }
    settings
}

fn parse(program: &str, settings: &Table) -> io::Result<Output> {
    let mut child = Command::new(env::current_exe()?.with_file_name(program))
        .args(["config", "--check", STDIN])
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(settings.to_string().as_bytes()));
    written.and(child.wait_with_output())
}
