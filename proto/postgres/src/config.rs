//! Where the database is and how to reach it: one table of a program's configuration.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_input::file;
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::copies::Copies;
use crate::timeline::NewestTimeline;
use crate::url::Url;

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
    /// Contains a URL with the password, which is read again in the same way.
    pub url_file: Option<PathBuf>,
    pub tls: PgTls,
    pub certificate: Option<PgCertificate>,
    /// Absent if the configuration does not say.
    pub copies: Option<Copies>,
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
    /// The same, but the certificate may name any host, or none.
    VerifyCa { ca_file: PathBuf },
}

/// What we show a server that asks for a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PgCertificate {
    pub certificate_file: PathBuf,
    pub key_file: PathBuf,
}

/// With `&'static str` in its place, serde would only read configurations that live forever.
type TableName = &'static str;

/// The table as it is written. [`PgTable::check`] turns it into a [`PgConfig`].
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PgTable {
    url: Option<String>,
    url_file: Option<PathBuf>,
    host: Option<OneOrMore<String>>,
    port: Option<OneOrMore<u16>>,
    database: Option<String>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    tls: Option<TlsMode>,
    ca_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    copies: Option<Copies>,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TlsMode {
    Disable,
    #[serde(alias = "verify-full")]
    Require,
    VerifyCa,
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
        let url = self.url(name)?;
        let servers = match (url.servers.is_empty(), self.host, self.port) {
            (true, hosts, ports) => servers(name, hosts, ports)?,
            (false, None, None) => url.servers,
            (false, ..) => {
                return Err(format!("the URL of [{name}] names the servers: remove {name}.host and {name}.port"));
            }
        };
        let needed = |key: &str, value: Option<String>| match value {
            Some(value) if !value.is_empty() => Ok(value),
            Some(_) => Err(format!("{name}.{key} is empty")),
            None => Err(format!("{name}.{key} is missing")),
        };
        let database = needed("database", either(name, "database", self.database, url.database)?)?;
        let user = needed("user", either(name, "user", self.user, url.user)?)?;
        either(name, "password_file", self.password_file.as_ref().map(drop), url.password.as_ref().map(drop))?;
        let mode = either(name, "tls", self.tls, url.tls)?.unwrap_or(TlsMode::Require);
        let tls = tls(name, mode, either(name, "ca_file", self.ca_file, url.ca_file)?, &servers)?;
        let certificate_file = either(name, "certificate_file", self.certificate_file, url.certificate_file)?;
        let certificate = match (certificate_file, either(name, "key_file", self.key_file, url.key_file)?) {
            (None, None) => None,
            _ if tls == PgTls::Disable => return Err(format!("{name}.certificate_file needs TLS: remove {name}.tls")),
            (Some(certificate_file), Some(key_file)) => Some(PgCertificate { certificate_file, key_file }),
            _ => return Err(format!("{name}.certificate_file and {name}.key_file belong together: set both")),
        };
        Ok(PgConfig {
            table: name,
            servers,
            database,
            user,
            password_file: self.password_file,
            url_file: self.url_file.filter(|_| url.password.is_some()),
            tls,
            certificate,
            copies: self.copies,
            timeline: NewestTimeline::default(),
        })
    }

    /// Empty if the table has no URL.
    fn url(&self, name: &str) -> Result<Url, String> {
        match (&self.url, &self.url_file) {
            (None, None) => Ok(Url::default()),
            (Some(_), Some(_)) => Err(format!("{name}.url and {name}.url_file exclude each other: remove one")),
            (Some(text), None) => match Url::parse(text).map_err(|why| format!("{name}.url: {why}"))? {
                url if url.password.is_none() => Ok(url),
                _ => Err(format!(
                    "{name}.url contains a password: put the URL into a file, and name that in {name}.url_file"
                )),
            },
            (None, Some(path)) if path.is_absolute() => {
                let text = file::text(path, file::SECRET).map_err(|error| error.to_string());
                text.and_then(|text| Url::parse(&text))
                    .map_err(|why| format!("{name}.url_file: {}: {why}", path.display()))
            }
            (None, Some(_)) => {
                Err(format!("{name}.url_file must be the absolute path of a file that contains the URL"))
            }
        }
    }
}

/// A setting from its key or from the URL.
fn either<T>(name: &str, key: &str, own: Option<T>, in_url: Option<T>) -> Result<Option<T>, String> {
    match (own, in_url) {
        (Some(_), Some(_)) => Err(format!("{name}.{key} is in the URL as well: remove one of them")),
        (own, in_url) => Ok(own.or(in_url)),
    }
}

fn servers(
    name: &str,
    hosts: Option<OneOrMore<String>>,
    ports: Option<OneOrMore<u16>>,
) -> Result<Vec<PgServer>, String> {
    let hosts = hosts.ok_or_else(|| format!("{name}.host is missing: set it, or {name}.url"))?.into_vec();
    if hosts.is_empty() || hosts.iter().any(String::is_empty) {
        return Err(format!("{name}.host is empty"));
    }
    // Hosts appear in logs and on pages without a login, and a connection string may contain the password.
    if hosts.iter().any(|host| !host.starts_with('/') && (host.contains(['@', '=', ' ', ',']) || host.contains("://")))
    {
        return Err(format!(
            "{name}.host must be a host name, an address, a socket's folder or a list of them: put a URL into {name}.url, \
             or into a file for {name}.url_file if it has a password"
        ));
    }
    let mut ports = ports.map_or_else(|| vec![5432], OneOrMore::into_vec);
    if let [port] = ports[..] {
        ports = vec![port; hosts.len()];
    }
    if ports.len() != hosts.len() {
        let (hosts, ports) = (hosts.len(), ports.len());
        return Err(format!(
            "{name}.port lists {ports} ports for {hosts} hosts: give one port for all, or one for each"
        ));
    }
    Ok(hosts.into_iter().zip(ports).map(|(host, port)| PgServer { host, port }).collect())
}

fn tls(name: &str, mode: TlsMode, ca_file: Option<PathBuf>, servers: &[PgServer]) -> Result<PgTls, String> {
    match (mode, ca_file) {
        (TlsMode::Disable, _) => match servers.iter().find(|server| !server.is_socket() && !server.is_loopback()) {
            Some(PgServer { host, .. }) => Err(format!(
                "{name}.tls = \"disable\" is allowed only for a unix socket or a loopback address, not for {host}"
            )),
            None => Ok(PgTls::Disable),
        },
        _ if servers.iter().any(PgServer::is_socket) => {
            Err(format!("{name}.host is a unix socket, which has no TLS: set {name}.tls = \"disable\""))
        }
        (TlsMode::Require, Some(ca_file)) => Ok(PgTls::Require { ca_file }),
        (TlsMode::VerifyCa, Some(ca_file)) => Ok(PgTls::VerifyCa { ca_file }),
        (TlsMode::Require, None) => Err(format!("{name}.tls = \"require\" needs {name}.ca_file")),
        (TlsMode::VerifyCa, None) => Err(format!("{name}.tls = \"verify-ca\" needs {name}.ca_file")),
    }
}

impl PgConfig {
    /// The files that it names.
    pub fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let ca_file = match &mut self.tls {
            PgTls::Require { ca_file } | PgTls::VerifyCa { ca_file } => Some(ca_file),
            PgTls::Disable => None,
        };
        let own = self.certificate.iter_mut().flat_map(|own| [&mut own.certificate_file, &mut own.key_file]);
        self.password_file.iter_mut().chain(&mut self.url_file).chain(ca_file).chain(own)
    }
}

impl PgTls {
    pub fn ca_file(&self) -> Option<&PathBuf> {
        match self {
            Self::Require { ca_file } | Self::VerifyCa { ca_file } => Some(ca_file),
            Self::Disable => None,
        }
    }
}

impl PgServer {
    /// Whether it is reached through a unix socket, and so without a network.
    pub fn is_socket(&self) -> bool {
        self.host.starts_with('/')
    }

    /// Whether reaching it takes a lookup of its name.
    pub fn is_name(&self) -> bool {
        !self.is_socket() && self.host.parse::<IpAddr>().is_err()
    }

    /// `host:port`, with an IPv6 address in brackets.
    pub(crate) fn address(&self) -> String {
        self.host.parse().map_or_else(|_| self.to_string(), |ip| SocketAddr::new(ip, self.port).to_string())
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

    #[test]
    fn a_url_replaces_the_keys_that_it_has() {
        let config = parse("url = \"postgres://me@a,b:1/db?sslmode=require\"\nca_file = \"ca.pem\"").unwrap();
        assert_eq!(config.servers, [server("a", 5432), server("b", 1)]);
        assert_eq!((&*config.user, &*config.database), ("me", "db"));
        assert_eq!(config.tls, PgTls::VerifyCa { ca_file: "ca.pem".into() });
        let error = |rest: &str| parse(&format!("url = \"postgres://me@a/db?sslrootcert=ca\"\n{rest}")).unwrap_err();
        assert!(error("user = \"you\"").contains("postgres.user is in the URL as well"));
        assert!(error("port = 1").contains("remove postgres.host and postgres.port"));
        assert!(error("key_file = \"key\"").contains("set both"));
    }

    #[test]
    fn a_password_is_only_taken_from_a_file() {
        let check = |text: &str| toml::from_str::<PgTable>(text).unwrap().check("postgres");
        let url = "postgres://me:hunter2@localhost/db?sslmode=disable";
        for text in [
            format!("url = \"{url}\""),
            format!("url_file = \"{url}\""),
            format!("host = \"{url}\""),
            "host = \"host=a password=hunter2\"".into(),
        ] {
            let error = check(&text).unwrap_err();
            assert!(error.contains("postgres.url_file") && !error.contains("hunter2"), "{error}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{url}\n")).unwrap();
        let config = check(&format!("url_file = {:?}", file.path())).unwrap();
        assert!(!format!("{config:?}").contains("hunter2"));
        std::fs::write(&file, url.replace("hunter2", "changed")).unwrap();
        assert_eq!(**crate::login::password(&config).unwrap().unwrap(), *b"changed");
    }

    fn server(host: &str, port: u16) -> PgServer {
        PgServer { host: host.into(), port }
    }
}
