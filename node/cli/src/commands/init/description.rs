//! The description of the machines. `example.toml` explains its keys.

use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
    slice,
};

use holdfast_input::config::{Config, Document};
use holdfast_net::HostPort;
use holdfast_proto::identity::{Identity, Role};
use serde::Deserialize;
use toml::{Table, Value};

use super::{
    keys::{self, one_or_many},
    platform::{Chart, Stack},
};

/// The operator that all gateways share, so that one cap holds for them together.
pub const GATEWAY: &str = "gateway";
/// The operator that exports the list of channels.
pub const MONITOR: &str = "monitor";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Description {
    /// Version 0.8 writes its protections only with `version = 2`. Here, that only shows that the node has had them.
    pub version: Option<u32>,
    pub network: String,
    #[serde(default = "default_domain")]
    pub domain: String,
    #[serde(default = "default_operators")]
    pub operators: Vec<String>,
    pub signers: Vec<String>,
    pub replicas: Machines,
    #[serde(default)]
    pub fronts: Machines,
    #[serde(default)]
    pub gateways: Machines,
    pub monitor: Option<String>,
    #[serde(default)]
    pub alertmanagers: Vec<String>,
    #[serde(default)]
    pub machine_files: Vec<String>,
    pub database: Option<Cluster>,
    pub guard: Option<Cluster>,
    pub aws: Option<Stack>,
    pub kubernetes: Option<Chart>,
    #[serde(default)]
    pub signer: Table,
    #[serde(default)]
    pub node: Table,
    #[serde(default)]
    pub front: Table,
    #[serde(default)]
    pub gateway: Table,
    /// The keys of single machines, by host and program.
    #[serde(default)]
    pub machine: BTreeMap<String, BTreeMap<String, Table>>,
    /// Where relative paths in the programs' tables start.
    #[serde(skip)]
    pub directory: PathBuf,
    /// The loss bound with which the node was set up. Adopted nodes and those from before version 0.6 have none.
    #[serde(skip)]
    pub first_bound_sat: Option<u64>,
    /// Whether `init` writes the limits that the description leaves out. Otherwise, the signer chooses them.
    #[serde(skip)]
    pub writes_limits: bool,
    /// Whether the node was set up with receipts, so that its gateways demand them.
    #[serde(skip)]
    pub began_with_receipts: bool,
    /// Whether the node has stored proofs of its deposits since it was set up.
    #[serde(skip)]
    pub proves_deposits: bool,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a list of machines, or the name of a group")]
pub enum Machines {
    Each(Vec<String>),
    Group(String),
}

/// A Postgres that `deploy/postgres` sets up.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    pub machines: Vec<String>,
    pub archive: String,
    #[serde(default)]
    pub voter: bool,
}

impl Description {
    /// Whether nothing has to be reachable from other machines.
    pub fn is_local(&self) -> bool {
        self.programs().into_iter().flat_map(|(_, hosts, _)| hosts).chain(&self.monitor).all(|host| host == "localhost")
    }

    /// Each program's name, machines and keys.
    pub fn programs(&self) -> [(&'static str, &[String], &Table); 4] {
        [
            ("signer", &self.signers[..], &self.signer),
            ("node", self.replicas.names(), &self.node),
            ("front", self.fronts.names(), &self.front),
            ("gateway", self.gateways.names(), &self.gateway),
        ]
    }

    /// All tables with keys of a program, and that program's name.
    pub fn tables(&self) -> Vec<(&str, &Table)> {
        let mut all: Vec<(&str, &Table)> = self.programs().map(|(program, _, keys)| (program, keys)).into();
        all.extend(self.machine.values().flatten().map(|(program, keys)| (program.as_str(), keys)));
        all
    }

    /// Everybody who gets a certificate.
    pub fn identities(&self) -> Vec<(Role, &str)> {
        let mut all: Vec<(Role, &str)> =
            self.service_operators().into_iter().map(|name| (Role::Operator, name)).collect();
        for (role, names) in [
            (Role::Signer, &self.signers[..]),
            (Role::Replica, self.replicas.names()),
            (Role::Front, self.fronts.names()),
            (Role::Operator, &self.operators[..]),
        ] {
            all.extend(names.iter().map(|name| (role, name.as_str())));
        }
        all
    }

    pub fn service_operators(&self) -> Vec<&'static str> {
        let gateway = self.gateways.names().first().map(|_| GATEWAY);
        gateway.into_iter().chain(self.monitor.as_ref().map(|_| MONITOR)).collect()
    }

    pub fn has_key(&self, program: &str, key: &str) -> bool {
        self.tables().iter().any(|(name, keys)| *name == program && keys.contains_key(key))
    }

    pub fn lacks_bitcoind(&self, program: &str) -> bool {
        !self.is_hosted(program) && !self.has_key(program, "bitcoind")
    }

    /// Whether the replica's own machine gets a Postgres.
    pub fn has_local_database(&self) -> bool {
        self.database.is_none() && !self.node.contains_key("postgres") && !self.is_hosted("node")
    }

    fn check_names(&self) -> Result<(), String> {
        let [database, guard] =
            [&self.database, &self.guard].map(|one| one.as_ref().map_or(&[][..], |one| &one.machines));
        let databases = [database, guard].concat();
        for (key, names, may_be_empty) in [
            ("signers", &self.signers[..], false),
            ("replicas", self.replicas.names(), false),
            ("fronts", self.fronts.names(), true),
            ("gateways", self.gateways.names(), true),
            ("monitor", self.monitor.as_slice(), true),
            ("operators", &self.operators, false),
            ("the machines of [database] and [guard]", &databases, true),
        ] {
            let mut seen = HashSet::new();
            if names.is_empty() && !may_be_empty {
                return Err(format!("{key} is empty: name at least one"));
            }
            for name in names {
                Identity::new(&self.domain, Role::Operator, name).map_err(|why| format!("{key} or domain: {why}"))?;
                // Each is also the name of a folder.
                if name.starts_with(['.', '-', '_']) || name == "authority" || name.starts_with("operator-") {
                    return Err(format!("{key}: `{name}` cannot be a folder's name here: choose another"));
                } else if !seen.insert(name) {
                    return Err(format!("{key}: `{name}` is named twice"));
                } else if key == "operators" && self.service_operators().contains(&name.as_str()) {
                    return Err(format!("operators: the {name} has the name `{name}` already: remove it here"));
                } else if name == "localhost" && key != "operators" && !self.is_local() {
                    return Err(format!("{key}: other machines cannot reach `localhost`: use its host name"));
                }
            }
        }
        for (host, tables) in &self.machine {
            let runs = |program: &str| self.programs().iter().any(|one| one.0 == program && one.1.contains(host));
            if let Some(program) = tables.keys().find(|program| !runs(program)) {
                return Err(format!(
                    "[machine]: `{host}` runs no `{program}`: name its signer, node, front or gateway"
                ));
            }
        }
        for address in &self.alertmanagers {
            address.parse::<HostPort>().map_err(|why| format!("alertmanagers: {why}"))?;
        }
        Ok(())
    }
}

impl Config for Description {
    const PREFIX: &str = "HOLDFAST_INIT";
    const DEFAULT_FILE: &str = "machines.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        vec![&mut self.directory]
    }

    fn check(&self, _: &Document<'_>) -> Result<(), String> {
        rpc_port(&self.network)?;
        self.check_names()?;
        self.check_platform()?;
        let is_single = matches!(&self.replicas, Machines::Each(replicas) if replicas.len() == 1);
        // [database] leaves the choice of `copies` to the operator.
        let has_postgres = self
            .node
            .get("postgres")
            .and_then(Value::as_table)
            .is_some_and(|postgres| postgres.keys().any(|key| key != "copies"));
        let has_guard = self.signer.contains_key("guard");
        let is_shared = self.signer.get("guard").and_then(|guard| guard.get("backend")?.as_str()) == Some("postgres");
        let archives =
            self.database.as_ref().zip(self.guard.as_ref()).map(|(one, other)| [&one.archive, &other.archive]);
        let tables = self.tables();
        let problems = [
            (!matches!(self.version, None | Some(1 | 2)), "this version needs a newer holdfast: remove the key"),
            (
                self.monitor.is_none() && !self.alertmanagers.is_empty(),
                "alertmanagers get nothing without a monitor: name one",
            ),
            (
                self.gateways.names().is_empty() && !self.gateway.is_empty(),
                "[gateway] does nothing without gateways: name some",
            ),
            (
                archives.is_some_and(|[one, other]| one == other),
                "[database] and [guard] have the same archive: give each its own",
            ),
            (
                tables.iter().any(|(_, keys)| has_secret(keys)),
                "a key holds a password, passphrase or PIN: put it into a file, and add `_file` to the key",
            ),
            (self.lacks_bitcoind("node"), "the replicas need a bitcoind: add [[node.bitcoind]]"),
            (
                self.has_local_database() && !is_single,
                "several replicas share a database: add [database] or [node.postgres]",
            ),
            (
                self.database.is_some() && has_postgres,
                "there is only one database: remove [database] or [node.postgres]",
            ),
            (self.guard.is_some() && has_guard, "there is only one guard: remove [guard] or [signer.guard]"),
            (
                self.installed_on("signer").len() > 1 && self.guard.is_none() && !is_shared,
                "several signers must share a guard: add [guard], or [signer.guard] with backend = \"postgres\"",
            ),
            (
                self.fronts.names().is_empty() && !self.front.is_empty(),
                "[front] does nothing without fronts: name some",
            ),
            (
                tables.iter().any(|(_, keys)| keys.contains_key("tls") || keys.contains_key("network")),
                "init sets `tls` and `network` of each program itself: remove them from the programs' tables",
            ),
        ];
        problems.into_iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(why.to_owned()))?;
        tables.into_iter().try_for_each(|(program, settings)| keys::check(program, settings))
    }
}

impl Machines {
    pub fn names(&self) -> &[String] {
        match self {
            Self::Each(names) => names,
            Self::Group(name) => slice::from_ref(name),
        }
    }

    pub fn is_group(&self) -> bool {
        matches!(self, Self::Group(_))
    }
}

impl Default for Machines {
    fn default() -> Self {
        Self::Each(Vec::new())
    }
}

fn has_secret(table: &Table) -> bool {
    let is_secret = |key: &str| matches!(key, "password" | "passphrase" | "pin");
    table
        .iter()
        .any(|(key, value)| is_secret(key) || one_or_many(value).iter().filter_map(Value::as_table).any(has_secret))
}

/// bitcoind's default.
pub fn rpc_port(network: &str) -> Result<u16, String> {
    match network {
        "bitcoin" => Ok(8332),
        "testnet4" => Ok(48332),
        "signet" => Ok(38332),
        "regtest" => Ok(18443),
        _ => Err(format!("network `{network}` is not one of bitcoin, testnet4, signet, regtest")),
    }
}

fn default_domain() -> String {
    "holdfast.internal".into()
}

fn default_operators() -> Vec<String> {
    vec!["admin".into()]
}
