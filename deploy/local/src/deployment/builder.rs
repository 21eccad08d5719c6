//! Describes a deployment, and starts its infrastructure.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::Result;
use futures::future::try_join_all;
use holdfast_proto::pki;
use tempfile::TempDir;

use super::{
    Deployment, Folder, Settings,
    protections::{Differences, GATEWAY},
    saved,
};
use crate::{
    bitcoind::Bitcoind,
    counterparty::{Counterparty, Habits},
    moto::Moto,
    postgres::{Contents, Postgres, Site},
    programs::Programs,
    signer::Custody,
    softhsm::SoftHsm,
};

const DOMAIN: &str = "local.holdfast";

/// Describes a deployment; [`Builder::start`] starts it.
///
/// The node is the standard one: it has every protection that `holdfast init` writes, and its gateways have a cap of 1 BTC.
#[derive(Debug)]
pub struct Builder {
    replicas: usize,
    signers: usize,
    bitcoinds: usize,
    fronts: usize,
    isolated: bool,
    guard_standby: bool,
    counterparties: Vec<String>,
    in_memory: Vec<String>,
    without_anchors: Vec<String>,
    without_gossip: bool,
    saved: Option<PathBuf>,
    custody: Option<Custody>,
    durable: bool,
    distance: Option<Duration>,
    database_distance: Option<Duration>,
    folder: Option<PathBuf>,
    node_tables: &'static str,
    default_allowance: bool,
    differences: Differences,
    progress: fn(&str),
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            replicas: 2,
            signers: 1,
            bitcoinds: 0,
            fronts: 0,
            isolated: false,
            guard_standby: false,
            counterparties: Vec::new(),
            in_memory: Vec::new(),
            without_anchors: Vec::new(),
            without_gossip: false,
            saved: None,
            custody: None,
            durable: true,
            distance: None,
            database_distance: None,
            folder: None,
            node_tables: "",
            default_allowance: false,
            differences: Differences::default(),
            progress: |_| (),
        }
    }
}

impl Builder {
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.replicas = replicas;
        self
    }

    /// One signer keeps the guard in its own folder. Several share it in a Postgres server of its own.
    pub fn signers(mut self, signers: usize) -> Self {
        self.signers = signers;
        self
    }

    /// Bitcoinds that only the replicas use. Without any, they share the one that mines and serves the counterparties.
    pub fn bitcoinds(mut self, bitcoinds: usize) -> Self {
        self.bitcoinds = bitcoinds;
        self
    }

    /// Separate fronts. Without any, the leader runs its own.
    pub fn fronts(mut self, fronts: usize) -> Self {
        self.fronts = fronts;
        self
    }

    /// Gives each signer, replica and front, and each of [`Self::bitcoinds`], a [`Host`](crate::Host) of its own. Needs root.
    pub fn isolated(mut self) -> Self {
        self.isolated = true;
        self
    }

    /// Gives the shared guard a synchronous standby.
    pub fn guard_standby(mut self) -> Self {
        self.guard_standby = true;
        self
    }

    /// Independent Lightning nodes, by name.
    pub fn counterparties(mut self, names: &[&str]) -> Self {
        self.counterparties = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Counterparties that keep their state in memory and log only warnings, so that a benchmark does not measure their
    /// disk.
    pub fn in_memory(mut self, names: &[&str]) -> Self {
        self.in_memory = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// Counterparties that use `static_remotekey` channels, without anchors.
    pub fn without_anchors(mut self, names: &[&str]) -> Self {
        self.without_anchors = names.iter().map(|&name| name.to_owned()).collect();
        self
    }

    /// The default is a SoftHSM token for one signer, and files for several.
    pub fn custody(mut self, custody: Custody) -> Self {
        self.custody = Some(custody);
        self
    }

    /// Whether the node's Postgres waits for the disk. Without that, a crash of the machine can lose commits, a killed
    /// process cannot.
    pub fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Puts this round-trip time between replicas, signers and databases, as if each had a machine of its own.
    pub fn distance(self, round_trip: Duration) -> Self {
        self.distances(round_trip, round_trip)
    }

    /// Like [`Self::distance`], with one round-trip time to the signers and another to the databases.
    pub fn distances(mut self, signers: Duration, databases: Duration) -> Self {
        (self.distance, self.database_distance) = (Some(signers), Some(databases));
        self
    }

    /// Puts everything into this folder, which must be empty or missing, and keeps it. The default is a temporary
    /// folder, kept only if something failed or `HOLDFAST_KEEP` is set.
    pub fn folder(mut self, folder: impl Into<PathBuf>) -> Self {
        self.folder = Some(folder.into());
        self
    }

    /// TOML tables to add to every replica's configuration.
    pub fn node_tables(mut self, tables: &'static str) -> Self {
        self.node_tables = tables;
        self
    }

    /// Keeps the signers' own daily allowance. Otherwise it is 0, so that it hides no refusal.
    pub fn default_allowance(mut self) -> Self {
        self.default_allowance = true;
        self
    }

    /// Leaves `[bitcoind]` out of the signers' configurations, so that only the leader acts on chain.
    pub fn signers_without_bitcoind(mut self) -> Self {
        self.differences.signers_lack_bitcoind = true;
        self
    }

    /// Writes only addresses and keys, as an operator does who does not use `holdfast init`. The programs' own defaults apply.
    pub fn configured_by_hand(mut self) -> Self {
        self.differences.is_by_hand = true;
        self
    }

    /// Adds keys to the `machines.toml` from which `holdfast init` derives the protections, for example
    /// `signer.rules.channel_places = 100`. Addresses and custody stay those of the deployment.
    pub fn settings(mut self, keys: &str) -> Self {
        self.differences.settings.push(keys.to_owned());
        self
    }

    pub fn bounded_by(self, max_daily_loss_sat: u64) -> Self {
        self.settings(&format!("signer.rules.max_daily_loss_sat = {max_daily_loss_sat}"))
    }

    /// Asks for receipts even from the `holdfast init` of version 0.8. Today's writes them by itself.
    pub fn receipts(self) -> Self {
        self.settings("gateway.receipts = true")
    }

    /// The gateways believe the replicas, as on a node that was upgraded or adopted. Only for tests of such a node.
    pub fn without_receipts(self) -> Self {
        self.settings("gateway.receipts = false")
    }

    /// The gateways get the role `admin` in place of `spend`, so that their clients can manage channels.
    pub fn admin_gateways(self) -> Self {
        self.settings(&format!("node.operators.roles.{GATEWAY} = 'admin'"))
    }

    /// Calls `progress` with a description of each step.
    pub fn progress(mut self, progress: fn(&str)) -> Self {
        self.progress = progress;
        self
    }

    /// The counterparties neither ask for gossip nor check any.
    pub fn without_gossip(mut self) -> Self {
        self.without_gossip = true;
        self
    }

    /// Continues from what [`Deployment::save`] has put into the folder. The node has its keys, so use [`Self::install`].
    /// The faucet is empty, and the counterparties have new addresses.
    pub fn saved(mut self, folder: impl Into<PathBuf>) -> Self {
        self.saved = Some(folder.into());
        self
    }

    /// Starts everything, and waits until the first replica leads and the others stand by.
    pub async fn start(self) -> Result<Deployment> {
        let deployment = self.install(Programs::find()?).await?;
        deployment.create_keys().await?;
        deployment.start_holdfast().await?;
        Ok(deployment)
    }

    /// Starts the infrastructure, and configures `programs` without running them.
    pub async fn install(self, programs: Programs) -> Result<Deployment> {
        let saved = self.saved.clone();
        let mut deployment = self.infrastructure().await?;
        deployment.configure(programs)?;
        saved.iter().try_for_each(|folder| deployment.restore_signer(folder))?;
        Ok(deployment)
    }

    /// Starts everything except the signers and the replicas.
    pub async fn infrastructure(self) -> Result<Deployment> {
        let Self { replicas, signers, guard_standby, counterparties, in_memory, without_anchors, custody, .. } = self;
        let Self { durable, distance, folder, node_tables, default_allowance, progress, .. } = self;
        let folder = Folder::create(folder)?;
        let logs = folder.path().join("logs");
        fs::create_dir(&logs)?;
        let certificates = folder.path().join("pki");
        let authority = folder.path().join("pki-authority");
        pki::init(&authority, DOMAIN)?;

        progress("Postgres and bitcoind");
        let site = Site { folder: folder.path(), logs: &logs, durable, distance: self.database_distance };
        let (mut postgres, guard, (bitcoind, bitcoinds)) = tokio::try_join!(
            Postgres::create(Contents::Node, site),
            guard(signers, guard_standby, site),
            Bitcoind::create(self.bitcoinds, self.isolated, folder.path(), &logs)
        )?;
        let custody = custody.unwrap_or(if signers > 1 { Custody::File } else { Custody::Pkcs11 });
        let token = SoftHsm::create(folder.path())?;
        let moto = match custody {
            Custody::AwsKms => Some(Moto::with_key(&logs).await?),
            Custody::AwsSecretsManager => Some(Moto::with_secret(&logs).await?),
            Custody::Pkcs11 | Custody::File => None,
        };
        if let Some(saved) = &self.saved {
            saved::restore(saved, &mut postgres, &bitcoind, &token).await?;
        }
        if !counterparties.is_empty() {
            progress("the counterparties");
        }
        let memory = match in_memory.is_empty() {
            true => None,
            false => Some(tempfile::Builder::new().prefix("holdfast-").tempdir_in("/dev/shm")?),
        };
        let start = |name: String| {
            let in_memory = memory.as_ref().filter(|_| in_memory.contains(&name));
            let home = in_memory.map_or(folder.path(), TempDir::path);
            let (anchors, gossip) = (!without_anchors.contains(&name), !self.without_gossip);
            let habits = Habits { anchors, gossip, quiet: in_memory.is_some() };
            let (logs, bitcoind, saved) = (&logs, &bitcoind, &self.saved);
            async move {
                saved.iter().try_for_each(|folder| saved::restore_peer(folder, &name, home))?;
                Counterparty::start(&name, home, logs, bitcoind, habits).await
            }
        };
        let counterparties = try_join_all(counterparties.into_iter().map(start)).await?;
        Ok(Deployment {
            holdfast: None,
            counterparties,
            postgres,
            guard,
            bitcoind,
            bitcoinds,
            token,
            moto,
            settings: Settings {
                replicas,
                signers,
                fronts: self.fronts,
                isolated: self.isolated,
                custody,
                distance,
                authority,
                certificates,
                logs,
                node_tables,
                default_allowance,
                differences: self.differences,
                progress,
            },
            folder,
            _memory: memory,
        })
    }
}

/// The servers of a guard that several signers share: the primary, and its standby.
async fn guard(signers: usize, standby: bool, site: Site<'_>) -> Result<Vec<Postgres>> {
    let mut servers = Vec::new();
    if signers > 1 {
        // Signers do not trust a server that does not wait for the disk.
        let site = Site { durable: true, ..site };
        let primary = Postgres::create(Contents::Guard, site).await?;
        let standby = if standby { Some(primary.create_standby(site).await?) } else { None };
        servers.push(primary);
        servers.extend(standby);
    }
    Ok(servers)
}
