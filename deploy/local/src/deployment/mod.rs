//! A whole deployment on one machine, from an empty folder.

mod blocks;
mod builder;
pub mod gateway;
pub mod haproxy;
mod our_node;
mod protections;
mod saved;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::Amount;
use futures::future::try_join_all;
use holdfast_proto::{
    identity::Role,
    node::v1,
    pki::{self, Issued},
    signer::v1::{SetLimitsRequest, signer_client::SignerClient},
    signers::Signers,
    tls::Credentials,
};
use tempfile::TempDir;

pub use self::builder::Builder;
use self::protections::{Differences, Protections};
use crate::{
    bitcoind::Bitcoind,
    counterparty::Counterparty,
    files::{add_to_configuration, merge},
    front::Front,
    host::Host,
    moto::Moto,
    operator::{Client, Operator},
    postgres::Postgres,
    process::{Launch, Process},
    programs::Programs,
    replica::Replica,
    signer::{Custody, Signer},
    softhsm::SoftHsm,
    wait::{Probe, is_unanswered, unanswered, wait_for},
    web,
};

/// Enough for the benchmark's aged node to start, or to read full blocks, on a slow machine.
const CATCH_UP: Duration = Duration::from_secs(180);

async fn set_allowance(signers: Vec<String>, operator: &Issued, daily: Amount) -> Result<()> {
    let credentials = Credentials::load(&operator.certificate, &operator.key, &operator.ca)?;
    let request = SetLimitsRequest { daily_allowance_sat: Some(daily.to_sat()) };
    let set = async |mut signer: SignerClient<_>, request| signer.set_limits(request).await;
    Signers::new(signers, credentials).on_any(request, set).await?;
    Ok(())
}

/// A running deployment. Dropping it ends all its programs.
#[derive(Debug)]
pub struct Deployment {
    // Dropped in this order: each part before those that it needs.
    holdfast: Option<Holdfast>,
    counterparties: Vec<Counterparty>,
    postgres: Postgres,
    guard: Vec<Postgres>,
    bitcoind: Bitcoind,
    bitcoinds: Vec<Bitcoind>,
    token: SoftHsm,
    moto: Option<Moto>,
    settings: Settings,
    folder: Folder,
    _memory: Option<TempDir>,
}

#[derive(Debug)]
struct Holdfast {
    operator: Operator,
    fronts: Vec<Front>,
    replicas: Vec<Replica>,
    signers: Vec<Signer>,
    programs: Programs,
    protections: Protections,
}

/// The settings that [`Deployment::start_holdfast`] needs from the builder.
#[derive(Debug)]
struct Settings {
    replicas: usize,
    signers: usize,
    fronts: usize,
    isolated: bool,
    custody: Custody,
    distance: Option<Duration>,
    authority: PathBuf,
    certificates: PathBuf,
    logs: PathBuf,
    node_tables: &'static str,
    default_allowance: bool,
    differences: Differences,
    progress: fn(&str),
}

impl Deployment {
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn logs(&self) -> &Path {
        &self.settings.logs
    }

    pub fn postgres(&self) -> &Postgres {
        &self.postgres
    }

    /// The server of the guard that several signers share.
    pub fn guard(&self) -> &Postgres {
        self.guard.first().expect("one signer has no shared guard: pass more to Builder::signers")
    }

    /// Its standby. [`Postgres::promote`] and [`Postgres::follow`] switch their roles.
    pub fn guard_standby(&self) -> &Postgres {
        self.guard.get(1).expect("started with Builder::guard_standby")
    }

    /// The bitcoind that mines, has the faucet, and serves the counterparties.
    pub fn bitcoind(&self) -> &Bitcoind {
        &self.bitcoind
    }

    /// The bitcoinds that the replicas use: those of [`Builder::bitcoinds`], or else [`Self::bitcoind`].
    pub fn bitcoinds(&self) -> &[Bitcoind] {
        if self.bitcoinds.is_empty() { std::slice::from_ref(&self.bitcoind) } else { &self.bitcoinds }
    }

    /// The first signer's token.
    pub fn token(&self) -> &SoftHsm {
        &self.token
    }

    pub fn moto(&self) -> &Moto {
        self.moto.as_ref().expect("only custody at AWS starts moto: see Builder::custody")
    }

    pub fn counterparty(&self, name: &str) -> &Counterparty {
        let found = self.counterparties.iter().find(|counterparty| counterparty.name() == name);
        found.unwrap_or_else(|| {
            panic!("the deployment has no counterparty {name}: pass the name to Builder::counterparties")
        })
    }

    pub fn counterparties(&self) -> &[Counterparty] {
        &self.counterparties
    }

    /// The first signer.
    pub fn signer(&self) -> &Signer {
        &self.signers()[0]
    }

    pub fn signers(&self) -> &[Signer] {
        &self.holdfast().signers
    }

    /// The signer that the leader sends its commitments to. Waits for some, so payments must flow.
    pub async fn busy_signer(&self) -> Result<&Signer> {
        const COMMITS: &str = "holdfast_signer_guard_commit_seconds_count";
        /// More calls than the self-tests make in a short time.
        const BUSY: f64 = 10.0;
        let mut before: Option<Vec<f64>> = None;
        self.wait_for("a signer to be busy", Duration::from_secs(30), async || {
            let mut commits = Vec::new();
            for signer in self.signers() {
                // One that does not answer is not busy.
                let page = web::check(&signer.health(), "/metrics").await.map(|answer| answer.body).unwrap_or_default();
                commits.push(web::metric(&page, COMMITS).unwrap_or(0.0));
            }
            let before = before.get_or_insert_with(|| commits.clone());
            let made = commits.iter().zip(before.iter()).map(|(now, before)| now - before);
            let busy = made.zip(self.signers()).find(|(made, _)| *made >= BUSY);
            Ok(busy.map_or_else(|| Probe::Waiting(format!("{commits:?} commits")), |(_, signer)| Probe::Ready(signer)))
        })
        .await
    }

    /// A signer's machine is lost with its disk. A fresh host gets custody and a certificate, joins, and starts.
    pub async fn replace_signer(&self, index: usize) -> Result<()> {
        let (signers, lost) = (self.signers(), &self.signers()[index]);
        let other = signers.iter().find(|signer| signer.name() != lost.name()).context("there is no other signer")?;
        lost.lose_host()?;
        lost.join(other)?;
        self.explain(lost.start().await)
    }

    /// Runs an operator's command of `holdfast-signer`, such as `pause`, against a running signer.
    pub fn order_signer(&self, signer: &Signer, command: &[&str]) -> Result<String> {
        let identity = self.operator().credentials();
        let [cert, key, ca] =
            [&identity.certificate, &identity.key, &identity.ca].map(|file| file.display().to_string());
        let flags = ["--signer", &signer.endpoint(), "--cert", &cert, "--key", &key, "--ca", &ca];
        Launch::new(&self.programs().signer, command.iter().copied().chain(flags)).run()
    }

    /// Saves the node's public keys, against which the command line and the gateways check the replicas' answers.
    pub fn write_pins(&self) -> Result<()> {
        Ok(fs::write(self.folder().join(protections::PINS), self.signer().run(&["pins"])?)?)
    }

    /// Pays a coin into the watchtower's reserve, and mines a block.
    pub async fn fill_reserve(&self, amount: Amount) -> Result<()> {
        let address: bitcoin::Address<_> = self.signer().run(&["reserve", "address"])?.trim().parse()?;
        let txid = self.bitcoind.pay(&[(address.require_network(bitcoin::Network::Regtest)?, amount)]).await?;
        self.confirm(&[txid]).await
    }

    pub fn replicas(&self) -> &[Replica] {
        &self.holdfast().replicas
    }

    pub fn fronts(&self) -> &[Front] {
        &self.holdfast().fronts
    }

    pub fn operator(&self) -> &Operator {
        &self.holdfast().operator
    }

    /// The certificate of the gateway `name`, and the keys that protect it.
    pub(crate) fn equip_gateway(&self, name: &str) -> Result<(Issued, &toml::Table)> {
        let Settings { authority, certificates, .. } = &self.settings;
        let out = certificates.join(name);
        let identity = pki::issue(authority, Role::Operator, protections::GATEWAY, &out, pki::LEAF_LIFETIME)?;
        Ok((identity, &self.holdfast().protections.gateway))
    }

    pub fn programs(&self) -> &Programs {
        &self.holdfast().programs
    }

    /// Waits for a leader. Returns the replica and a client for its API.
    pub async fn leader(&self) -> Result<(&Replica, Client)> {
        let (index, client) = self.explain(self.operator().leader(Duration::from_secs(60)).await)?;
        Ok((&self.replicas()[index], client))
    }

    /// The first replica that runs without leading.
    pub async fn standby(&self) -> Result<&Replica> {
        let (leader, _) = self.leader().await?;
        let others = self.replicas().iter().filter(|replica| replica.name() != leader.name());
        others.into_iter().find(|replica| replica.process().is_running()).context("no standby is running")
    }

    /// Like [`wait_for`], with the ends of all logs in the error.
    pub async fn wait_for<T>(
        &self,
        what: &str,
        deadline: Duration,
        probe: impl AsyncFnMut() -> Result<Probe<T>>,
    ) -> Result<T> {
        self.explain(wait_for(what, deadline, probe).await)
    }

    /// Pays `coins` outputs of `each` to our node and to every counterparty, and mines a block.
    pub async fn fund_all(&self, coins: usize, each: Amount) -> Result<()> {
        let mut payments = Vec::new();
        for counterparty in &self.counterparties {
            for _ in 0..coins {
                payments.push((counterparty.new_address().await?, each));
            }
        }
        for _ in 0..coins {
            let ask = async |mut client: Client| client.new_address(v1::NewAddressRequest::default()).await;
            let answer = self.operator().ask("a new address", Duration::from_secs(10), ask).await?;
            let address = answer.address.parse::<bitcoin::Address<_>>()?.require_network(bitcoin::Network::Regtest)?;
            payments.push((address, each));
        }
        self.confirm(&[self.bitcoind.pay(&payments).await?]).await
    }

    /// Adds the last lines of every log to an error, and keeps the deployment's folder.
    pub fn explain<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            self.folder.keep.store(true, Ordering::Relaxed);
            let processes = self.processes().into_iter().map(|p| {
                let state = if p.is_running() { "running" } else { "ended" };
                format!("--- {} ({state}), {}\n{}\n", p.name(), p.log().display(), p.log_tail(12))
            });
            let told = anyhow!("{error:#}\nthe last lines of each log:\n{}", processes.collect::<String>());
            if is_unanswered(&error) { unanswered(told) } else { told }
        })
    }

    fn processes(&self) -> Vec<&Process> {
        let mut processes = vec![self.postgres.process(), self.bitcoind.process()];
        processes.extend(self.bitcoinds.iter().map(Bitcoind::process));
        processes.extend(self.moto.iter().map(Moto::process));
        processes.extend(self.guard.iter().map(Postgres::process));
        if let Some(holdfast) = &self.holdfast {
            processes.extend(holdfast.signers.iter().map(Signer::process));
            processes.extend(holdfast.replicas.iter().map(Replica::process));
            processes.extend(holdfast.fronts.iter().map(Front::process));
        }
        processes
    }

    fn configure(&mut self, programs: Programs) -> Result<()> {
        let Settings { replicas, signers, custody, distance, .. } = &self.settings;
        let Settings { authority, certificates, logs, node_tables, .. } = &self.settings;
        let folder = self.folder.path();
        let issue = |role, name: &str| pki::issue(authority, role, name, certificates, pki::LEAF_LIFETIME);
        let host = || Host::new(self.settings.isolated, logs);

        let protections = Protections::new(&self.settings.differences, &programs.cli, folder, &self.bitcoind)?;
        let guard: Vec<&Postgres> = self.guard.iter().collect();
        let signers = (1..=*signers)
            .map(|number| {
                let name = format!("signer-{number}");
                let token = if number == 1 { self.token.clone() } else { SoftHsm::at(&folder.join(&name))? };
                let blueprint = crate::signer::Blueprint {
                    name: &name,
                    folder,
                    logs,
                    programs: &programs,
                    authority,
                    custody: *custody,
                    token: &token,
                    moto: self.moto.as_ref(),
                    guard: &guard,
                    distance: *distance,
                    protections: &protections.signer,
                };
                Signer::new(&blueprint, host()?)
            })
            .collect::<Result<Vec<_>>>()?;

        let front = |number| {
            let name = format!("front-{number}");
            Front::new(&name, &programs.front, issue(Role::Front, &name)?, [folder, logs], host()?)
        };
        let fronts = (1..=self.settings.fronts).map(front).collect::<Result<Vec<_>>>()?;
        let mut node_keys = protections.node.clone();
        merge(&mut node_keys, node_tables.parse()?);
        let replicas = (1..=*replicas)
            .map(|number| {
                let name = format!("replica-{number}");
                let identity = issue(Role::Replica, &name)?;
                let blueprint = crate::replica::Blueprint {
                    name: &name,
                    folder,
                    logs,
                    programs: &programs,
                    identity: &identity,
                    postgres: &self.postgres,
                    bitcoinds: &self.bitcoinds().iter().map(Bitcoind::table).collect::<String>(),
                    signers: &signers,
                    fronts: &fronts,
                    keys: &node_keys,
                };
                Replica::create(&blueprint, host()?)
            })
            .collect::<Result<Vec<_>>>()?;
        let hubs: Vec<_> = replicas.iter().map(Replica::hub).collect();
        fronts.iter().try_for_each(|front| front.configure(&hubs))?;
        let apis: Vec<_> = replicas.iter().map(|replica| (replica.name().to_owned(), replica.api())).collect();
        let endpoints: Vec<_> = signers.iter().map(Signer::endpoint).collect();
        let identity = issue(Role::Operator, "operator")?;
        let operator = Operator::new(&identity, &apis, &endpoints, folder)?;
        add_to_configuration(operator.cli_configuration(), &protections.cli.to_string())?;
        self.holdfast = Some(Holdfast { operator, fronts, replicas, signers, programs, protections });
        Ok(())
    }

    /// Creates the node's keys and its guard, after [`Builder::install`].
    pub async fn create_keys(&self) -> Result<()> {
        (self.settings.progress)(if self.signers().len() > 1 { "the signers" } else { "the signer" });
        if let Some(primary) = self.guard.first() {
            primary.administer(&Launch::new(&self.programs().signer, ["guard", "schema"]).run()?).await?;
        }
        let (first, others) = self.signers().split_first().context("a node needs a signer")?;
        first.init()?;
        others.iter().try_for_each(|other| other.join(first))
    }

    /// Starts the signers, replicas and fronts of a node that has keys.
    pub async fn start_holdfast(&self) -> Result<()> {
        if self.holdfast().protections.cli.contains_key("pins") {
            self.write_pins()?;
        }
        self.explain(try_join_all(self.signers().iter().map(Signer::start)).await)?;
        if !self.settings.default_allowance {
            let endpoints = self.signers().iter().map(Signer::endpoint).collect();
            set_allowance(endpoints, self.operator().credentials(), Amount::ZERO).await?;
        }
        (self.settings.progress)(if self.fronts().is_empty() { "the replicas" } else { "the replicas and the fronts" });
        // One after the other, so that the first one leads.
        for (index, replica) in self.replicas().iter().enumerate() {
            self.explain(replica.start().await)?;
            if index == 0 {
                self.explain(self.operator().leader(CATCH_UP).await)?;
            }
        }
        self.explain(try_join_all(self.fronts().iter().map(Front::start)).await).map(drop)
    }

    fn holdfast(&self) -> &Holdfast {
        self.holdfast.as_ref().expect("started with Builder::start, not Builder::infrastructure")
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        // Each part before those that it needs. An error means that the part has ended already.
        if let Some(holdfast) = &self.holdfast {
            for replica in &holdfast.replicas {
                let _ = replica.kill();
            }
            for signer in &holdfast.signers {
                let _ = signer.stop();
            }
        }
        for counterparty in &self.counterparties {
            counterparty.stop();
        }
        for bitcoind in &self.bitcoinds {
            let _ = bitcoind.process().kill();
        }
        let _ = self.bitcoind.stop();
        for server in self.guard.iter().chain([&self.postgres]) {
            let _ = server.stop();
        }
    }
}

/// The folder of a deployment, and whether to keep it.
#[derive(Debug)]
struct Folder {
    path: PathBuf,
    /// `None` if the caller named the folder: then we never remove it.
    temporary: Option<TempDir>,
    keep: AtomicBool,
}

impl Folder {
    fn create(given: Option<PathBuf>) -> Result<Self> {
        let (path, temporary) = match given {
            Some(folder) => {
                fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
                ensure!(
                    fs::read_dir(&folder)?.next().is_none(),
                    "{} is not empty; name an empty or new folder",
                    folder.display()
                );
                (folder.canonicalize()?, None)
            }
            None => {
                let folder = tempfile::Builder::new().prefix("holdfast-").tempdir()?;
                (folder.path().to_owned(), Some(folder))
            }
        };
        // If we are root, Postgres runs as another user, who must be able to enter.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o711))?;
        let keep = AtomicBool::new(std::env::var_os("HOLDFAST_KEEP").is_some());
        Ok(Self { path, temporary, keep })
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let keep = std::thread::panicking() || self.keep.load(Ordering::Relaxed);
        if keep && let Some(folder) = self.temporary.take() {
            eprintln!("the deployment's files are kept in {}", folder.keep().display());
        }
    }
}
