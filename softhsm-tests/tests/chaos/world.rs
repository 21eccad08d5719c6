//! The deployment, with each part on a host of its own, and how to break and repair it.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use holdfast_local::{
    Deployment, Host, Probe, host::shift_clock, market::Market, process::Process, programs::Programs, wait::wait_for,
    web,
};
use holdfast_softhsm_tests::{
    Scene,
    cluster::{Cluster, Layout, PATIENCE},
    stalls::Stall,
};
use rustix::process::Signal;
use tokio::task::block_in_place;

use crate::chaos::{
    faults::{Fault, Group, Harm, Victim},
    surroundings::Surroundings,
};

/// In sat/vB. After the first spike, mempools stay full at the floor.
const CALM: u64 = 25;
const FLOOR: u64 = 20;
/// Longer than Postgres lets the session of the leader's lock stay silent.
const CONNECTION_DELAY: Duration = Duration::from_millis(1700);

pub struct World<'a> {
    pub scene: &'a Scene,
    /// The node's, and the guard's.
    pub clusters: &'a mut [Cluster; 2],
    market: Market<'a>,
    surroundings: Surroundings,
    stalls: Vec<(Fault, Stall)>,
}

/// A fault, with the indices of its victims in their group.
pub struct Aimed {
    pub fault: Fault,
    victims: Vec<usize>,
    /// The addresses to which the victims can no longer send.
    cut_off: Vec<Ipv4Addr>,
}

/// A signer, replica, front or bitcoind.
struct Program<'a> {
    process: &'a Process,
    host: &'a Host,
    /// The address of its health checks, and its configuration. A bitcoind has neither.
    ours: Option<(String, &'a Path)>,
}

impl<'a> World<'a> {
    pub async fn start() -> Result<(Scene, [Cluster; 2], Surroundings)> {
        let builder = Deployment::builder().replicas(3).signers(2).fronts(2).bitcoinds(2).isolated();
        let builder = builder.counterparties(&["alice", "bob"]).in_memory(&["alice", "bob"]).default_allowance();
        let scene = Scene::install(builder.durable(false), Programs::find()?).await?;
        // The run compares the ledger itself, and the clusters end before the scene.
        scene.skip_last_ledger_check();
        let mut clusters = [Cluster::new(Layout::Node, true)?, Cluster::new(Layout::Guard, true)?];
        clusters.iter_mut().try_for_each(|cluster| cluster.set_up(&[]))?;
        for cluster in &clusters {
            cluster.serve(&scene).await?;
        }
        scene.create_keys().await?;
        let surroundings = Surroundings::set_up(&scene).await?;
        scene.start_holdfast().await?;
        Ok((scene.open_channels().await?, clusters, surroundings))
    }

    pub async fn new(scene: &'a Scene, clusters: &'a mut [Cluster; 2], surroundings: Surroundings) -> Result<Self> {
        let market = Market::open(scene, 2).await?;
        scene.synced().await?;
        Ok(Self { scene, clusters, market, surroundings, stalls: Vec::new() })
    }

    /// Chooses the victims, while all parts are healthy and payments flow.
    pub async fn aim(&self, fault: Fault) -> Result<Aimed> {
        let Fault::Part(group, victim, harm) = fault else {
            return Ok(Aimed { fault, victims: Vec::new(), cut_off: Vec::new() });
        };
        let busy = self.busy(group).await?;
        let size = self.hosts(group).len();
        let victims = match victim {
            Victim::Busy => vec![busy],
            Victim::Spare => vec![(busy + 1) % size],
            Victim::All => (0..size).collect(),
        };
        let cut_off = match harm {
            Harm::Mute(Some(others)) => self.addresses(others),
            Harm::StallLink(others) => vec![self.addresses(others)[self.busy(others).await?]],
            Harm::StallResolver => vec![self.surroundings.resolver],
            _ => Vec::new(),
        };
        Ok(Aimed { fault, victims, cut_off })
    }

    async fn busy(&self, group: Group) -> Result<usize> {
        let scene = self.scene;
        let index =
            |name: &str| self.programs(group).iter().position(|one| one.process.name() == name).context("a name");
        Ok(match group {
            Group::Replicas => index(scene.leader().await?.0.name())?,
            Group::Signers => index(scene.busy_signer().await?.name())?,
            Group::Fronts => index(scene.front_of(scene.alice().node_id()).await?.name())?,
            Group::Bitcoinds => 0,
            Group::Database | Group::Guard => self.clusters[usize::from(group == Group::Guard)].healthy().await?,
        })
    }

    /// Returns whom it has hit.
    pub async fn strike(&mut self, aimed: &Aimed) -> Result<String> {
        let (group, harm) = match aimed.fault {
            Fault::Part(group, _, harm) => (group, harm),
            Fault::FeeSpike(price) => {
                // A bitcoind may have lost its mempool since the last spike. The strangers need those coins to fill it again.
                self.market.ease(CALM).await?;
                self.market.spike(price, FLOOR).await?;
                self.market.mine(4).await?;
                let estimate = self.scene.bitcoinds()[0].rpc("estimatesmartfee", &[2.into()]).await?;
                return Ok(format!("bitcoind estimates {:.0}", estimate["feerate"].as_f64().unwrap_or(0.0) * 1e5));
            }
        };
        let mut names = Vec::new();
        for &index in &aimed.victims {
            let host = self.hosts(group)[index];
            match harm {
                Harm::Vanish => host.mute().and_then(|()| host.deafen())?,
                Harm::Mute(None) => host.mute()?,
                Harm::Deafen => host.deafen()?,
                _ => host.mute_towards(&aimed.cut_off)?,
            }
            let stall = self.stall(group, index, harm).await?;
            self.stalls.extend(stall.map(|stall| (aimed.fault, stall)));
            names.push(block_in_place(|| match group {
                Group::Database | Group::Guard => self.strike_machine(group, index, harm),
                _ => self.programs(group)[index].strike(harm),
            })?);
        }
        Ok(names.join(", "))
    }

    async fn stall(&self, group: Group, index: usize, harm: Harm) -> Result<Option<Stall>> {
        let process = || self.programs(group)[index].process;
        let stall = match (group, harm) {
            (_, Harm::SlowConnections) => {
                return Stall::connections(self.hosts(group)[index], CONNECTION_DELAY).await.map(Some);
            }
            (Group::Database | Group::Guard, Harm::StallDisk) => {
                let machine = &self.clusters[usize::from(group == Group::Guard)].machines[index];
                return Stall::disk(&machine.pids()).await.map(Some);
            }
            (_, Harm::StallDisk) => Stall::disk(process().pid().as_slice()).await,
            (_, Harm::StallThread(name)) => Stall::thread(process(), name).await,
            (_, Harm::StallWorkers) => Stall::workers(process()).await,
            (_, Harm::StallLog) => self.surroundings.logs[process().name()].stall(),
            (_, Harm::SlowDown) => Stall::slow_down(process()),
            _ => return Ok(None),
        };
        // The other fault of a pair may have ended it just now.
        if process().is_running() { stall.map(Some) } else { Ok(None) }
    }

    /// Whether the parts themselves report the fault.
    pub async fn is_hurt(&self, aimed: &Aimed) -> Result<bool> {
        match aimed.fault {
            Fault::Part(Group::Database, _, Harm::FillDisk) => {
                // The disk watch's first complaint comes before anything has happened to Postgres.
                let log = self.clusters[0].machines[aimed.victims[0]].log()?;
                let mut lines = log.lines().filter(|line| !line.contains("cannot write to /"));
                Ok(lines.any(|line| line.contains("No space left on device") || line.contains("gave up the primary")))
            }
            Fault::Part(Group::Guard, Victim::All, _) => {
                let asked =
                    self.scene.signers().iter().map(async |signer| web::check(&signer.health(), "/readyz").await);
                Ok(join_all(asked).await.iter().all(|answer| answer.as_ref().is_ok_and(|it| it.status == 503)))
            }
            fault => bail!("no evidence is known for this fault: {fault}"),
        }
    }

    pub async fn repair(&mut self, aimed: &Aimed) -> Result<()> {
        let Fault::Part(group, _, harm) = aimed.fault else { return self.market.ease(CALM).await };
        self.stalls.retain(|(fault, _)| *fault != aimed.fault);
        for &index in &aimed.victims {
            self.hosts(group)[index].mend_network()?;
            match group {
                Group::Database | Group::Guard => self.repair_machine(group, index, harm)?,
                _ => self.programs(group)[index].repair(harm)?,
            }
        }
        Ok(())
    }

    /// Starts the programs again that have ended by themselves, as systemd would. Returns their names and statuses.
    pub fn supervise(&self) -> Result<Vec<String>> {
        let programs = Group::ALL.into_iter().flat_map(|group| self.programs(group)).map(|program| program.process);
        let services =
            self.clusters.iter().flat_map(|cluster| &cluster.machines).flat_map(|machine| machine.services());
        let mut ended = Vec::new();
        for process in programs.chain(services) {
            // A process that a fault has killed gives an error.
            if let Ok(Some(status)) = process.exited() {
                ended.push(format!("{} has ended by itself ({status})", process.name()));
                process.start()?;
            }
        }
        Ok(ended)
    }

    /// Waits until the parts of a group are back after a repair.
    pub async fn recovered(&self, group: Group) -> Result<()> {
        if let Group::Database | Group::Guard = group {
            return self.clusters[usize::from(group == Group::Guard)].healthy().await.map(drop);
        }
        for Program { process, ours, .. } in self.programs(group) {
            let Some((health, _)) = ours else { continue };
            wait_for(&format!("{} to be ready", process.name()), PATIENCE, async || web::ready(&health).await).await?;
        }
        for bitcoind in self.scene.bitcoinds().iter().filter(|_| group == Group::Bitcoinds) {
            wait_for("bitcoind to answer", PATIENCE, async || bitcoind.connect().await.map(Probe::Ready)).await?;
            bitcoind.caught_up_with(self.scene.bitcoind()).await?;
        }
        Ok(())
    }

    pub async fn mine(&mut self) -> Result<()> {
        self.market.mine(1).await
    }

    /// The logs of Holdfast's own programs.
    pub fn logs(&self) -> Vec<&'a Path> {
        let groups = [Group::Replicas, Group::Signers, Group::Fronts];
        groups.into_iter().flat_map(|group| self.programs(group)).map(|program| program.process.log()).collect()
    }

    fn strike_machine(&mut self, group: Group, index: usize, harm: Harm) -> Result<String> {
        let machine = &mut self.clusters[usize::from(group == Group::Guard)].machines[index];
        match harm {
            Harm::Kill => machine.kill_postgres()?,
            Harm::Stop => drop(machine.run(&["switchover"])?),
            Harm::Freeze => machine.signal(Signal::STOP),
            Harm::Vanish => machine.power_off(),
            Harm::FillDisk => machine.host.fill_disk(&machine.disk())?,
            Harm::ShiftClock(_) => bail!("a database machine has no clock of its own"),
            _ => {}
        }
        Ok(machine.name.clone())
    }

    fn repair_machine(&mut self, group: Group, index: usize, harm: Harm) -> Result<()> {
        let machine = &mut self.clusters[usize::from(group == Group::Guard)].machines[index];
        match harm {
            Harm::Freeze => machine.signal(Signal::CONT),
            Harm::Vanish => machine.start()?,
            Harm::FillDisk => machine.host.free_disk(&machine.disk())?,
            _ => {}
        }
        Ok(())
    }

    fn addresses(&self, group: Group) -> Vec<Ipv4Addr> {
        self.hosts(group).into_iter().map(Host::ip).collect()
    }

    fn hosts(&self, group: Group) -> Vec<&Host> {
        match group {
            Group::Database | Group::Guard => {
                self.clusters[usize::from(group == Group::Guard)].machines.iter().map(|machine| &machine.host).collect()
            }
            _ => self.programs(group).into_iter().map(|program| program.host).collect(),
        }
    }

    fn programs(&self, group: Group) -> Vec<Program<'a>> {
        let scene = self.scene;
        let ours =
            |process, host, health, configuration| Program { process, host, ours: Some((health, configuration)) };
        match group {
            Group::Replicas => scene
                .replicas()
                .iter()
                .map(|it| ours(it.process(), it.host(), it.health(), it.configuration()))
                .collect(),
            Group::Signers => scene
                .signers()
                .iter()
                .map(|it| ours(it.process(), it.host(), it.health(), it.configuration()))
                .collect(),
            Group::Fronts => {
                scene.fronts().iter().map(|it| ours(it.process(), it.host(), it.health(), it.configuration())).collect()
            }
            Group::Bitcoinds => scene
                .bitcoinds()
                .iter()
                .map(|it| Program { process: it.process(), host: it.host(), ours: None })
                .collect(),
            Group::Database | Group::Guard => Vec::new(),
        }
    }
}

impl Program<'_> {
    fn strike(&self, harm: Harm) -> Result<String> {
        let process = self.process;
        match harm {
            Harm::Kill | Harm::Vanish => process.kill()?,
            Harm::Stop => process.stop(Signal::TERM, Duration::from_secs(15)).and_then(|()| process.kill())?,
            // The other fault of a pair may have ended it just now.
            Harm::Freeze => process.freeze().or_else(|_| process.start().and_then(|()| process.freeze()))?,
            Harm::ShiftClock(seconds) => self.shift_clock(seconds)?,
            Harm::FillDisk => bail!("{} has no disk of its own", process.name()),
            _ => {}
        }
        Ok(process.name().to_owned())
    }

    fn repair(&self, harm: Harm) -> Result<()> {
        match harm {
            Harm::Kill | Harm::Vanish | Harm::Stop => self.process.start(),
            Harm::Freeze => self.process.thaw(),
            Harm::ShiftClock(_) => self.shift_clock(0),
            _ => Ok(()),
        }
    }

    fn shift_clock(&self, seconds: i64) -> Result<()> {
        let folder = self.ours.as_ref().and_then(|(_, configuration)| configuration.parent());
        shift_clock(folder.context("a bitcoind has no clock of its own")?, seconds)
    }
}
