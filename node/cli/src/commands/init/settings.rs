//! Each program's configuration: defaults that fit the description, with the description's own keys over them.

use std::{collections::BTreeSet, net::SocketAddr, path::Path};

use holdfast_ops::token_files::{NODE_TOKEN, SIGNER_TOKEN};
use serde_json::json;
use toml::{Table, Value, toml};

use super::{
    description::{Description, Machines},
    keys::is_unlimited,
};

pub const DATA_DIR: &str = "/var/lib/holdfast-signer";

impl Description {
    /// `guard` has the table `[guard.postgres]` of a cluster that init has prepared.
    pub fn signer_settings(&self, host: &str, guard: Option<&Table>, passphrase: Option<&Path>) -> Table {
        let (own, health) = (self.own(host, "signer"), self.health(host, 9912));
        let (network, listen) = (self.network.as_str(), self.listen(9911));
        let mut settings = toml! {
            network = network
            data_dir = DATA_DIR
            listen = listen
            health_listen = health
        };
        if self.is_watched_from_afar(host) {
            merge(&mut settings, &toml! { health_names = [host] });
        }
        merge(&mut settings, &self.protections("signer"));
        if let Some(passphrase) = passphrase {
            let data_dir = own.get("data_dir").and_then(Value::as_str).unwrap_or(DATA_DIR);
            let (path, passphrase) = (format!("{data_dir}/seed.sealed"), passphrase.display().to_string());
            merge(
                &mut settings,
                &toml! { custody = { backend = "file", file = { path = path, passphrase_file = passphrase } } },
            );
        }
        if let Some(guard) = guard {
            merge(&mut settings, &toml! { guard.backend = "postgres" });
            merge(&mut settings, guard);
        }
        merge(&mut settings, &own);
        if let Some(Value::Table(caps)) = settings.get_mut("daily_orders_sat") {
            caps.retain(|_, cap| !is_unlimited(cap));
        }
        settings
    }

    /// `database` has the table `[postgres]` of a cluster that init has prepared.
    pub fn node_settings(&self, host: &str, database: Option<&Table>) -> Table {
        let (network, api) = (self.network.as_str(), self.listen(9736));
        let (signers, health) = (self.signer_endpoints(), self.health(host, 9737));
        let mut settings = toml! {
            network = network
            signer.endpoints = signers
            api.listen = api
            health.listen = health
        };
        if self.is_watched_from_afar(host) {
            merge(&mut settings, &toml! { health.names = [host] });
        }
        merge(&mut settings, &self.protections("node"));
        if !self.replicas.is_group() && !self.is_local() {
            let advertise = format!("{host}:{}", self.address(host, "node", "api.listen", 9736).port());
            merge(&mut settings, &toml! { api.advertise = advertise });
        }
        if !self.fronts.names().is_empty() {
            let listen = self.listen(9738);
            merge(&mut settings, &toml! { fronts.listen = listen });
        }
        if self.has_local_database() {
            merge(
                &mut settings,
                &toml! {
                    [postgres]
                    host = "/run/postgresql"
                    database = "holdfast"
                    user = "holdfast-node"
                    tls = "disable"
                    copies = "one"
                },
            );
        }
        database
            .into_iter()
            .chain([&instance(&self.replicas), &self.own(host, "node")])
            .for_each(|more| merge(&mut settings, more));
        settings
    }

    pub fn front_settings(&self, host: &str) -> Table {
        let (replicas, health) =
            (self.endpoints(self.replicas.names(), "node", "fronts.listen", 9738), self.listen(9739));
        let mut settings = toml! {
            replicas.endpoints = replicas
            health.listen = health
        };
        // A front without the node's `mode = "all"` refuses to follow it.
        settings.extend(self.node.get("tor").map(|tor| ("tor".to_owned(), tor.clone())));
        [&instance(&self.fronts), &self.own(host, "front")].into_iter().for_each(|more| merge(&mut settings, more));
        settings
    }

    pub fn gateway_settings(&self, host: &str) -> Table {
        let (replicas, api, health) = (self.api_endpoints(), self.listen(9740), self.health(host, 9741));
        let mut settings = toml! {
            replicas.endpoints = replicas
            api.listen = api
            health.listen = health
        };
        merge(&mut settings, &self.protections("gateway"));
        merge(&mut settings, &self.own(host, "gateway"));
        settings
    }

    pub fn operator_settings(&self) -> Table {
        let (replicas, signers) = (self.api_endpoints(), self.signer_endpoints());
        toml! {
            endpoints = replicas
            signers = signers
        }
    }

    /// The alerts select the jobs by these names. JSON is YAML too.
    pub fn prometheus_settings(&self) -> String {
        let signers = Machines::Each(self.signers.clone());
        let mut jobs = Vec::new();
        for (name, program, machines, key, port) in [
            ("holdfast", "node", &self.replicas, "health.listen", 9737),
            ("holdfast-signer", "signer", &signers, "health_listen", 9912),
            ("holdfast-front", "front", &self.fronts, "health.listen", 9739),
            ("holdfast-gateway", "gateway", &self.gateways, "health.listen", 9741),
        ] {
            let target = |host: &String| match self.address(host, program, key, port) {
                address if !address.ip().is_unspecified() && !address.ip().is_loopback() => address.to_string(),
                address if self.is_watched_from_afar(host) => {
                    format!("{}:{}", self.host(program, host), address.port())
                }
                address => format!("127.0.0.1:{}", address.port()),
            };
            let mut job = json!({ "job_name": name, "sample_limit": 10_000 });
            if let Some(token) = self.monitors_token(program) {
                job["authorization"] = json!({ "credentials_file": token });
            }
            match machines {
                Machines::Each(hosts) if hosts.is_empty() => continue,
                Machines::Each(hosts) => {
                    job["static_configs"] = json!([{ "targets": hosts.iter().map(target).collect::<Vec<_>>() }]);
                }
                Machines::Group(group) => {
                    let port = self.address(group, program, key, port).port();
                    match &self.aws {
                        Some(stack) if self.is_hosted(program) => {
                            job["ec2_sd_configs"] = stack.discovery(program, port)
                        }
                        _ => job["dns_sd_configs"] = json!([{ "names": [group], "type": "A", "port": port }]),
                    }
                }
            }
            jobs.push(job);
        }
        jobs.push(json!({
            "job_name": "holdfast-export",
            "metrics_path": "/user/export.txt",
            "static_configs": [{ "targets": ["127.0.0.1:9742"] }],
        }));
        let settings = json!({
            "global": { "scrape_interval": "10s", "evaluation_interval": "10s" },
            "rule_files": ["/usr/share/holdfast/monitoring/alerts.yml"],
            "scrape_configs": jobs,
            "alerting": { "alertmanagers": [{ "static_configs": [{ "targets": self.alertmanagers }] }] },
        });
        format!("{settings:#}\n")
    }

    /// Returns the name of the file with the token that a program needs, because other machines reach its health listener.
    pub fn health_token(&self, host: &str, program: &str) -> Option<&'static str> {
        let (token, settings, key) = match program {
            "node" => (NODE_TOKEN, self.node_settings(host, None), "health.listen"),
            "signer" => (SIGNER_TOKEN, self.signer_settings(host, None, None), "health_listen"),
            _ => return None,
        };
        let listen = find(&settings, key).and_then(|listen| listen.as_str()?.parse::<SocketAddr>().ok());
        (self.is_hosted(program) || listen.is_some_and(|listen| !listen.ip().is_loopback())).then_some(token)
    }

    /// Returns the name of the file with the token that the monitor sends to a program, if a machine demands one.
    pub fn monitors_token(&self, program: &str) -> Option<&'static str> {
        self.names_of(program).iter().find_map(|host| self.health_token(host, program))
    }

    /// The description's keys for a program on one machine.
    pub fn own(&self, host: &str, program: &str) -> Table {
        let shared = self.programs().into_iter().find(|one| one.0 == program).map(|(_, _, keys)| keys);
        let mut settings = shared.cloned().unwrap_or_default();
        if let Some(own) = self.machine.get(host).and_then(|tables| tables.get(program)) {
            merge(&mut settings, own);
        }
        settings
    }

    pub fn people(&self) -> impl Iterator<Item = &str> {
        self.operators.iter().map(String::as_str)
    }

    /// All operators, also those that only have a role because you issue their certificates yourself.
    pub fn names(&self) -> BTreeSet<&str> {
        let mut names: BTreeSet<&str> = self.service_operators().into_iter().collect();
        let roles = find(&self.node, "operators.roles").and_then(Value::as_table);
        names.extend(self.people().chain(roles.into_iter().flat_map(Table::keys).map(String::as_str)));
        names
    }

    fn api_endpoints(&self) -> Vec<String> {
        self.endpoints(self.replicas.names(), "node", "api.listen", 9736)
    }

    pub fn signer_endpoints(&self) -> Vec<String> {
        self.endpoints(&self.signers, "signer", "listen", 9911)
    }

    fn endpoints(&self, hosts: &[String], program: &str, key: &str, port: u16) -> Vec<String> {
        let endpoint = |host: &String| {
            let port = self.address(host, program, key, port).port();
            let host = self.host(program, host);
            format!("{}:{port}", if host == "localhost" { "127.0.0.1" } else { host.as_str() })
        };
        hosts.iter().map(endpoint).collect()
    }

    fn address(&self, host: &str, program: &str, key: &str, port: u16) -> SocketAddr {
        let own = self.own(host, program);
        find(&own, key).and_then(|listen| listen.as_str()?.parse().ok()).unwrap_or(SocketAddr::from(([0; 4], port)))
    }

    fn is_watched_from_afar(&self, host: &str) -> bool {
        self.monitor.as_ref().is_some_and(|monitor| monitor != host)
    }

    fn health(&self, host: &str, port: u16) -> String {
        format!("{}:{port}", if self.is_watched_from_afar(host) { "0.0.0.0" } else { "127.0.0.1" })
    }

    fn listen(&self, port: u16) -> String {
        format!("{}:{port}", if self.is_local() { "127.0.0.1" } else { "0.0.0.0" })
    }
}

fn instance(machines: &Machines) -> Table {
    if machines.is_group() {
        toml! { instance = "%H" }
    } else {
        Table::new()
    }
}

/// `path` is `key` or `table.key`.
pub fn find<'a>(settings: &'a Table, path: &str) -> Option<&'a Value> {
    path.split_once('.').map_or_else(|| settings.get(path), |(table, key)| settings.get(table)?.get(key))
}

pub fn merge(settings: &mut Table, over: &Table) {
    for (key, value) in over {
        match (settings.get_mut(key), value) {
            (Some(Value::Table(inner)), Value::Table(over)) => merge(inner, over),
            _ => drop(settings.insert(key.clone(), value.clone())),
        }
    }
}

/// Visits each key that names a file on this computer, with its tables, such as `bitcoind-1-password_file`.
pub fn visit_files<E>(
    settings: &mut Table,
    visitor: &mut impl FnMut(&str, &mut String) -> Result<(), E>,
) -> Result<(), E> {
    settings.iter_mut().try_for_each(|(key, value)| visit(key, value, visitor))
}

fn visit<E>(
    key: &str,
    value: &mut Value,
    visitor: &mut impl FnMut(&str, &mut String) -> Result<(), E>,
) -> Result<(), E> {
    match value {
        Value::String(path) if is_copied(key) => visitor(key, path),
        Value::Array(all) => (1..).zip(all).try_for_each(|(n, item)| visit(&format!("{key}-{n}"), item, visitor)),
        Value::Table(table) => {
            table.iter_mut().try_for_each(|(inner, value)| visit(&format!("{key}-{inner}"), value, visitor))
        }
        _ => Ok(()),
    }
}

/// A cookie is made anew by bitcoind, on its own machine.
fn is_copied(key: &str) -> bool {
    key == "approval_key" || key.ends_with("_file") && !key.ends_with("cookie_file")
}
