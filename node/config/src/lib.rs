//! A replica's configuration: a TOML file and variables over it, parsed whole before anything starts. Unknown keys are errors.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use bitcoin::Network;
use holdfast_api::Roles;
use holdfast_chain::{BitcoindAuth, Endpoint};
use holdfast_input::config::{self, Config, Document, RemovedSwitch, TlsConfig};
pub use holdfast_input::config::{ConfigError, Fingerprints, sources};
use holdfast_model::{Acceptance, RoutingPolicy};
use holdfast_net::{HostPort, Instance, TorConfig};
use holdfast_ops::telemetry::TelemetryConfig;
use holdfast_postgres::PgConfig;
use serde::{Deserialize, Deserializer, de::Error as _};

mod bitcoind;
mod doctor;
mod fingerprints;
mod fronts;
mod gossip;
mod peers;
mod wallet;

pub use doctor::DoctorConfig;
pub use fronts::FrontsConfig;
pub use gossip::GossipConfig;
pub use peers::PeersConfig;
pub use wallet::WalletConfig;

/// The default configuration, with a comment for each key. `holdfast-node config` prints it.
pub const COMMENTED_DEFAULT: &str = include_str!("config.toml");

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    #[serde(deserialize_with = "network")]
    pub network: Network,
    #[serde(default)]
    pub alias: Alias,
    #[serde(default)]
    pub color: Color,
    /// For replicas that share a certificate.
    pub instance: Option<Instance>,
    pub tls: TlsConfig,
    pub postgres: PgConfig,
    #[serde(default)]
    pub commits: CommitsConfig,
    pub signer: SignerConfig,
    #[serde(deserialize_with = "bitcoind::endpoints")]
    pub bitcoind: Vec<Endpoint>,
    #[serde(default)]
    pub wallet: WalletConfig,
    #[serde(default, deserialize_with = "Acceptance::checked")]
    pub channels: Acceptance,
    #[serde(default)]
    pub peers: PeersConfig,
    #[serde(default)]
    pub fronts: FrontsConfig,
    #[serde(default)]
    pub tor: TorConfig,
    #[serde(default)]
    pub gossip: GossipConfig,
    #[serde(default)]
    pub routing: RoutingPolicy,
    pub api: ApiConfig,
    pub health: Option<HealthConfig>,
    /// Without the table, the replica uses the one that a leader has stored.
    pub operators: Option<Roles>,
    #[serde(default)]
    pub events: EventsConfig,
    #[serde(default)]
    pub doctor: DoctorConfig,
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    /// A line for the log about each removed switch whose value the replica does not follow.
    #[serde(skip)]
    pub ignored: Vec<String>,
}

impl NodeConfig {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        config::load(path)
    }

    /// Resolves relative paths against `directory`, the folder of the configuration file.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, String> {
        config::parse(text, directory, &[])
    }
}

impl Config for NodeConfig {
    const PREFIX: &str = "HOLDFAST_NODE";
    const DEFAULT_FILE: &str = "/etc/holdfast/node.toml";
    const REMOVED: &[RemovedSwitch] = &[
        RemovedSwitch { table: "channels", key: "accept_without_anchors", always: false },
        RemovedSwitch { table: "commits", key: "move_history", always: true },
        RemovedSwitch { table: "wallet", key: "fund_from_withdrawal_change", always: false },
    ];

    fn note_ignored(&mut self, lines: Vec<String>) {
        self.ignored = lines;
    }

    fn check(&self, document: &Document<'_>) -> Result<(), String> {
        self.fronts.check(document)
    }

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut paths = self.tls.paths_mut();
        paths.extend(self.postgres.paths_mut());
        for Endpoint { auth: BitcoindAuth::Cookie(file) | BitcoindAuth::Password { file, .. }, ca_file, .. } in
            &mut self.bitcoind
        {
            paths.push(file);
            paths.extend(ca_file);
        }
        paths.extend(self.gossip.rapid_sync.iter_mut().flat_map(|source| &mut source.ca_file));
        paths
    }
}

/// The leader's commits of the channels' state.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CommitsConfig {
    /// How long the channels of a busy node wait after a commit, so that more payments share the next one.
    #[serde(rename = "interval_ms", deserialize_with = "commit_interval")]
    pub interval: Duration,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignerConfig {
    #[serde(deserialize_with = "signers")]
    pub endpoints: Vec<HostPort>,
    /// How long a call may wait for the signer before the process exits.
    #[serde(rename = "deadline_seconds", default = "default_signer_deadline", deserialize_with = "seconds")]
    pub deadline: Duration,
}

/// The gRPC API for operators and other replicas.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "ApiTable")]
pub struct ApiConfig {
    pub listen: SocketAddr,
    /// Where operators and other replicas reach it. `None` if it listens on all addresses, and has to find its own.
    pub advertise: Option<HostPort>,
}

/// The event log.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EventsConfig {
    /// How long an event is kept.
    #[serde(rename = "keep_days", deserialize_with = "days")]
    pub keep: Duration,
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self { keep: Duration::from_secs(30 * 86_400) }
    }
}

/// Health and metrics, over plain HTTP.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthConfig {
    pub listen: SocketAddr,
    /// Host names under which the status page and `/metrics` answer, besides IP addresses and `localhost`.
    #[serde(default)]
    pub names: Vec<String>,
}

/// A node's alias: at most 32 bytes of printable text (BOLT 7), padded with zeros on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Alias(String);

impl Alias {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn to_bytes(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..self.0.len()].copy_from_slice(self.0.as_bytes());
        bytes
    }
}

impl Default for Alias {
    fn default() -> Self {
        Self("holdfast".into())
    }
}

impl TryFrom<String> for Alias {
    type Error = &'static str;

    fn try_from(alias: String) -> Result<Self, Self::Error> {
        if alias.len() > 32 {
            return Err("alias is longer than 32 bytes");
        }
        if alias.chars().any(char::is_control) {
            return Err("alias contains a control character");
        }
        Ok(Self(alias))
    }
}

/// The colour that other nodes show for this one (BOLT 7), as `#rrggbb`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Color([u8; 3]);

impl Color {
    pub fn to_bytes(self) -> [u8; 3] {
        self.0
    }
}

impl Default for Color {
    fn default() -> Self {
        Self([0x1f, 0x6f, 0x54])
    }
}

impl TryFrom<String> for Color {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut bytes = [0; 3];
        let digits = text.strip_prefix('#').map(|digits| hex::decode_to_slice(digits, &mut bytes));
        match digits {
            Some(Ok(())) => Ok(Self(bytes)),
            _ => Err(format!("color `{text}` is not of the form #rrggbb")),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ApiTable {
    listen: SocketAddr,
    advertise: Option<HostPort>,
}

impl TryFrom<ApiTable> for ApiConfig {
    type Error = String;

    fn try_from(table: ApiTable) -> Result<Self, Self::Error> {
        let advertise = match table.advertise {
            None if table.listen.port() == 0 => {
                return Err("[api] needs advertise = \"host:port\", because others cannot connect to port 0".into());
            }
            None if !table.listen.ip().is_unspecified() => Some(table.listen.into()),
            given => given,
        };
        Ok(Self { listen: table.listen, advertise })
    }
}

fn network<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Network, D::Error> {
    let name = String::deserialize(deserializer)?;
    match name.parse() {
        Ok(network @ (Network::Bitcoin | Network::Testnet4 | Network::Signet | Network::Regtest)) => Ok(network),
        _ => Err(D::Error::custom(format!("network `{name}` is not one of bitcoin, testnet4, signet, regtest"))),
    }
}

fn signers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<HostPort>, D::Error> {
    let endpoints = Vec::<HostPort>::deserialize(deserializer)?;
    if endpoints.is_empty() {
        return Err(D::Error::custom("endpoints is empty: add the signer's host:port"));
    }
    let repeated = |(i, endpoint): (usize, &HostPort)| endpoints[..i].contains(endpoint);
    match endpoints.iter().enumerate().position(repeated) {
        Some(i) => Err(D::Error::custom(format!("endpoints lists {} twice", endpoints[i]))),
        None => Ok(endpoints),
    }
}

fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    match u32::deserialize(deserializer)? {
        0 => Err(D::Error::custom("a deadline of 0 seconds would end every call before it begins")),
        seconds => Ok(Duration::from_secs(seconds.into())),
    }
}

fn days<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    match u32::deserialize(deserializer)? {
        days @ 1..=36_500 => Ok(Duration::from_secs(u64::from(days) * 86_400)),
        days => Err(D::Error::custom(format!("keep_days must be from 1 to 36500, is {days}"))),
    }
}

/// The leader waits only a quarter of a second for some steps of a payment, such as the one before its receipt.
fn commit_interval<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    match u32::deserialize(deserializer)? {
        ms @ 0..=200 => Ok(Duration::from_millis(ms.into())),
        ms => Err(D::Error::custom(format!("interval_ms must be from 0 to 200, is {ms}"))),
    }
}

fn default_signer_deadline() -> Duration {
    Duration::from_secs(300)
}

#[cfg(test)]
mod tests;
