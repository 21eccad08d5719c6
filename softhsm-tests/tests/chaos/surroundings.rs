//! The name server and the log readers of Holdfast's programs, which a fault can stall.

use std::{collections::HashMap, fs, net::Ipv4Addr};

use anyhow::Result;
use holdfast_local::{
    dns::{DOMAIN, DnsServer},
    ports::Port,
};
use holdfast_softhsm_tests::{Scene, stalls::LogPipe};

pub struct Surroundings {
    pub resolver: Ipv4Addr,
    /// The pipe of each program, by the program's name.
    pub logs: HashMap<String, LogPipe>,
    _server: DnsServer,
    /// This number makes the resolver's address unique on this machine.
    _number: Port,
}

impl Surroundings {
    /// Call this before the programs start. Replicas then find the signers by name, and fronts the replicas.
    pub async fn set_up(scene: &Scene) -> Result<Self> {
        let number = Port::lease()?;
        let [high, low] = number.number().to_be_bytes();
        let resolver = Ipv4Addr::new(127, 78, high, low);
        let server = DnsServer::start((resolver, 53).into()).await?;

        let replicas = scene.replicas().iter().map(|it| (it.process(), it.host(), it.configuration()));
        let fronts = scene.fronts().iter().map(|it| (it.process(), it.host(), it.configuration()));
        let mut processes: Vec<_> = scene.signers().iter().map(|signer| signer.process()).collect();
        for (process, host, configuration) in replicas.chain(fronts) {
            host.use_resolver(resolver)?;
            fs::write(configuration, with_names(&fs::read_to_string(configuration)?))?;
            processes.push(process);
        }
        let logs = processes.into_iter().map(|process| Ok((process.name().to_owned(), LogPipe::insert(process)?)));
        Ok(Self { resolver, logs: logs.collect::<Result<_>>()?, _server: server, _number: number })
    }
}

/// Turns each endpoint such as `127.77.1.2:9911` into `127.77.1.2.holdfast.test:9911`.
fn with_names(configuration: &str) -> String {
    let rename = |line: &str| match line.starts_with("endpoints = ") {
        true => line.replace(':', &format!(".{DOMAIN}:")),
        false => line.to_owned(),
    };
    configuration.split_inclusive('\n').map(rename).collect()
}
