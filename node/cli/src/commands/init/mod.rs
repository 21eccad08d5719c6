//! `holdfast init`: turns a `description` of the machines into `folders`, one for each. It needs no connection.

mod adopt;
mod authority;
mod choices;
mod custody;
mod description;
mod disk;
mod folders;
mod here;
mod keys;
mod logins;
mod moves;
mod operators;
mod parsers;
mod platform;
mod protections;
mod removed;
mod settings;
mod stale;
mod standard;
mod steps;
#[cfg(test)]
mod tests;
mod worst_day;

use std::path::{Path, PathBuf};

use holdfast_input::config::{self, ConfigError};
use holdfast_ops::exit::Exit;
use serde_json::json;

use self::{
    authority::{Authority, Rotation},
    description::Description,
    folders::Folders,
    here::Here,
    parsers::Review,
};
use crate::{failure::Failure, output::Output};

const EXAMPLE: &str = include_str!("example.toml");
/// The description that `init` writes itself, in its folder.
const DESCRIPTION: &str = "machines.toml";
/// Records the loss bound of a new node, for which `init` refuses doubtful rights, and fixes the limit on repayments.
/// Adopted nodes and those from before version 0.6 lack it, and only get a warning, so that their descriptions still
/// install unchanged.
const FIRST_BOUND: &str = "authority/first-bound";
/// Exists once `init` has given the node roles, so that they can no longer lock anybody out by surprise.
const HAS_ROLES: &str = "authority/has-roles";
/// Exists if `init` has written the signers' limits from the start. Any other node gets the signer's defaults, which keep its
/// fee limits whole, and exempt the channels that it has.
const WRITES_LIMITS: &str = "authority/writes-limits";
/// Exists if the node's gateways demand receipts by default, as those of every new node do. On an adopted or older node, that
/// would make paid invoices look open, because the signers remember a payment only for 15 days.
const RECEIPTS: &str = "authority/receipts";
/// Exists if the node has had proofs of its deposits from its start. An older node may lack some, which would stall its lists.
const PROVES_DEPOSITS: &str = "authority/proves-deposits";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A node on this machine, beside a running bitcoind:
  holdfast init --network signet --bitcoind-user holdfast --bitcoind-password-file bitcoind.password
  sudo holdfast-setup/localhost/install.sh
  holdfast info

A node on several machines:
  holdfast init --example > machines.toml     and edit it
  holdfast init machines.toml

You can run it again. It keeps keys and passwords, and renews certificates in their last 90 days.")]
pub struct Init {
    /// The file that lists the machines [default: machines.toml in the folder of --out]
    #[arg(value_name = "FILE", conflicts_with = "here")]
    description: Option<PathBuf>,
    /// Print an example of machines.toml, with explanations
    #[arg(long, conflicts_with_all = ["description", "here"])]
    example: bool,
    /// Replace these now, separated by commas. The CA (`authority`) takes three runs: install every folder after each
    #[arg(long, value_name = "WHAT", value_delimiter = ',', conflicts_with_all = ["example", "adopt"])]
    rotate: Vec<Rotation>,
    /// Let install.sh replace the configurations in this copy of a machine's /etc/holdfast, and write a machines.toml
    /// from them if there is none; may be repeated
    #[arg(long, value_name = "HOST=DIR", value_parser = adopt::machine, conflicts_with_all = ["here", "example"])]
    adopt: Vec<(String, PathBuf)>,
    /// The adopted node's folder from `holdfast pki init` [default: `authority` in the folder of --out]
    #[arg(long, value_name = "DIR", requires = "adopt")]
    authority: Option<PathBuf>,
    /// Folder for the result; keep it secret
    #[arg(long, value_name = "DIR", default_value = "holdfast-setup")]
    out: PathBuf,
    /// Where the package holdfast-postgres has its scripts; deploy/postgres in the repository
    #[arg(long, value_name = "DIR", default_value = "/usr/share/holdfast/postgres")]
    postgres_scripts: PathBuf,
    /// For install.sh: list the differences between two configurations, and whether each may weaken a protection
    #[arg(long, num_args = 3, value_names = ["PROGRAM", "OLD", "NEW"], hide = true)]
    compare: Vec<String>,
    #[command(flatten)]
    here: Here,
}

impl Init {
    pub fn run(self) -> Result<Output, Failure> {
        if self.example {
            return Ok(Output::ok(json!({ "description": EXAMPLE }), EXAMPLE.to_owned()));
        }
        if let [program, old, new] = &self.compare[..] {
            return protections::compare(program, Path::new(old), Path::new(new));
        }
        let out = std::path::absolute(&self.out).map_err(disk::cannot_write(&self.out))?;
        let own = self.out.join(DESCRIPTION);
        let has_description = self.description.is_some() || own.exists();
        let from_options = self.here.describe(&self.out)?;
        let text = match self.adopt.is_empty() || has_description {
            true => from_options.clone(),
            false => Some(adopt::describe(&self.adopt, self.authority.as_deref().unwrap_or(&out.join("authority")))?),
        };
        let mut description: Description = match &text {
            Some(text) => config::parse(text, &out, &[]).map_err(|why| Failure::new(Exit::Usage, why))?,
            None if !has_description => {
                return Err(Failure::new(Exit::Usage, format!("there is no {}", own.display()))
                    .hint("pass a machines.toml, or --network for a node on this machine: see --help"));
            }
            None => load(self.description.as_deref().unwrap_or(&own))?,
        };
        folders::check_files(&description)?;
        let mut records = adopt::records(&self.adopt, &description)?;
        let is_new = self.adopt.is_empty() && !out.join("authority/ca.pem").exists();
        description.first_bound_sat = if is_new { Some(description.bound_sat()) } else { first_bound_sat(&out)? };
        if is_new && let Some(choice) = description.open_choice() {
            return Err(Failure::new(Exit::Config, choice));
        }
        description.began_with_receipts = is_new || out.join(RECEIPTS).exists();
        if description.began_with_receipts {
            records.push((RECEIPTS.to_owned(), String::new()));
        }
        description.proves_deposits = is_new || out.join(PROVES_DEPOSITS).exists();
        if description.proves_deposits {
            records.push((PROVES_DEPOSITS.to_owned(), String::new()));
        }
        description.writes_limits = is_new || description.version == Some(2) || out.join(WRITES_LIMITS).exists();
        if description.writes_limits {
            records.push((WRITES_LIMITS.to_owned(), String::new()));
        }
        let has_roles = description.writes_limits || out.join(HAS_ROLES).exists();
        let review = Review::of(&description);
        let mistakes = [description.custody_mistakes(is_new), description.login_mistakes(), review.mistakes.clone()];
        let (mistakes, rights) = (mistakes.concat(), description.doubtful_rights());
        if let Some(sat) = description.first_bound_sat {
            // An existing node's programs may get a part of their settings from variables, so it is only warned of those.
            if let Some(doubt) = mistakes.first().filter(|_| is_new).or(rights.first()) {
                return Err(Failure::new(Exit::Config, doubt.clone()));
            }
            records.push((FIRST_BOUND.to_owned(), format!("{sat}\n")));
        }
        records.extend(text.map(|text| (DESCRIPTION.to_owned(), text)));
        records.extend(from_options.map(|text| (here::UNEDITED.to_owned(), text)));

        let authority = Authority::open(&out, &description, self.authority.as_deref())?;
        for (name, content) in records {
            disk::put(&out.join(name), &content, 0o600)?;
        }
        // Not earlier, because the operator must be able to edit a description that this run has written.
        if !has_roles {
            must_state_rights(&description, self.description.as_deref().unwrap_or(&own))?;
        }
        disk::put(&out.join(HAS_ROLES), "", 0o600)?;
        removed::remember(&description, &out)?;
        authority.rotate(&self.rotate)?;
        let folders = Folders::new(&description, &authority, &self.postgres_scripts);
        let (steps, warnings) = folders.and_then(|folders| folders.write(&out)).map_err(|mut failure| {
            if !self.rotate.is_empty() {
                failure.message += "; the rotation has begun, so leave out --rotate next time";
            }
            failure
        })?;

        let mut notes = Vec::from_iter(authority.advice()?);
        if let Some(platform) = description.platform() {
            notes.insert(0, platform.advice(&description, &self.out.join(platform.name()).display().to_string()));
        }
        if self.description.is_none() {
            notes.push(format!("to change a setting, edit {}, and run init again", own.display()));
        }
        notes.extend(steps::before_money(&description).filter(|_| description.first_bound_sat.is_some()));
        notes.extend(authority.expiry_note()?);
        if let Some(host) = description.signers.first() {
            notes.extend(
                worst_day::notes(&description.signer_settings(host, None, None))
                    .iter()
                    .map(|note| crate::shown::sentence(note)),
            );
        }
        let uncapped = Vec::from_iter(description.uncapped());
        if !uncapped.is_empty() {
            notes.push(format!(
                "these operators may order payments without a daily order limit: {}",
                uncapped.join(", ")
            ));
        }
        notes.extend(mistakes.iter().chain(&rights).chain(&warnings).map(|doubt| format!("warning: {doubt}")));
        notes.extend(authority.gateway_warning());
        notes.extend(removed::warnings(&description, &self.out)?);
        if description.alertmanagers.is_empty() && description.kubernetes.is_none() {
            let monitor = if description.monitor.is_none() { "`monitor` and " } else { "" };
            notes.push(format!("alerts reach nobody until machines.toml has {monitor}`alertmanagers`"));
        }
        notes.extend(review.advice());
        Ok(steps::output(&description, &self.out, &steps, &notes))
    }
}

fn must_state_rights(description: &Description, file: &Path) -> Result<(), Failure> {
    let lines = description.missing_rights();
    if lines.is_empty() {
        return Ok(());
    }
    let why =
        "machines.toml names no roles, and guessed ones could lock out operators, or stop its gateways from paying";
    Err(Failure::new(Exit::Config, why).hint(format!(
        "set these keys in {}, and run init again:\n{}",
        file.display(),
        lines.join("\n")
    )))
}

fn load(file: &Path) -> Result<Description, Failure> {
    config::load_with(file, &[]).map_err(|error| {
        let exit = if matches!(error, ConfigError::Read { .. }) { Exit::NoInput } else { Exit::Config };
        Failure::new(exit, error.to_string()).hint("`holdfast init --example` prints a machines.toml")
    })
}

fn first_bound_sat(out: &Path) -> Result<Option<u64>, Failure> {
    let file = out.join(FIRST_BOUND);
    if !file.exists() {
        return Ok(None);
    }
    disk::read(&file)?.trim().parse().map(Some).map_err(|_| {
        Failure::new(Exit::Data, format!("{} does not hold a number", file.display()))
            .hint("write the node's daily loss limit into it, in satoshi")
    })
}
