//! HAProxy with a configuration from `deploy`. Only the user, the addresses and the ports are changed.

use std::{fs, time::Duration};

use anyhow::Result;
use tokio::net::TcpStream;

use crate::{
    deployment::Deployment,
    front::BALANCER,
    ports::Port,
    process::{Launch, Process},
    tor::replaced,
    wait::Probe,
};

const FOR_FRONTS: &str = include_str!("../../../fronts/haproxy.cfg");
const FOR_REPLICAS: &str = include_str!("../../../tor/haproxy.cfg");
const START: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Haproxy {
    port: Port,
    process: Process,
}

impl Haproxy {
    /// Connects peers on `port` to the leader.
    pub async fn start(deployment: &Deployment, port: Port) -> Result<Self> {
        let mut configuration = replaced(FOR_REPLICAS, "bind 127.0.0.1:9735", &format!("bind {}", port.address()))?;
        let servers = ["server replica-a 10.0.0.11:9735", "server replica-b 10.0.0.12:9735"];
        for (replica, from) in deployment.replicas().iter().zip(servers) {
            let to = server(replica.name(), &replica.peer_address(), &replica.health());
            configuration = replaced(&configuration, from, &to)?;
        }
        Self::run(deployment, port, &configuration).await
    }

    /// Connects peers to any front.
    pub async fn before_fronts(deployment: &Deployment) -> Result<Self> {
        let port = Port::lease()?;
        let mut configuration = replaced(FOR_FRONTS, "bind :9735", &format!("bind {}", port.address()))?;
        let servers = ["server front-1 10.0.0.21:9735", "server front-2 10.0.0.22:9735"];
        for (front, from) in deployment.fronts().iter().zip(servers) {
            let to = server(front.name(), &front.peer_address(), &front.health());
            configuration = replaced(&configuration, from, &format!("{to} source {BALANCER}"))?;
        }
        Self::run(deployment, port, &configuration).await
    }

    async fn run(deployment: &Deployment, port: Port, configuration: &str) -> Result<Self> {
        // Only root can switch to another user.
        let configuration = replaced(configuration, "    user haproxy\n    group haproxy\n", "")?;
        let file = deployment.folder().join("haproxy.cfg");
        fs::write(&file, configuration)?;
        let launch = Launch::new("haproxy", ["-db", "-f", &file.display().to_string()]);
        let process = Process::new("haproxy", launch, deployment.logs());
        process.start()?;
        let listens = async || {
            TcpStream::connect(port.address()).await?;
            Ok(Probe::Ready(()))
        };
        process.ready(START, listens).await?;
        Ok(Self { port, process })
    }

    /// `host:port` for peers.
    pub fn address(&self) -> String {
        self.port.address().to_string()
    }

    pub fn process(&self) -> &Process {
        &self.process
    }
}

fn server(name: &str, address: &str, health: &str) -> String {
    let (_, port) = health.rsplit_once(':').unwrap_or_default();
    format!("server {name} {address} check port {port}")
}
