//! `holdfast-signer journal`: shows, exports and verifies the record of who asked for what.

use std::{
    io::{self, Write},
    path::PathBuf,
    str::FromStr,
    thread,
    time::Duration,
};

use holdfast_signer::{
    config::SignerConfig,
    guard::{self, Journal, JournalEntry, StoreError},
    harden::confine,
};
use time::{
    Date, OffsetDateTime,
    format_description::{StaticFormatDescription, well_known::Rfc3339},
    macros::format_description,
};

use super::{failure::Failure, keys, node_id};

/// These commands read the guard themselves. They open the keys to verify each page, and do not disturb
/// running signers.
#[derive(clap::Subcommand)]
pub enum Command {
    /// Print the newest entries
    #[command(after_help = "\
Example, the last 50 refusals, and new ones as they happen:
  holdfast-signer journal tail --config signer.toml -n 50 --refused --follow")]
    Tail {
        #[command(flatten)]
        source: Source,
        /// How many entries to print
        #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 20)]
        entries: usize,
        /// Print new entries until you stop the command
        #[arg(short, long)]
        follow: bool,
        /// Print refusals only
        #[arg(long)]
        refused: bool,
        /// Print JSON, one line for each entry
        #[arg(long)]
        json: bool,
    },
    /// Print all entries as JSON, one line for each
    #[command(after_help = "\
Example, what was added since the last export, which ended with commit 4711:
  holdfast-signer journal export --config signer.toml --since 4711 >> journal.jsonl")]
    Export {
        #[command(flatten)]
        source: Source,
        /// Print only entries since a day (2026-01-31), a time (2026-01-31T12:00:00Z), or a commit number
        #[arg(long, value_name = "WHEN")]
        since: Option<Since>,
    },
    /// Verify that no entry was changed or removed
    #[command(after_help = "\
Example:
  holdfast-signer journal verify --config signer.toml")]
    Verify {
        #[command(flatten)]
        source: Source,
    },
}

#[derive(clap::Args)]
pub struct Source {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    Commit(u64),
    /// Milliseconds since 1970.
    Time(u64),
}

/// How often to look for new entries.
const FOLLOW: Duration = Duration::from_millis(500);

pub fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Tail { source, entries, follow, refused, json } => {
            let wanted = |entry: &JournalEntry| !refused || entry.entry.refusal.is_some();
            let print = |entry: &JournalEntry| print(&if *json { self::json(entry) } else { line(entry) });
            let journal = source.open()?;
            let (found, mut newest) = journal.newest(*entries, wanted)?;
            found.iter().for_each(print);
            if !follow {
                return Ok(());
            }
            loop {
                thread::sleep(FOLLOW);
                match journal
                    .read(newest, |entry| Some(&entry).filter(|entry| wanted(entry)).into_iter().for_each(print))
                {
                    Ok(summary) => newest = summary.commits.map_or(newest, |(_, last)| last),
                    // The store may become available again.
                    Err(StoreError::Unavailable(_)) => {}
                    Err(damaged) => return Err(damaged.into()),
                }
            }
        }
        Command::Export { source, since } => {
            let journal = source.open()?;
            let (commit, time) = match since {
                None => (0, 0),
                Some(Since::Commit(commit)) => (*commit, 0),
                Some(Since::Time(at_ms)) => (journal.commit_before(*at_ms)?, *at_ms),
            };
            journal.read(commit, |entry| {
                Some(&entry).filter(|e| e.at_ms >= time).into_iter().for_each(|e| print(&json(e)))
            })?;
        }
        Command::Verify { source } => verify(&source.open()?)?,
    }
    Ok(())
}

impl Source {
    fn open(&self) -> Result<Journal, Failure> {
        let config = SignerConfig::load(&self.config)?;
        let node_id = node_id::read(&config.data_dir)?;
        let confined = confine(config.allowed_with_keys()?)?;
        let keys = keys::prove(&config, &node_id)?;
        let store = guard::place::look(&config.guard, &config.data_dir)?;
        confined.seal()?;
        Ok(Journal::new(store, &keys.guard_key)?)
    }
}

fn verify(journal: &Journal) -> Result<(), Failure> {
    let mut times: Option<(u64, u64)> = None;
    let summary = journal.read(0, |entry| {
        times = Some((times.map_or(entry.at_ms, |(first, _)| first), entry.at_ms));
    })?;
    let Some((first, last)) = summary.commits else {
        println!("the journal is empty");
        return Ok(());
    };
    let (entries, refusals) = (summary.entries, summary.refusals);
    println!("commits     {first} to {last}: every page is authentic, and none between them is missing");
    println!("entries     {entries}, of which {refusals} are refusals");
    if let Some((first, last)) = times {
        println!("time        {} to {}", rfc3339(first), rfc3339(last));
    }
    if first > 1 {
        println!("before      older pages were deleted, or are in the store from which the guard was moved");
    }
    Ok(())
}

fn line(entry: &JournalEntry) -> String {
    let JournalEntry { at_ms, entry, .. } = entry;
    // All identities of a deployment have the same domain.
    let caller = entry.caller.strip_prefix("spiffe://").and_then(|rest| rest.split_once('/'));
    let caller = caller.map_or(entry.caller.as_str(), |(_, name)| name);
    let verdict = match &entry.refusal {
        None => "ok".to_owned(),
        Some((rule, why)) => format!("REFUSED by {rule}: {why}"),
    };
    let subject: Vec<_> = entry.subject.to_string().split(' ').map(short).collect();
    let line = format!("{}  {caller:<16} {:<32} {verdict}", rfc3339(*at_ms), entry.call);
    match subject.concat().is_empty() {
        true => line,
        false => format!("{line}  ({})", subject.join(" ")),
    }
}

/// Shortens ids, which JSON shows in full.
fn short(word: &str) -> String {
    match word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => format!("{}…", &word[..16]),
        false => word.to_owned(),
    }
}

fn json(entry: &JournalEntry) -> String {
    let JournalEntry { commit, at_ms, entry } = entry;
    let subject = &entry.subject;
    let (rule, why) = entry.refusal.clone().unzip();
    serde_json::json!({
        "commit": commit,
        "time": rfc3339(*at_ms),
        "caller": entry.caller,
        "call": entry.call,
        "verdict": if rule.is_none() { "ok" } else { "refused" },
        "rule": rule,
        "why": why,
        "term": subject.term,
        "channel_keys_id": subject.channel.map(hex::encode),
        "commitment": subject.number,
        "txid": subject.txid(),
        "purpose": subject.approval().map(|approval| &approval.purpose),
        "amount_msat": subject.approval().map(|approval| approval.amount_msat),
        "ordered_by": subject.approval().and_then(|approval| approval.ordered_by.as_ref()),
    })
    .to_string()
}

fn rfc3339(at_ms: u64) -> String {
    const MILLISECONDS: StaticFormatDescription =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at_ms) * 1_000_000);
    time.ok().and_then(|time| time.format(MILLISECONDS).ok()).unwrap_or_else(|| at_ms.to_string())
}

/// Ends the program when nobody reads its output any more, as after `| head`.
fn print(line: &str) {
    if writeln!(io::stdout(), "{line}").is_err() {
        std::process::exit(0);
    }
}

impl FromStr for Since {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const DAY: StaticFormatDescription = format_description!("[year]-[month]-[day]");
        if let Ok(commit) = text.parse() {
            return Ok(Self::Commit(commit));
        }
        let day = Date::parse(text, DAY).map(|day| day.midnight().assume_utc());
        let time = day.or_else(|_| OffsetDateTime::parse(text, &Rfc3339));
        let at_ms = time.ok().and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
        at_ms.map(Self::Time).ok_or_else(|| "must be like 2026-01-31, 2026-01-31T12:00:00Z or 4711".into())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_signer::guard::{Entry, Subject};

    use super::*;

    #[test]
    fn a_line_names_time_caller_call_subject_and_verdict() {
        let subject = Subject { channel: Some([0xab; 32]), number: Some(7), ..Subject::default() };
        let entry = |refusal| Entry {
            caller: "spiffe://lightning.example/replica/a".into(),
            call: "sign-closing".into(),
            subject: subject.clone(),
            refusal,
        };
        let shown = |refusal| line(&JournalEntry { commit: 3, at_ms: 1_700_000_000_123, entry: entry(refusal) });
        let ok = shown(None);
        assert!(ok.starts_with("2023-11-14T22:13:20.123Z  replica/a ") && ok.contains(" sign-closing "), "{ok}");
        assert!(ok.ends_with(" ok  (channel abababababababab… commitment 7)"), "{ok}");
        let refused = shown(Some(("close-htlcs".into(), "a close was signed".into())));
        assert!(refused.contains("REFUSED by close-htlcs: a close was signed"), "{refused}");
    }

    #[test]
    fn since_is_a_day_a_time_or_a_commit() {
        assert_eq!("4711".parse(), Ok(Since::Commit(4711)));
        assert_eq!("1970-01-02".parse(), Ok(Since::Time(86_400_000)));
        assert_eq!("2023-11-14T22:13:20Z".parse(), Ok(Since::Time(1_700_000_000_000)));
        assert!("yesterday".parse::<Since>().is_err());
    }
}
