//! The configuration of `holdfast-front`: a TOML file, environment variables, or both. Unknown keys are errors.

use std::{
    net::SocketAddr,
    path::{self, PathBuf},
};

use holdfast_input::{
    config::{Config, Document, Fingerprints, TlsConfig, Variable},
    secret,
};
use holdfast_net::{HostPort, Instance, TorConfig, TorMode};
use holdfast_wire::link::Timeout;
use serde::Deserialize;

use crate::{door::InboundLimits, proxy::Balancers};

/// The default configuration, with a comment for each key. `holdfast-front config` prints it.
pub const COMMENTED_DEFAULT: &str = include_str!("config.toml");

/// The leader limits the connections of a front. This leaves room for those that we dial.
const MAX_INBOUND: u32 = 20_000;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontConfig {
    /// For fronts that share a certificate.
    pub instance: Option<Instance>,
    pub tls: TlsConfig,
    pub replicas: ReplicasConfig,
    #[serde(default)]
    pub peers: PeersConfig,
    #[serde(default)]
    pub tor: TorConfig,
    pub health: Option<HealthConfig>,
}

impl FrontConfig {
    /// The settings that must be the same on every front.
    pub fn fingerprints(&self) -> Fingerprints {
        let mut all = Fingerprints::default();
        all.add("replicas.timeout_ms", self.replicas.timeout.as_millis());
        // Each front may have a proxy of its own.
        all.add("tor.socks", self.tor.socks.is_some());
        all.add("tor.mode", self.tor.mode == TorMode::All);
        all
    }
}

impl Config for FrontConfig {
    const PREFIX: &str = "HOLDFAST_FRONT";
    const DEFAULT_FILE: &str = "/etc/holdfast/front.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        self.tls.paths_mut()
    }

    fn check(&self, _: &Document<'_>) -> Result<(), String> {
        if self.replicas.endpoints.is_empty() {
            return Err("replicas.endpoints is empty: add the host:port of each replica".into());
        }
        if self.peers.max_inbound > MAX_INBOUND {
            let is = self.peers.max_inbound;
            return Err(format!("peers.max_inbound must be at most {MAX_INBOUND}, is {is}: add another front instead"));
        }
        Ok(())
    }

    fn variable(name: &str, value: &str) -> Option<Variable> {
        Variable::with_prefix(Self::PREFIX, name, value).or_else(|| with_single_underscores(name, value.trim()))
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasConfig {
    pub endpoints: Vec<HostPort>,
    #[serde(default, rename = "timeout_ms")]
    pub timeout: Timeout,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PeersConfig {
    pub listen: SocketAddr,
    max_inbound: u32,
    max_inbound_per_address: u32,
    pub balancers: Balancers,
}

impl PeersConfig {
    pub fn limits(&self) -> InboundLimits {
        InboundLimits { in_all: self.max_inbound, from_one_address: self.max_inbound_per_address }
    }
}

impl Default for PeersConfig {
    fn default() -> Self {
        let listen = SocketAddr::from(([0, 0, 0, 0], 9735));
        Self { listen, max_inbound: 5000, max_inbound_per_address: 250, balancers: Balancers::default() }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthConfig {
    pub listen: SocketAddr,
}

/// `HOLDFAST_FRONT_<TABLE>_<KEY>`. In this spelling, a relative path starts at the working directory.
fn with_single_underscores(name: &str, value: &str) -> Option<Variable> {
    let key = name.strip_prefix("HOLDFAST_FRONT_")?.to_lowercase();
    let key: Vec<_> = key.splitn(2, '_').map(str::to_owned).collect();
    let value = match key[0].as_str() {
        // Kubernetes sets these for a service that is called holdfast-front.
        "service" | "port" => return None,
        "tls" if secret::misplaced(value).is_none() => {
            path::absolute(value).map_or(value.to_owned(), |path| path.display().to_string())
        }
        _ => value.to_owned(),
    };
    Some(Variable { name: name.to_owned(), key, value })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_input::config;
    use toml::Table;

    use super::*;

    fn parse(text: &str, variables: &[(&str, &str)]) -> Result<FrontConfig, String> {
        let variable = |(name, value): &(&str, &str)| FrontConfig::variable(&format!("HOLDFAST_FRONT_{name}"), value);
        config::parse(text, Path::new("/etc/holdfast"), &variables.iter().filter_map(variable).collect::<Vec<_>>())
    }

    /// The default configuration with all optional keys.
    fn uncommented() -> String {
        let uncomment = |line: &'static str| line.strip_prefix('#').filter(|key| !key.starts_with(' ')).unwrap_or(line);
        COMMENTED_DEFAULT.lines().map(uncomment).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn the_comments_show_the_real_defaults() {
        let [shown, real] = [&uncommented(), COMMENTED_DEFAULT].map(|text| format!("{:?}", parse(text, &[]).unwrap()));
        assert_eq!(shown, real);
    }

    #[test]
    fn variables_can_replace_the_whole_file() {
        let text = uncommented().replace("# socks", "socks").replace("= []", "= [\"10.0.0.1\", \"fd00::/8\"]");
        for between in ["_", "__"] {
            let mut variables = Vec::new();
            for (table, keys) in text.parse::<Table>().unwrap() {
                for (key, value) in keys.as_table().unwrap() {
                    let name = format!("HOLDFAST_FRONT{between}{table}{between}{key}").to_uppercase();
                    variables.extend(FrontConfig::variable(&name, &value.to_string().replace(['[', ']', '"'], "")));
                }
            }
            let from_variables: FrontConfig = config::parse("", Path::new(""), &variables).unwrap();
            assert_eq!(format!("{from_variables:?}"), format!("{:?}", parse(&text, &[]).unwrap()));
        }
    }

    #[test]
    fn exactly_the_settings_that_are_documented_as_the_same_are_compared() {
        let with = |variables: &[(&str, &str)]| parse(COMMENTED_DEFAULT, variables).unwrap().fingerprints();
        let socks = ("TOR_SOCKS", "127.0.0.1:9050");
        let base = with(&[socks]);
        let others = [with(&[socks, ("REPLICAS_TIMEOUT_MS", "900")]), with(&[socks, ("TOR_MODE", "all")]), with(&[])];
        let documented = config::documented_as_same(COMMENTED_DEFAULT).into_keys();
        assert_eq!(Vec::from_iter(others.iter().flat_map(|other| base.differences(other))), Vec::from_iter(documented));
        assert_eq!(base.0.len(), others.len());
        assert_eq!(base, with(&[("TOR_SOCKS", "10.0.0.1:9050")]));
    }

    #[test]
    fn variables_override_the_file() {
        let text = COMMENTED_DEFAULT.replace("/etc/holdfast/", "");
        let config = parse(&text, &[("TLS_KEY", "my.key\r"), ("PORT", "tcp://10.0.0.1:9735")]).unwrap();
        assert_eq!(
            [config.tls.key, config.tls.ca],
            [path::absolute("my.key").unwrap(), "/etc/holdfast/tls/ca.pem".into()]
        );
    }

    #[test]
    fn errors_name_the_key() {
        for (name, value, says) in [
            ("PEERS_LISTN", "", "HOLDFAST_FRONT_PEERS_LISTN: unknown field `listn`"),
            ("PEERS_LISTEN", "9735", "peers.listen"),
            ("PEERS_MAX_INBOUND", "many", "HOLDFAST_FRONT_PEERS_MAX_INBOUND: invalid type: string \"many\""),
            ("PEERS_MAX_INBOUND", "20001", "at most 20000"),
            ("PEERS_BALANCERS", "lb.example", "`lb.example` is neither"),
            ("REPLICAS_ENDPOINTS", "", "replicas.endpoints is empty"),
            ("REPLICAS_TIMEOUT_MS", "1", "timeout_ms must be from"),
            ("TLS_KEY", "-----BEGIN PRIVATE KEY-----", "the name of a file"),
        ] {
            let error = parse(COMMENTED_DEFAULT, &[(name, value)]).unwrap_err();
            assert!(error.contains(says), "{name}: {error}");
        }
    }
}
