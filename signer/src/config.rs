//! The signer's configuration: a TOML file, and variables over it. Unknown keys are errors.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use bitcoin::Network;
pub use holdfast_input::config::ConfigError;
use holdfast_input::config::{self, Config, Document, TlsConfig, Variable};
use holdfast_ops::telemetry::TelemetryConfig;
use serde::{Deserialize, Deserializer, de::Error as _};

pub use crate::custody::{
    AwsKmsCustody, AwsSecretsManagerCustody, CustodyConfig, FileCustody, Pkcs11Custody, VaultCustody,
};
use crate::{
    bitcoind::BitcoindConfig,
    custody,
    guard::GuardConfig,
    harden::{Allowed, ConfineError, ConfinementConfig, enclosing},
    rules::{
        RulesConfig,
        quorum::{pinned::PinnedRules, policy::Policy},
    },
    sealed::SealedConfig,
};

/// Explains every key. `holdfast-signer config` prints it.
pub const COMMENTED_DEFAULT: &str = include_str!("config.toml");

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignerConfig {
    #[serde(deserialize_with = "network")]
    pub network: Network,
    /// Contains the node id, an embedded guard and, with most backends, the sealed seed.
    pub data_dir: PathBuf,
    /// gRPC over mutual TLS.
    pub listen: SocketAddr,
    /// Plain HTTP for `/livez`, `/readyz` and `/metrics`.
    pub health_listen: Option<SocketAddr>,
    /// Host names that `/metrics` answers to, besides addresses and `localhost`.
    #[serde(default)]
    pub health_names: Vec<String>,
    pub tls: TlsConfig,
    pub custody: CustodyConfig,
    /// The names of the operators who may pause, revoke, set limits and give passes. `None`: all operators.
    pub operators: Option<Vec<String>>,
    /// The names of the operators who may sign orders. `None`: all operators.
    pub approvers: Option<Vec<String>>,
    /// The most that each of these operators may order in a day.
    #[serde(default)]
    pub daily_orders_sat: BTreeMap<String, u64>,
    #[serde(default)]
    pub guard: GuardConfig,
    /// The signer's own source of blocks. Without it, the signer knows only those that the leader shows.
    pub bitcoind: Option<BitcoindConfig>,
    #[serde(default)]
    pub rules: RulesConfig,
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    #[serde(default)]
    pub confinement: ConfinementConfig,
    /// Only in a sealed image.
    pub sealed: Option<SealedConfig>,
}

impl Config for SignerConfig {
    const PREFIX: &str = "HOLDFAST_SIGNER";
    const DEFAULT_FILE: &str = "/etc/holdfast/signer.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut paths = self.tls.paths_mut();
        paths.push(&mut self.data_dir);
        paths.extend(self.custody.paths_mut());
        paths.extend(self.guard.paths_mut());
        paths.extend(self.bitcoind.iter_mut().flat_map(BitcoindConfig::paths_mut));
        paths.extend(self.confinement.read_paths.iter_mut().chain(&mut self.confinement.write_paths));
        paths
    }

    fn check(&self, _: &Document<'_>) -> Result<(), String> {
        self.rules.check_network(self.network)?;
        if self.rules.defended_fee_rate_sat_per_vb == 0 {
            return Err("`rules.defended_fee_rate_sat_per_vb` must be at least 1".into());
        }
        if self.approvers.is_some() && self.operators.is_none() {
            return Err("`approvers` needs `operators` too, or every operator could raise the daily allowance".into());
        }
        if let Some(sealed) = &self.sealed {
            let policy = || Policy::parse(&sealed.policy(), &PinnedRules::of(&self.rules));
            sealed.check().and_then(|()| policy()).map_err(|why| format!("[sealed] {why}"))?;
        }
        let may_operate = |name: &&String| self.operators.as_ref().is_none_or(|operators| operators.contains(name));
        if let Some(name) = self.daily_orders_sat.keys().find(may_operate) {
            return Err(format!(
                "`daily_orders_sat` limits {name}, who could raise the daily allowance: set `operators` to other names"
            ));
        }
        Ok(())
    }

    fn variable(name: &str, value: &str) -> Option<Variable> {
        // A shell allows no hyphen in a name.
        let variable = Variable::with_prefix(Self::PREFIX, &name.replace("__AWS_", "__AWS-"), value)?;
        Some(Variable { name: name.to_owned(), ..variable })
    }
}

impl SignerConfig {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        config::load(path)
    }

    /// Resolves relative paths against `directory`, which contains the configuration file.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, String> {
        config::parse(text, directory, &[])
    }

    /// The permissions of a running signer, which may have to reconnect to a token and read renewed certificates.
    pub fn allowed_to_run(&self) -> Result<Allowed, ConfineError> {
        let mut allowed = self.allowed_to_open()?;
        for file in [&self.tls.certificate, &self.tls.key, &self.tls.ca] {
            allowed.read_replaceable(file);
        }
        let listeners = [Some(self.listen), self.health_listen];
        allowed.bind_ports.extend(listeners.iter().flatten().map(|address| address.port()));
        if let Some(bitcoind) = &self.bitcoind {
            bitcoind.allow(&mut allowed);
        }
        if let Some(collector) = &self.telemetry.otlp_endpoint {
            allowed.connect(collector.port());
        }
        Ok(allowed)
    }

    /// The permissions of a command that creates, opens or moves keys.
    pub fn allowed_with_keys(&self) -> Result<Allowed, ConfineError> {
        let mut allowed = self.allowed_to_open()?;
        if let CustodyConfig::File(file) = &self.custody {
            allowed.write.insert(enclosing(&file.path));
        }
        Ok(allowed)
    }

    fn allowed_to_open(&self) -> Result<Allowed, ConfineError> {
        let mut allowed = Allowed::new(&self.confinement)?;
        allowed.write.insert(self.data_dir.clone());
        custody::allow(&self.custody, &mut allowed);
        self.guard.allow(&mut allowed);
        Ok(allowed)
    }
}

fn network<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Network, D::Error> {
    let name = String::deserialize(deserializer)?;
    match name.parse() {
        Ok(network @ (Network::Bitcoin | Network::Testnet4 | Network::Signet | Network::Regtest)) => Ok(network),
        _ => Err(D::Error::custom(format!("network `{name}` is not one of bitcoin, testnet4, signet, regtest"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<SignerConfig, String> {
        SignerConfig::parse(text, Path::new("/etc/holdfast"))
    }

    /// The default configuration with every optional key enabled: lines `#key = value` and `#[table]`, without a space
    /// after `#`.
    fn with_all_keys() -> String {
        let uncomment = |line: &'static str| match line.strip_prefix('#') {
            Some(rest) if rest.starts_with(|c: char| c.is_ascii_lowercase() || c == '[') => rest,
            _ => line,
        };
        COMMENTED_DEFAULT.lines().map(uncomment).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn the_printed_default_parses() {
        let config = parse(COMMENTED_DEFAULT).unwrap();
        assert_eq!(config.network, Network::Bitcoin);
        assert!(matches!(config.custody, CustodyConfig::Pkcs11(_)));
    }

    #[test]
    fn every_commented_key_of_the_default_is_known() {
        let all = with_all_keys();
        assert_ne!(all, COMMENTED_DEFAULT);
        assert!(matches!(parse(COMMENTED_DEFAULT).unwrap().guard, GuardConfig::Embedded));
        // Only a guard in Postgres may have the table that is shown for it.
        assert!(all.contains("\n[guard]\nbackend = \"embedded\"\n"), "the guard shown is not the default");
        let all = all.replace("backend = \"embedded\"", "backend = \"postgres\"");
        // Every backend is shown, and only one may be configured.
        let backends = ["pkcs11", "file", "aws-kms", "aws-secretsmanager", "vault"];
        for backend in backends {
            let mut text = all.replace("backend = \"pkcs11\"", &format!("backend = \"{backend}\""));
            for other in backends.into_iter().filter(|other| *other != backend) {
                let start = text.find(&format!("[custody.{other}]")).unwrap();
                let end = start + text[start..].find("\n[").unwrap() + 1;
                text.replace_range(start..end, "");
            }
            let config = parse(&text).unwrap();
            let rules = RulesConfig {
                max_daily_loss_sat: None,
                daily_repayments_sat: None,
                channel_places: None,
                ..config.rules.clone()
            };
            assert_eq!(PinnedRules::of(&config.rules), PinnedRules::of(&rules));
            assert_eq!(rules, RulesConfig::default(), "the limits shown are not the defaults");
            assert_eq!(config.confinement, ConfinementConfig::default(), "the confinement shown is not the default");
            let optional = ["timeout_ms =", "sessions =", "label =", "mount =", "port =", "tls =", "copies ="];
            let required: Vec<_> =
                text.lines().filter(|line| !optional.iter().any(|key| line.starts_with(key))).collect();
            let shorter = parse(&required.join("\n")).unwrap();
            assert_eq!(
                format!("{:?} {:?}", config.custody, config.guard),
                format!("{:?} {:?}", shorter.custody, shorter.guard),
                "the values shown are not the defaults"
            );
        }
    }

    #[test]
    fn unknown_keys_and_idle_tables_are_errors() {
        let with = |line: &str| parse(&format!("{line}\n{COMMENTED_DEFAULT}"));
        assert!(with("lisen = \"127.0.0.1:1\"").unwrap_err().contains("lisen"));
        let both = format!("{COMMENTED_DEFAULT}\n[custody.file]\npath = \"a\"\npassphrase_file = \"b\"\n");
        assert!(parse(&both).unwrap_err().contains("does nothing"));
        let other = COMMENTED_DEFAULT.replace("network = \"bitcoin\"", "network = \"testnet\"");
        assert!(parse(&other).unwrap_err().contains("testnet4"));
    }

    #[test]
    fn variables_can_replace_the_whole_file() {
        let variables = [
            ("NETWORK", "signet"),
            ("DATA_DIR", "/data"),
            ("LISTEN", "[::]:9911"),
            ("TLS", "{ certificate = 'c', key = 'k', ca = 'a' }"),
            ("CUSTODY__BACKEND", "aws-kms"),
            ("CUSTODY__AWS_KMS__KEY", "alias/node"),
            ("CUSTODY__AWS_KMS__ACCOUNT", "111122223333"),
            ("CUSTODY__AWS_KMS__TIMEOUT_MS", "5000"),
            ("OPERATORS", "alice,bob"),
        ];
        let variables =
            variables.map(|(key, value)| SignerConfig::variable(&format!("HOLDFAST_SIGNER__{key}"), value).unwrap());
        let config: SignerConfig = config::parse("", Path::new(""), &variables).unwrap();
        assert!(matches!(config.custody, CustodyConfig::AwsKms(_)));
        assert_eq!(config.operators.unwrap(), ["alice", "bob"]);
    }

    #[test]
    fn the_keys_of_version_0_8_are_accepted_unless_they_allow_splices() {
        let with = |lines: &str| parse(&format!("{COMMENTED_DEFAULT}\n[rules]\n{lines}\n")).map(|config| config.rules);
        assert_eq!(with("splices = false"), Ok(RulesConfig::default()));
        assert!(with("splices = true").unwrap_err().contains("remove `rules.splices`"));
        assert_eq!(with("onchain_max_feerate_sat_per_vb = 7").unwrap().onchain_max_fee_rate_sat_per_vb, 7);
    }

    #[test]
    fn a_limited_approver_must_not_be_able_to_lift_limits() {
        let with = |line: &str| parse(&format!("daily_orders_sat = {{ shop = 5 }}\n{line}\n{COMMENTED_DEFAULT}"));
        assert!(with("").is_err() && with("operators = [\"shop\"]").is_err());
        assert_eq!(with("operators = [\"alice\"]").unwrap().daily_orders_sat["shop"], 5);
    }

    #[test]
    fn a_list_of_approvers_needs_one_of_operators() {
        let with = |lines: &str| parse(&format!("approvers = [\"shop\"]\n{lines}\n{COMMENTED_DEFAULT}"));
        assert!(with("").unwrap_err().contains("needs `operators`"));
        assert_eq!(with("operators = []").unwrap().approvers, Some(vec!["shop".into()]));
    }

    #[test]
    fn a_destination_is_an_address_of_the_signers_network() {
        let with = |address: &str| {
            parse(&format!("{COMMENTED_DEFAULT}\n[rules]\ndestinations = [\"{address}\"]\n"))
                .map(|config| config.rules.destination_scripts().count())
        };
        assert_eq!(with("bc1qw508d6qejxtdg4y5r3zarvary0c5xw7kv8f3t4"), Ok(1));
        let foreign = with("bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080").unwrap_err();
        assert!(foreign.contains("bcrt1qw508") && foreign.contains("not an address of bitcoin"), "{foreign}");
        assert!(with("nowhere").unwrap_err().contains("`nowhere` is not an address"));
    }

    #[test]
    fn a_bitcoind_opens_only_its_port_and_the_folder_of_its_login() {
        let folder = tempfile::tempdir().unwrap();
        let allowed = |url: &str, login: &str| {
            let text = format!("{COMMENTED_DEFAULT}\n[bitcoind]\nurl = \"{url}\"\nlogin_file = \"{login}\"\n");
            SignerConfig::parse(&text, folder.path()).unwrap().allowed_to_run()
        };
        let by_address = allowed("127.0.0.1:8332", "login").unwrap();
        assert_eq!(Vec::from_iter(by_address.connect_ports), [8332]);
        assert!(by_address.read.contains(folder.path()) && !by_address.looks_up_names);
        assert!(allowed("https://core.example", "login").unwrap().looks_up_names);
        let before_bitcoind = allowed("127.0.0.1:8332", "core/.cookie").unwrap();
        assert!(before_bitcoind.read.contains(&folder.path().join("core")));
    }

    #[test]
    fn relative_paths_start_at_the_configuration_file() {
        let text = COMMENTED_DEFAULT.replace("\"/var/lib/holdfast-signer\"", "\"data\"");
        assert_eq!(parse(&text).unwrap().data_dir, Path::new("/etc/holdfast/data"));
    }
}
