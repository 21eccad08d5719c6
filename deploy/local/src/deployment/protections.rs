//! Asks the real `holdfast init` which protections the standard node has, so that the tests follow when they change.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use toml::Table;

use crate::{
    Bitcoind,
    files::{add_to_configuration, quoted},
    process::Launch,
};

/// The operator that all gateways of a node from `holdfast init` share.
pub(super) const GATEWAY: &str = "gateway";
/// The file in the deployment's folder from which the command line and the gateways read their pins.
pub(super) const PINS: &str = "pins.toml";
/// What the gateways may order in a day: 1 BTC.
const CAP_SAT: u64 = 100_000_000;
/// The keys for addresses, paths and custody, which a deployment chooses itself.
const SIGNER_SITE: [&str; 6] = ["network", "data_dir", "listen", "health_listen", "tls", "custody"];
const NODE_SITE: [&str; 7] = ["network", "tls", "postgres", "signer", "bitcoind", "api", "health"];
const GATEWAY_SITE: [&str; 4] = ["replicas", "api", "health", "tls"];
const CLI_SITE: [&str; 5] = ["endpoints", "signers", "certificate", "key", "ca"];

/// Where a deployment's settings come from.
#[derive(Debug, Default)]
pub(super) struct Differences {
    /// Keys to add to `machines.toml`, as TOML. Later ones replace earlier ones.
    pub settings: Vec<String>,
    /// Whether the signers lack the table `[bitcoind]`, and so are no watchtowers.
    pub signers_lack_bitcoind: bool,
    /// Whether the configurations have only addresses and keys.
    pub is_by_hand: bool,
}

/// Keys to add to the programs' configurations.
#[derive(Debug, Default)]
pub(super) struct Protections {
    pub signer: Table,
    pub node: Table,
    pub gateway: Table,
    pub cli: Table,
}

impl Protections {
    /// `cli` writes into `<folder>/protections`. The watchtower uses `bitcoind`.
    pub(super) fn new(differences: &Differences, cli: &Path, folder: &Path, bitcoind: &Bitcoind) -> Result<Self> {
        if differences.is_by_hand {
            anyhow::ensure!(differences.settings.is_empty(), "a node that is configured by hand has no machines.toml");
            return Ok(Self::default());
        }
        let mut this = Self::from_init(&differences.settings, cli, folder, bitcoind)?;
        if differences.signers_lack_bitcoind {
            this.signer.remove("bitcoind");
        }
        Ok(this)
    }

    fn from_init(settings: &[String], cli: &Path, folder: &Path, bitcoind: &Bitcoind) -> Result<Self> {
        // Without a cap, `init` lets the gateways only receive.
        // The tests of upgrades run the `init` of version 0.8, which needs `version`.
        let description = format!(
            "version = 2\nnetwork = 'regtest'\noperators = ['operator']\n\
             signers = ['localhost']\nreplicas = ['localhost']\ngateways = ['localhost']\n\
             node.bitcoind = [{{ url = '{}', cookie_file = {} }}]\n\
             signer.daily_orders_sat.{GATEWAY} = {CAP_SAT}\n",
            bitcoind.url(),
            quoted(&bitcoind.cookie_file()),
        );
        let (file, out) = (folder.join("protections.toml"), folder.join("protections"));
        fs::write(&file, description)?;
        settings.iter().try_for_each(|keys| add_to_configuration(&file, keys))?;
        Launch::new(cli, ["init", &file.display().to_string(), "--out", &out.display().to_string()]).run()?;
        let read = |name: &str, site: &[&str]| {
            let file = out.join("localhost").join(name);
            let mut keys: Table = fs::read_to_string(&file).with_context(|| file.display().to_string())?.parse()?;
            keys.retain(|key, _| !site.contains(&key));
            if let Some(pins) = keys.get_mut("pins") {
                *pins = folder.join(PINS).display().to_string().into();
            }
            anyhow::Ok(keys)
        };
        Ok(Self {
            signer: read("signer.toml", &SIGNER_SITE)?,
            node: read("node.toml", &NODE_SITE)?,
            gateway: read("gateway.toml", &GATEWAY_SITE)?,
            cli: read("cli.toml", &CLI_SITE)?,
        })
    }
}
