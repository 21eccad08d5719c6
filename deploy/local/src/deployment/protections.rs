//! Asks the real `holdfast init` which protections a new node has, so that the tests follow when they change.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use toml::Table;

use crate::{Bitcoind, files::quoted, process::Launch};

/// The operator that all gateways of a node from `holdfast init` share.
pub(super) const GATEWAY: &str = "gateway";
/// What the gateways may order in a day: 1 BTC.
const CAP_SAT: u64 = 100_000_000;
/// The keys for addresses, paths and custody, which a deployment chooses itself.
const SIGNER_SITE: [&str; 6] = ["network", "data_dir", "listen", "health_listen", "tls", "custody"];
const GATEWAY_SITE: [&str; 4] = ["replicas", "api", "health", "tls"];

#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    None,
    /// This `max_daily_loss_sat`, and nothing else.
    Bound(u64),
    /// The signers' `[rules]` from `holdfast init`, and nothing else.
    Rules,
    All,
}

/// Keys to add to the programs' configurations.
#[derive(Debug, Default)]
pub(super) struct Protections {
    pub signer: Table,
    pub gateway: Table,
}

impl Protections {
    /// `cli` writes into `<folder>/protections`. The watchtower uses `bitcoind`.
    pub(super) fn new(wanted: Wanted, cli: &Path, folder: &Path, bitcoind: &Bitcoind) -> Result<Self> {
        let signer = match wanted {
            Wanted::None => Table::new(),
            Wanted::Bound(sat) => format!("rules.max_daily_loss_sat = {sat}").parse()?,
            Wanted::Rules => {
                let all = Self::from_init(cli, folder, bitcoind)?.signer;
                all.into_iter().filter(|(key, _)| key == "rules").collect()
            }
            Wanted::All => return Self::from_init(cli, folder, bitcoind),
        };
        Ok(Self { signer, gateway: Table::new() })
    }

    fn from_init(cli: &Path, folder: &Path, bitcoind: &Bitcoind) -> Result<Self> {
        // `init` leaves the cap and the receipts to the operator.
        let description = format!(
            "version = 2\nnetwork = 'regtest'\noperators = ['operator']\n\
             signers = ['localhost']\nreplicas = ['localhost']\ngateways = ['localhost']\n\
             node.bitcoind = [{{ url = '{}', cookie_file = {} }}]\n\
             signer.daily_orders_sat.{GATEWAY} = {CAP_SAT}\ngateway.receipts = true\n",
            bitcoind.url(),
            quoted(&bitcoind.cookie_file()),
        );
        let (file, out) = (folder.join("protections.toml"), folder.join("protections"));
        fs::write(&file, description)?;
        Launch::new(cli, ["init", &file.display().to_string(), "--out", &out.display().to_string()]).run()?;
        let read = |name: &str, site: &[&str]| {
            let file = out.join("localhost").join(name);
            let mut keys: Table = fs::read_to_string(&file).with_context(|| file.display().to_string())?.parse()?;
            keys.retain(|key, _| !site.contains(&key));
            anyhow::Ok(keys)
        };
        Ok(Self { signer: read("signer.toml", &SIGNER_SITE)?, gateway: read("gateway.toml", &GATEWAY_SITE)? })
    }
}
