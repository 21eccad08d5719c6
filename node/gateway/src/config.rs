//! The configuration of `holdfast-gateway`: a TOML file, environment variables, or both. Unknown keys are errors.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    num::{NonZeroU16, NonZeroU32},
    path::PathBuf,
};

use holdfast_client::v1::EventTopic;
use holdfast_input::{
    config::{Config, Document, TlsConfig},
    secret::hidden,
};
use holdfast_net::HostPort;
use holdfast_proto::node::Word;
use hyper::Uri;
use serde::Deserialize;

/// The default configuration, with a comment for each key. `holdfast-gateway config` prints it.
pub const COMMENTED_DEFAULT: &str = include_str!("config.toml");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayConfig {
    pub pins: Option<PathBuf>,
    pub approval_key: Option<PathBuf>,
    #[serde(default)]
    pub receipts: bool,
    #[serde(default)]
    pub deposit_confirmations: u8,
    pub tls: TlsConfig,
    pub replicas: ReplicasConfig,
    #[serde(default)]
    pub api: ApiConfig,
    #[serde(default)]
    pub limits: Limits,
    pub health: Option<HealthConfig>,
    #[serde(default)]
    pub lookup: LookupConfig,
    #[serde(default)]
    pub webhooks: BTreeMap<String, WebhookConfig>,
}

impl Config for GatewayConfig {
    const PREFIX: &str = "HOLDFAST_GATEWAY";
    const DEFAULT_FILE: &str = "/etc/holdfast/gateway.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut paths = self.tls.paths_mut();
        paths.extend(&mut self.pins);
        paths.extend(&mut self.approval_key);
        paths.extend(&mut self.lookup.ca_file);
        paths.extend([&mut self.api.certificate, &mut self.api.key, &mut self.api.token_key]);
        for webhook in self.webhooks.values_mut() {
            paths.push(&mut webhook.secret_file);
            paths.extend(&mut webhook.ca_file);
        }
        paths
    }

    fn check(&self, _: &Document<'_>) -> Result<(), String> {
        if self.receipts && self.pins.is_none() {
            return Err("receipts needs `pins`: save what `holdfast-signer pins` prints, and name that file".into());
        }
        if self.deposit_confirmations > 0 && self.pins.is_none() {
            return Err(
                "deposit_confirmations needs `pins`: save what `holdfast-signer pins` prints, and name that file"
                    .into(),
            );
        }
        if self.replicas.endpoints.is_empty() {
            return Err("replicas.endpoints is empty: add the host:port of each replica".into());
        }
        self.webhooks
            .keys()
            .try_for_each(|name| crate::token::name(name).map(drop).map_err(|why| format!("webhooks: {why}")))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasConfig {
    pub endpoints: Vec<HostPort>,
    #[serde(default = "patience_s")]
    pub patience_s: NonZeroU16,
}

fn patience_s() -> NonZeroU16 {
    const { NonZeroU16::new(60).unwrap() }
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ApiConfig {
    pub listen: SocketAddr,
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub token_key: PathBuf,
    pub drain_minutes: u16,
}

impl Default for ApiConfig {
    fn default() -> Self {
        let [certificate, key, token_key] =
            ["gateway/tls.cert", "gateway/tls.key", "gateway/token.key"].map(PathBuf::from);
        Self { listen: SocketAddr::from(([127, 0, 0, 1], 9740)), certificate, key, token_key, drain_minutes: 5 }
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    pub connections: NonZeroU32,
    pub calls_per_second: NonZeroU32,
    pub open_calls: NonZeroU32,
}

impl Default for Limits {
    fn default() -> Self {
        const CALLS: NonZeroU32 = NonZeroU32::new(2000).unwrap();
        Self { connections: const { NonZeroU32::new(4096).unwrap() }, calls_per_second: CALLS, open_calls: CALLS }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthConfig {
    pub listen: SocketAddr,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LookupConfig {
    pub enabled: bool,
    pub dns_server: Option<SocketAddr>,
    pub ca_file: Option<PathBuf>,
    pub private_addresses: Vec<IpAddr>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookConfig {
    pub url: WebhookUrl,
    pub secret_file: PathBuf,
    #[serde(default)]
    pub topics: Vec<Topic>,
    pub scope: Option<String>,
    pub ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
pub struct WebhookUrl(pub Uri);

impl TryFrom<String> for WebhookUrl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_plain = |url: &Uri| {
            let has_host = url.authority().is_some_and(|to| !to.host().is_empty() && !to.as_str().contains('@'));
            has_host && matches!(url.scheme_str(), Some("http" | "https"))
        };
        let url = text.parse().ok().filter(is_plain);
        url.map(Self).ok_or_else(|| format!("`{}` must be an http or https URL without a login", hidden(&text)))
    }
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
pub struct Topic(pub EventTopic);

impl TryFrom<String> for Topic {
    type Error = String;

    fn try_from(word: String) -> Result<Self, String> {
        let unknown = || {
            format!("`{word}` must be payment, channel, forward, onchain, deposit, withdrawal, order, import or leader")
        };
        EventTopic::from_word(&word).map(Self).ok_or_else(unknown)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_input::config;

    use super::*;

    fn parse(text: &str) -> Result<GatewayConfig, String> {
        config::parse(text, Path::new("/etc"), &[])
    }

    #[test]
    fn the_printed_defaults_are_the_real_ones() {
        let uncommented =
            |line: &'static str| line.strip_prefix('#').filter(|key| !key.starts_with(' ')).unwrap_or(line);
        let explicit = COMMENTED_DEFAULT.lines().map(uncommented).collect::<Vec<_>>().join("\n");
        let [given, default] = [&explicit, COMMENTED_DEFAULT].map(|text| {
            let GatewayConfig { api, limits, replicas, .. } = parse(text).unwrap();
            let numbers = (limits.connections, limits.calls_per_second, limits.open_calls, replicas.patience_s);
            (api.listen, api.certificate, api.key, api.token_key, numbers)
        });
        assert_eq!(given, default);
    }

    #[test]
    fn receipts_and_checked_deposits_need_pins() {
        let with = |keys: &str| parse(&format!("{keys}\n{COMMENTED_DEFAULT}")).map(|config| config.pins);
        assert!(with("receipts = true").unwrap_err().contains("holdfast-signer pins"));
        assert!(with("deposit_confirmations = 6").unwrap_err().contains("holdfast-signer pins"));
        assert_eq!(with("receipts = true\npins = 'pins.toml'"), Ok(Some("/etc/pins.toml".into())));
    }

    #[test]
    fn a_wrong_webhook_is_refused_without_showing_its_secrets() {
        let with = |name: &str, url: &str, topic: &str| {
            let table = format!("[webhooks.{name}]\nurl = '{url}'\nsecret_file = 's'\ntopics = ['{topic}']");
            parse(&format!("{COMMENTED_DEFAULT}{table}")).map(|config| config.webhooks["shop"].url.0.to_string())
        };
        assert_eq!(with("shop", "https://a.example/in/?k=1", "deposit").unwrap(), "https://a.example/in/?k=1");
        for (name, url, topic, says) in [
            ("shop", "ftp://a.example/hunter2", "deposit", "http or https"),
            ("shop", "https://hunter2@a.example", "deposit", "without a login"),
            ("shop", "https://a.example", "invoice", "must be payment"),
            ("'a shop'", "https://a.example", "deposit", "letters"),
        ] {
            let error = with(name, url, topic).unwrap_err();
            assert!(error.contains(says) && !error.contains("hunter2"), "{error}");
        }
    }
}
