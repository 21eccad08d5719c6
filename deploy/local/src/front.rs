//! A front process.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use holdfast_proto::pki::Issued;
use rustix::process::Signal;

use crate::{
    files::quoted,
    namespace::Namespace,
    ports::Port,
    process::{Launch, Process},
    web,
};

const START: Duration = Duration::from_secs(60);
/// Fronts expect a PROXY header on connections from this address.
pub const BALANCER: &str = "127.0.0.2";

#[derive(Debug)]
pub struct Front {
    process: Process,
    identity: Issued,
    peers: Port,
    health: Port,
    configuration: PathBuf,
    network: Option<Namespace>,
}

impl Front {
    /// Reserves ports and the folder `<folder>/<name>`. An `isolated` front gets a network of its own.
    pub(crate) fn new(
        name: &str,
        program: &Path,
        identity: Issued,
        [folder, logs]: [&Path; 2],
        isolated: bool,
    ) -> Result<Self> {
        fs::create_dir(folder.join(name))?;
        let (peers, health, configuration) = (Port::lease()?, Port::lease()?, folder.join(name).join("front.toml"));
        let network = isolated.then(|| Namespace::create(peers.number(), logs)).transpose()?;
        let arguments = ["run", "--config", &configuration.display().to_string()];
        let launch = match &network {
            Some(network) => network.launch(&program.display().to_string(), &arguments),
            None => Launch::new(program, arguments),
        };
        Ok(Self { process: Process::new(name, launch, logs), identity, peers, health, configuration, network })
    }

    pub(crate) fn configure(&self, replicas: &[String]) -> Result<()> {
        let Issued { certificate, key, ca, .. } = &self.identity;
        let [certificate, key, ca] = [certificate, key, ca].map(|file| quoted(file));
        let (peers, health) = (self.peer_address(), self.health());
        let content = format!(
            "[tls]\ncertificate = {certificate}\nkey = {key}\nca = {ca}\n\
             [replicas]\nendpoints = {replicas:?}\n\
             [peers]\nlisten = \"{peers}\"\nbalancers = [\"{BALANCER}\"]\n\
             [health]\nlisten = \"{health}\"\n"
        );
        Ok(fs::write(&self.configuration, content)?)
    }

    pub fn name(&self) -> &str {
        self.process.name()
    }

    /// `host:port` for Lightning peers.
    pub fn peer_address(&self) -> String {
        self.address(&self.peers)
    }

    /// `host:port` of its health and metrics.
    pub fn health(&self) -> String {
        self.address(&self.health)
    }

    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    pub fn identity(&self) -> &Issued {
        &self.identity
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub fn network(&self) -> Option<&Namespace> {
        self.network.as_ref()
    }

    /// The value of `holdfast_front_<name>`.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let page = web::get(&self.health(), "/metrics").await?.body;
        web::metric(&page, &format!("holdfast_front_{name}")).with_context(|| format!("the metric {name}"))
    }

    /// Starts it, and waits until it follows the leader.
    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.process.ready(START, async || web::ready(&self.health()).await).await
    }

    /// `kill -9`.
    pub fn kill(&self) -> Result<()> {
        self.process.kill()
    }

    /// `kill -TERM`, and waits until it has drained.
    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(15))
    }

    fn address(&self, port: &Port) -> String {
        self.network
            .as_ref()
            .map_or(port.address(), |network| SocketAddr::from((network.ip(), port.number())))
            .to_string()
    }
}
