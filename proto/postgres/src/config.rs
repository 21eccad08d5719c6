//! Where the database is and how to reach it: one table of a program's configuration.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, de::Error as _};

use crate::timeline::NewestTimeline;

/// How to connect to the database. A valid configuration never sends a password or channel state in the clear.
#[derive(Clone, Debug)]
pub struct PgConfig {
    /// The table's name in the configuration, for error messages.
    pub table: TableName,
    /// The primary, and standbys that may be promoted.
    pub servers: Vec<PgServer>,
    pub database: String,
    pub user: String,
    /// Contains the password and perhaps a newline. It is read again for every connection.
    pub password_file: Option<PathBuf>,
    pub tls: PgTls,
    /// Shared by everything that uses this configuration.
    pub timeline: NewestTimeline,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgServer {
    /// A host name, an address, or the directory of a unix socket.
    pub host: String,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PgTls {
    /// Only to a unix socket or a loopback address.
    Disable,
    /// The server's certificate must be for its host and chain to a CA of this PEM file.
    Require { ca_file: PathBuf },
}

/// With `&'static str` in its place, serde would only read configurations that live forever.
type TableName = &'static str;

/// The table as it is written. [`PgTable::check`] turns it into a [`PgConfig`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PgTable {
    host: OneOrMore<String>,
    #[serde(default = "default_port")]
    port: OneOrMore<u16>,
    database: String,
    user: String,
    password_file: Option<PathBuf>,
    #[serde(default)]
    tls: TlsMode,
    ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "one value, or a list of them")]
enum OneOrMore<T> {
    One(T),
    More(Vec<T>),
}

impl<T> OneOrMore<T> {
    fn into_vec(self) -> Vec<T> {
        match self {
            Self::One(value) => vec![value],
            Self::More(values) => values,
        }
    }
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum TlsMode {
    Disable,
    #[default]
    Require,
}

fn default_port() -> OneOrMore<u16> {
    OneOrMore::One(5432)
}

/// The table `[postgres]`.
impl<'de> Deserialize<'de> for PgConfig {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        PgTable::deserialize(deserializer)?.check("postgres").map_err(D::Error::custom)
    }
}

impl PgTable {
    /// `name` is the table's name in the configuration.
    pub fn check(self, name: &'static str) -> Result<PgConfig, String> {
        let (hosts, mut ports) = (self.host.into_vec(), self.port.into_vec());
        let no_host = hosts.is_empty() || hosts.iter().any(String::is_empty);
        for (key, empty) in [("host", no_host), ("database", self.database.is_empty()), ("user", self.user.is_empty())]
        {
            if empty {
                return Err(format!("{name}.{key} is empty"));
            }
        }
        if let [port] = ports[..] {
            ports = vec![port; hosts.len()];
        }
        if ports.len() != hosts.len() {
            let (hosts, ports) = (hosts.len(), ports.len());
            return Err(format!(
                "{name}.port lists {ports} ports for {hosts} hosts: give one port for all, or one for each"
            ));
        }
        let servers: Vec<_> = hosts.into_iter().zip(ports).map(|(host, port)| PgServer { host, port }).collect();
        let tls = match (self.tls, self.ca_file) {
            (TlsMode::Disable, _) => match servers.iter().find(|server| !server.is_socket() && !server.is_loopback()) {
                Some(PgServer { host, .. }) => {
                    return Err(format!(
                        "{name}.tls = \"disable\" is allowed only for a unix socket or a loopback address, not for {host}"
                    ));
                }
                None => PgTls::Disable,
            },
            (TlsMode::Require, _) if servers.iter().any(PgServer::is_socket) => {
                return Err(format!("{name}.host is a unix socket, which has no TLS: set {name}.tls = \"disable\""));
            }
            (TlsMode::Require, Some(ca_file)) => PgTls::Require { ca_file },
            (TlsMode::Require, None) => return Err(format!("{name}.tls = \"require\" needs {name}.ca_file")),
        };
        Ok(PgConfig {
            table: name,
            servers,
            database: self.database,
            user: self.user,
            password_file: self.password_file,
            tls,
            timeline: NewestTimeline::default(),
        })
    }
}

impl PgConfig {
    /// The files that it names.
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let ca_file = match &mut self.tls {
            PgTls::Require { ca_file } => Some(ca_file),
            PgTls::Disable => None,
        };
        self.password_file.iter_mut().chain(ca_file)
    }
}

impl PgServer {
    /// Whether it is reached through a unix socket, and so without a network.
    pub fn is_socket(&self) -> bool {
        self.host.starts_with('/')
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl fmt::Display for PgServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<PgConfig, String> {
        toml::from_str(text).map_err(|error: toml::de::Error| error.to_string())
    }

    fn with(host: &str, rest: &str) -> Result<PgConfig, String> {
        parse(&format!("host = \"{host}\"\ndatabase = \"holdfast\"\nuser = \"holdfast\"\n{rest}"))
    }

    #[test]
    fn tls_may_be_off_only_on_this_machine() {
        for host in ["/run/postgresql", "127.0.0.1", "127.9.9.9", "::1", "localhost"] {
            assert_eq!(with(host, "tls = \"disable\"").unwrap().tls, PgTls::Disable, "{host}");
        }
        for host in ["10.0.0.1", "db.example", "localhost.example", "0.0.0.0", "run/postgresql"] {
            assert!(with(host, "tls = \"disable\"").unwrap_err().contains("loopback"), "{host}");
        }
    }

    #[test]
    fn tls_is_on_unless_it_is_turned_off() {
        let required = PgTls::Require { ca_file: "ca.pem".into() };
        assert_eq!(with("db.example", "ca_file = \"ca.pem\"").unwrap().tls, required);
        assert!(with("127.0.0.1", "").unwrap_err().contains("ca_file"));
        assert!(with("/run/postgresql", "ca_file = \"ca.pem\"").unwrap_err().contains("unix socket"));
    }

    #[test]
    fn unknown_and_empty_keys_are_errors() {
        assert!(with("::1", "tls = \"disable\"\npassword = \"secret\"").unwrap_err().contains("password"));
        assert!(with("::1", "tls = \"prefer\"").is_err());
        assert!(with("", "tls = \"disable\"").unwrap_err().contains("postgres.host is empty"));
        assert_eq!(with("::1", "tls = \"disable\"").unwrap().servers, [server("::1", 5432)]);
    }

    #[test]
    fn a_standby_is_one_more_host() {
        let servers = |host: &str, port: &str| {
            let rest = "database = \"holdfast\"\nuser = \"holdfast\"\nca_file = \"ca.pem\"";
            parse(&format!("host = {host}\n{port}\n{rest}")).map(|config| config.servers)
        };
        let both = r#"["db-1.example", "db-2.example"]"#;
        assert_eq!(servers(both, "").unwrap(), [server("db-1.example", 5432), server("db-2.example", 5432)]);
        assert_eq!(servers(both, "port = 1").unwrap(), [server("db-1.example", 1), server("db-2.example", 1)]);
        assert_eq!(servers(both, "port = [1, 2]").unwrap(), [server("db-1.example", 1), server("db-2.example", 2)]);
        assert!(servers(both, "port = [1, 2, 3]").unwrap_err().contains("3 ports for 2 hosts"));
        assert!(servers("[]", "").unwrap_err().contains("postgres.host is empty"));
        assert!(servers("[\"db-1.example\", \"\"]", "").unwrap_err().contains("postgres.host is empty"));
        assert!(servers("7", "").unwrap_err().contains("one value, or a list of them"));
    }

    #[test]
    fn errors_name_the_table() {
        let table: PgTable = toml::from_str("host = \"\"\ndatabase = \"guard\"\nuser = \"signer\"").unwrap();
        assert_eq!(table.check("guard.postgres").unwrap_err(), "guard.postgres.host is empty");
    }

    fn server(host: &str, port: u16) -> PgServer {
        PgServer { host: host.into(), port }
    }
}
