//! Starts the tasks of each bitcoind. A host name with several addresses stands for several bitcoinds.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bitcoin::Network;
use holdfast_bitcoind::{Endpoint, Rpc};
use holdfast_input::trust;
use holdfast_ops::connect;
use rustls::ClientConfig;
use tokio::{runtime::Handle, sync::mpsc, task::JoinSet, time::sleep};

use super::{Fleet, Member};
use crate::view::Report;

/// Time between two lookups of a host name.
const RESOLVE: Duration = Duration::from_secs(30);
/// How many packages may wait for a bitcoind that is slower than the others.
const BACKLOG: usize = 1024;

/// Dropping the set stops all checks.
pub fn start(network: Network, endpoints: &[Endpoint], runtime: &Handle) -> io::Result<(Arc<Fleet>, JoinSet<()>)> {
    let (fleet, mut tasks) = (Arc::new(Fleet::new(network)), JoinSet::new());
    for (index, endpoint) in endpoints.iter().enumerate() {
        let tls = trust::tls(endpoint.url.is_tls(), endpoint.ca_file.as_deref()).map_err(io::Error::other)?;
        // A proxy may offer several bitcoinds under different paths.
        let is_second = endpoints[..index].iter().any(|other| other.url.address() == endpoint.url.address());
        let suffix = if is_second { format!("#{}", index + 1) } else { String::new() };
        let name = format!("{}{suffix}", endpoint.url.address());
        let (fleet, endpoint, runtime) = (fleet.clone(), endpoint.clone(), runtime.clone());
        let mut table = Table { fleet, index, endpoint, name, tls, runtime: runtime.clone(), running: BTreeMap::new() };
        table.run_at(&[None]);
        tasks.spawn_on(table.follow_addresses(), &runtime);
    }
    let anchoring = fleet.clone();
    tasks.spawn_on(async move { anchoring.keep_anchored().await }, runtime);
    Ok((fleet, tasks))
}

/// One `[[bitcoind]]` of the configuration.
struct Table {
    fleet: Arc<Fleet>,
    index: usize,
    endpoint: Endpoint,
    name: String,
    tls: Arc<ClientConfig>,
    runtime: Handle,
    running: BTreeMap<Option<SocketAddr>, JoinSet<()>>,
}

impl Table {
    async fn follow_addresses(mut self) {
        loop {
            // While the name does not resolve, the known addresses stay.
            if let Ok(addresses) = connect::lookup(self.endpoint.url.address()).await {
                self.run_at(&machines(addresses.into_iter().collect()));
            }
            sleep(RESOLVE).await;
        }
    }

    fn run_at(&mut self, addresses: &[Option<SocketAddr>]) {
        let (fleet, index) = (&self.fleet, self.index);
        let members = || fleet.members.lock();
        self.running.retain(|address, _| addresses.contains(address));
        let stays = |(table, address): &(usize, Option<SocketAddr>)| *table != index || addresses.contains(address);
        fleet.view().reports.retain(|id, _| stays(id));
        members().retain(|id, _| stays(id));
        for address in addresses {
            if self.running.contains_key(address) {
                continue;
            }
            let name = address.map_or_else(|| self.name.clone(), |at| format!("{} at {}", self.name, at.ip()));
            let rpc = Rpc::new(&self.endpoint, *address, self.tls.clone(), self.runtime.clone());
            let (outbox, jobs) = mpsc::channel(BACKLOG);
            let is_tls = self.endpoint.url.is_tls();
            let member = Member {
                id: (index, *address),
                name: name.clone(),
                rpc,
                outbox,
                is_tls,
                rehearsed: Arc::default(),
                auditing: Arc::default(),
            };
            members().insert(member.id, member.clone());
            fleet.view().reports.insert(member.id, Report::new(name));
            let fleet = fleet.clone();
            let run = async move {
                tokio::join!(fleet.watch(&member), fleet.check_claims(&member), fleet.deliver(&member, jobs));
            };
            self.running.entry(*address).or_default().spawn_on(run, &self.runtime);
        }
    }
}

/// One address for each machine, or `None` for the name itself if it is one machine. A machine often has an IPv4 and
/// an IPv6 address, and must not count twice.
fn machines(addresses: BTreeSet<SocketAddr>) -> Vec<Option<SocketAddr>> {
    let (v4, v6): (Vec<_>, Vec<_>) = addresses.into_iter().partition(SocketAddr::is_ipv4);
    match [v4, v6].into_iter().find(|family| family.len() > 1) {
        Some(family) => family.into_iter().map(Some).collect(),
        None => vec![None],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_several_addresses_of_one_family_is_several_bitcoinds() {
        let [a, b, c, d]: [SocketAddr; 4] =
            ["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1", "[fd00::2]:1"].map(|text| text.parse().unwrap());
        assert_eq!(machines([a, c].into()), [None]);
        assert_eq!(machines([a, b, c, d].into()), [Some(a), Some(b)]);
        assert_eq!(machines([c, d].into()), [Some(c), Some(d)]);
    }
}
