//! A replica process.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use holdfast_proto::pki::Issued;
use rustix::process::Signal;

use crate::{
    files::{add_to_configuration, quoted},
    front::Front,
    host::Host,
    ports::Port,
    postgres::Postgres,
    process::{Launch, Process},
    programs::Programs,
    signer::Signer,
    web,
};

const START: Duration = Duration::from_secs(60);
/// As in the systemd unit and the image.
const GLIBC_TUNABLES: &str = "glibc.malloc.arena_max=1:glibc.malloc.mxfast=0:glibc.malloc.hugetlb=1";

#[derive(Debug)]
pub struct Replica {
    name: String,
    process: Process,
    identity: Issued,
    /// For peers, or for fronts if there are some.
    port: Port,
    announced: String,
    api: Port,
    health: Port,
    configuration: PathBuf,
    host: Host,
}

/// The parts that a replica's configuration names.
pub(crate) struct Blueprint<'a> {
    pub name: &'a str,
    pub folder: &'a Path,
    pub logs: &'a Path,
    pub programs: &'a Programs,
    pub identity: &'a Issued,
    pub postgres: &'a Postgres,
    /// Its tables `[[bitcoind]]`.
    pub bitcoinds: &'a str,
    pub signers: &'a [Signer],
    pub fronts: &'a [Front],
    /// Its protections, and the test's own settings.
    pub keys: &'a toml::Table,
}

impl Replica {
    /// Writes the configuration into `<folder>/<name>`. [`Replica::start`] runs it.
    pub(crate) fn create(blueprint: &Blueprint<'_>, host: Host) -> Result<Self> {
        let Blueprint { name, folder, logs, programs, identity, postgres, bitcoinds, signers, fronts, keys } =
            *blueprint;
        let home = folder.join(name);
        fs::create_dir(&home)?;
        let (port, api, health) = (host.port()?, host.port()?, host.port()?);
        let endpoints: Vec<_> = signers.iter().map(Signer::distant_endpoint).collect();
        let announced = fronts.first().map_or(port.address().to_string(), Front::peer_address);
        let table = if fronts.is_empty() { "" } else { "[fronts]\n" };
        let content = format!(
            "network = \"regtest\"\nalias = \"holdfast\"\n\
             {keys}[tls]\ncertificate = {}\nkey = {}\nca = {}\n\
             [postgres]\nhost = \"127.0.0.1\"\nport = {}\ndatabase = \"{}\"\nuser = \"{}\"\npassword_file = {}\ntls = \"disable\"\n\
             [signer]\nendpoints = {endpoints:?}\n\
             {bitcoinds}\
             [peers]\nannounce = [\"{announced}\"]\n{table}listen = \"{listen}\"\n\
             [api]\nlisten = \"{}\"\n\
             [health]\nlisten = \"{}\"\n",
            quoted(&identity.certificate),
            quoted(&identity.key),
            quoted(&identity.ca),
            postgres.distant_port(),
            postgres.database(),
            postgres.user(),
            quoted(postgres.password_file()),
            api.address(),
            health.address(),
            listen = port.address(),
        );
        let configuration = home.join("node.toml");
        fs::write(&configuration, content)?;
        let launch = Launch::new(&programs.node, ["run", "--config", &configuration.display().to_string()])
            .env("GLIBC_TUNABLES", GLIBC_TUNABLES);
        let process = Process::new(name, host.launch_with_clock(launch, &home), logs);
        Ok(Self {
            name: name.to_owned(),
            process,
            identity: identity.clone(),
            port,
            announced,
            api,
            health,
            configuration,
            host,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// `host:port` for Lightning peers. It is the first front's, or else open only while the replica leads.
    pub fn peer_address(&self) -> String {
        self.announced.clone()
    }

    /// `host:port` for fronts.
    pub(crate) fn hub(&self) -> String {
        self.port.address().to_string()
    }

    /// `host:port` of its operator API.
    pub fn api(&self) -> String {
        self.api.address().to_string()
    }

    /// `host:port` of its health and metrics.
    pub fn health(&self) -> String {
        self.health.address().to_string()
    }

    /// Its certificate.
    pub fn identity(&self) -> &Issued {
        &self.identity
    }

    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    /// Replaces the tables `[[bitcoind]]` in its configuration, which it reads when it starts again.
    pub fn use_bitcoinds(&self, tables: &str) -> Result<()> {
        add_to_configuration(&self.configuration, tables)
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Starts it, and waits until it leads or stands by.
    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.ready().await
    }

    pub async fn ready(&self) -> Result<()> {
        self.process.ready(START, async || web::ready(&self.health()).await).await
    }

    /// Whether it says that it leads.
    pub async fn leads(&self) -> Result<bool> {
        Ok(web::get(&self.health(), "/leader").await?.status == 200)
    }

    /// `kill -9`.
    pub fn kill(&self) -> Result<()> {
        self.process.kill()
    }

    /// `kill -STOP`: to the others it looks like a machine that hangs.
    pub fn freeze(&self) -> Result<()> {
        self.process.freeze()
    }

    pub fn thaw(&self) -> Result<()> {
        self.process.thaw()
    }

    /// `kill -TERM`, and after 15 seconds `kill -9`.
    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(15))
    }
}
