//! `holdfast policy`: how many of which approvers an order needs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::{Path, PathBuf},
};

use holdfast_input::{
    config::{self, Config, ConfigError},
    value::{duration, pasted},
};
use holdfast_ops::exit::Exit;
use holdfast_proto::{quorum::ApprovalKey, signer::v1, signers::Signers};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use toml::{Table, Value};

use super::signer::{Addresses, failure};
use crate::{
    failure::Failure,
    output::Output,
    settings::{Connection, Settings},
    shown::printable,
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Print the public part of your approval key, for the policy
    Key {
        /// Create the key first
        #[arg(long)]
        new: bool,
    },
    /// Print the policy, as a file that you can edit and set
    Show(Addresses),
    /// Set the policy. A change waits for the quorum, unless it only tightens
    #[command(after_help = "docs/how-to/treasury.md explains the file.")]
    Set {
        /// The policy, in TOML
        file: PathBuf,
        #[command(flatten)]
        signers: Addresses,
    },
    /// Take an approver out of the policy. This waits for the quorum, and nobody can reject it
    Remove {
        /// The name in `holdfast policy show`
        name: String,
        #[command(flatten)]
        signers: Addresses,
    },
}

impl Command {
    pub async fn run(self, connection: Connection) -> Result<Output, Failure> {
        let signers = match self {
            Self::Key { new } => {
                let key = Settings::approval_key(connection)?.ok_or_else(no_key)?;
                if new {
                    key.create().map_err(|why| Failure::new(Exit::CannotCreate, why))?;
                }
                let public = hex::encode(key.public_key().map_err(|why| Failure::new(Exit::Config, why))?);
                return Ok(Output::ok(json!({ "key": public }), public));
            }
            Self::Show(signers) => signers.find(connection, false).await?.0,
            Self::Set { file, signers } => {
                let request = v1::SetPolicyRequest { policy: Some(File::load(&file)?), remove: String::new() };
                let (signers, _) = signers.find(connection, false).await?;
                signers.on_any(request, async |mut c, request| c.set_policy(request).await).await.map_err(failure)?;
                signers
            }
            Self::Remove { name, signers } => {
                let request = v1::SetPolicyRequest { policy: None, remove: name };
                let (signers, _) = signers.find(connection, false).await?;
                signers.on_any(request, async |mut c, request| c.set_policy(request).await).await.map_err(failure)?;
                signers
            }
        };
        let policy = get(&signers).await?.policy.map(File::from);
        let text = policy.as_ref().map_or_else(|| "there is no approval policy".to_owned(), File::text);
        Ok(Output::ok(json!({ "policy": policy }), text))
    }
}

pub async fn get(signers: &Signers) -> Result<v1::GetPolicyResponse, Failure> {
    signers.on_any(v1::GetPolicyRequest {}, async |mut c, request| c.get_policy(request).await).await.map_err(failure)
}

pub fn no_key() -> Failure {
    Failure::new(Exit::Usage, "no approval key")
        .hint("pass --approval-key FILE, or set `approval_key` or [approval_token] in cli.toml")
}

/// A policy as people write it.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    lifetime: Option<String>,
    approvers: BTreeMap<String, String>,
    quorum: Group,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tier: Vec<Group>,
    #[serde(default)]
    rules: Table,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Group {
    approvals: u32,
    of: Vec<String>,
    delay: Option<String>,
    max_sat: Option<u64>,
    daily_sat: Option<u64>,
}

impl File {
    fn load(path: &Path) -> Result<v1::Policy, Failure> {
        let wrong = |why| Failure::new(Exit::Data, format!("{}: {why}", path.display()));
        match config::load_with::<Self>(path, &[]) {
            Ok(file) => file.to_wire().map_err(wrong),
            Err(ConfigError::Parse { why, .. }) => Err(wrong(why)),
            Err(error) => Err(Failure::new(Exit::NoInput, error.to_string())),
        }
    }

    fn to_wire(&self) -> Result<v1::Policy, String> {
        if self.quorum.max_sat.or(self.quorum.daily_sat).is_some() {
            return Err("[quorum] is enough for any amount: put max_sat and daily_sat into a [[tier]]".into());
        }
        let key = |(name, key): (&String, &String)| match hex::decode(pasted(key)) {
            Ok(key) => Ok((name.clone(), key)),
            Err(_) => Err(format!("approvers.{name} must be what `holdfast policy key` prints")),
        };
        let tier = |tier: &Group| {
            let daily_sat = tier.daily_sat.ok_or("each [[tier]] needs daily_sat, or splitting would go round it")?;
            Ok(v1::Tier { quorum: Some(tier.to_wire()?), max_sat: tier.max_sat.unwrap_or(daily_sat), daily_sat })
        };
        Ok(v1::Policy {
            approvers: self.approvers.iter().map(key).collect::<Result<_, _>>()?,
            quorum: Some(self.quorum.to_wire()?),
            tiers: self.tier.iter().map(tier).collect::<Result<_, String>>()?,
            lifetime_s: seconds("lifetime", self.lifetime.as_deref().unwrap_or("24h"))?,
            rules: flat("", &self.rules),
        })
    }

    pub fn text(&self) -> String {
        // An approver must see all of it, even if TOML has no room for one of its numbers.
        let text = toml::to_string(self).unwrap_or_else(|_| format!("{:#}", json!(self)));
        text.lines().map(|line| printable(line) + "\n").collect()
    }

    /// One line for each value that differs. A rule that this does not name stays as it is.
    pub fn changes_from(&self, present: &Self) -> Vec<String> {
        let [old, new] = [present, self].map(|file| leaves(Vec::new(), &json!(file)));
        let names: BTreeSet<_> = new.keys().chain(old.keys().filter(|name| name[0] != "rules")).collect();
        let line = |name: &Vec<String>| {
            let [was, is] = [&old, &new].map(|values| values.get(name).map_or("none", String::as_str));
            printable(&format!("{}: {was} -> {is}", name.join(".")))
        };
        names.into_iter().filter(|name| old.get(*name) != new.get(*name)).map(line).collect()
    }
}

/// The values by their paths. Tiers count from 1, and a list of words is one value.
fn leaves(path: Vec<String>, value: &Json) -> BTreeMap<Vec<String>, String> {
    let below = |(name, inner)| leaves([path.clone(), vec![name]].concat(), inner);
    match value {
        Json::Null => BTreeMap::new(),
        Json::Object(table) => table.iter().map(|(name, inner)| (name.clone(), inner)).flat_map(below).collect(),
        Json::Array(tiers) if tiers.iter().any(Json::is_object) => {
            (1u32..).map(|number| number.to_string()).zip(tiers).flat_map(below).collect()
        }
        Json::String(text) => [(path, text.clone())].into(),
        other => [(path, other.to_string())].into(),
    }
}

impl From<v1::Policy> for File {
    fn from(policy: v1::Policy) -> Self {
        let time = |s: u64| if s.is_multiple_of(3600) { format!("{}h", s / 3600) } else { format!("{s}s") };
        let group = |quorum: Option<v1::Quorum>, max_sat, daily_sat| {
            let v1::Quorum { approvals, of, delay_s } = quorum.unwrap_or_default();
            Group { approvals, of, delay: (delay_s > 0).then(|| time(delay_s)), max_sat, daily_sat }
        };
        let value = |text: &str| match text.parse() {
            Ok(number) => Value::Integer(number),
            Err(_) if text == "unlimited" => text.into(),
            Err(_) => Vec::from_iter(text.split_whitespace()).into(),
        };
        Self {
            lifetime: Some(time(policy.lifetime_s)),
            approvers: policy.approvers.into_iter().map(|(name, key)| (name, hex::encode(key))).collect(),
            quorum: group(policy.quorum, None, None),
            tier: policy.tiers.into_iter().map(|it| group(it.quorum, Some(it.max_sat), Some(it.daily_sat))).collect(),
            rules: BTreeMap::from_iter(policy.rules).into_iter().map(|(name, text)| (name, value(&text))).collect(),
        }
    }
}

impl Config for File {
    const PREFIX: &str = "HOLDFAST_POLICY";
    const DEFAULT_FILE: &str = "policy.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        vec![]
    }
}

impl Group {
    fn to_wire(&self) -> Result<v1::Quorum, String> {
        let delay_s = self.delay.as_deref().map_or(Ok(0), |delay| seconds("delay", delay))?;
        Ok(v1::Quorum { approvals: self.approvals, of: self.of.clone(), delay_s })
    }
}

fn seconds(name: &str, text: &str) -> Result<u64, String> {
    duration(text).map(|time| time.as_secs()).map_err(|why| format!("{name}: {why}"))
}

/// Dots join the names of tables, and spaces the items of lists.
fn flat(prefix: &str, table: &Table) -> HashMap<String, String> {
    let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let entries = table.iter().flat_map(|(name, value)| match value {
        Value::Table(inner) => flat(&format!("{prefix}{name}."), inner),
        Value::Array(items) => [(format!("{prefix}{name}"), Vec::from_iter(items.iter().map(word)).join(" "))].into(),
        value => [(format!("{prefix}{name}"), word(value))].into(),
    });
    entries.collect()
}
