//! A front process.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use holdfast_proto::pki::Issued;
use rustix::process::Signal;

use crate::{
    files::quoted,
    host::Host,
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
    host: Host,
}

impl Front {
    /// Reserves ports and the folder `<folder>/<name>`.
    pub(crate) fn new(
        name: &str,
        program: &Path,
        identity: Issued,
        [folder, logs]: [&Path; 2],
        host: Host,
    ) -> Result<Self> {
        let home = folder.join(name);
        fs::create_dir(&home)?;
        let (peers, health, configuration) = (host.port()?, host.port()?, home.join("front.toml"));
        let launch = Launch::new(program, ["run", "--config", &configuration.display().to_string()]);
        let process = Process::new(name, host.launch_with_clock(launch, &home), logs);
        Ok(Self { process, identity, peers, health, configuration, host })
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
        self.peers.address().to_string()
    }

    /// `host:port` of its health and metrics.
    pub fn health(&self) -> String {
        self.health.address().to_string()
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

    pub fn host(&self) -> &Host {
        &self.host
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
}
