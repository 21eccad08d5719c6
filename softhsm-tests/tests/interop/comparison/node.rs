//! The node that is measured, with one public channel to each of its peers.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::{Address, Amount, secp256k1::PublicKey};
use holdfast_local::{
    Client, Counterparty, Deployment, Probe,
    ports::Port,
    postgres::Postgres,
    process::{Launch, Process},
    wait::{unanswered, wait_for},
};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::Scene;
use tokio::task::spawn_blocking;

use crate::peer::{self, Kind, Peer};

/// Enough for all payments in flight, because LDK accepts 50 HTLCs in a channel.
pub const PEERS: [&str; 8] = ["alice", "bob", "carol", "dave", "erin", "frank", "grace", "heidi"];
/// The `ldk-node` that is measured. Unlike the peers, it writes to a disk.
const ORDINARY: &str = "ordinary";
const CAPACITY_SAT: u64 = 16_000_000;
/// The channels are opened without orders, so their capacity counts.
const BOUND_SAT: u64 = 1_000_000_000;
/// Above the dust limit.
pub const AMOUNT_MSAT: u64 = 600_000;
/// Longer than Eclair's lease.
pub const PAUSE: Duration = Duration::from_secs(600);

pub struct Node<'a> {
    pub name: &'static str,
    pub scene: &'a Scene,
    pub peers: Vec<&'a Counterparty>,
    program: Program<'a>,
}

enum Program<'a> {
    Ours { client: Box<Client>, node_id: PublicKey, leader: &'a Process },
    Lnd { active: Arc<dyn Peer>, cluster: Option<Box<Cluster>> },
    Ldk(&'a Counterparty),
}

struct Cluster {
    standby: Arc<dyn Peer>,
    _etcd: (Process, [Port; 2]),
}

pub async fn start(round_trip: Duration, peers: usize) -> Result<Scene> {
    let all = [&PEERS[..peers], &[ORDINARY]].concat();
    let builder = Deployment::builder().bounded_by(BOUND_SAT).replicas(2).counterparties(&all).in_memory(&PEERS);
    let scene = Scene::start(if round_trip.is_zero() { builder } else { builder.distance(round_trip) }).await?;
    scene.fund_all(PEERS.len() + 1, Amount::from_sat(2 * CAPACITY_SAT)).await?;
    Ok(scene)
}

/// Creates the database `other`, and returns its owner's password.
pub async fn database(postgres: &Postgres) -> Result<String> {
    postgres.administer(&format!("CREATE DATABASE other OWNER {}", postgres.user())).await?;
    Ok(fs::read_to_string(postgres.password_file())?.trim().to_owned())
}

/// With the default commit interval, which batches a heavy load.
pub async fn lnd_on_postgres(postgres: &Postgres) -> Result<String> {
    let password = database(postgres).await?;
    Ok(format!(
        "[Application Options]\ndebuglevel=info\n\
         [db]\ndb.backend=postgres\ndb.use-native-sql=true\ndb.no-rev-log-amt-data=true\n\
         [postgres]\ndb.postgres.maxconnections=22\n\
         db.postgres.dsn=postgres://{}:{password}@127.0.0.1:{}/other?sslmode=disable\n",
        postgres.user(),
        postgres.distant_port(),
    ))
}

impl<'a> Node<'a> {
    fn new(name: &'static str, scene: &'a Scene, program: Program<'a>) -> Self {
        let peers = scene.counterparties().iter().filter(|peer| peer.name() != ORDINARY).collect();
        Self { name, scene, peers, program }
    }

    /// Its payments have orders, and its daily allowance is 0.
    pub async fn ours(scene: &'a Scene) -> Result<Self> {
        let ((leader, client), node_id) = (scene.leader().await?, scene.node_id().await?);
        let program = Program::Ours { client: Box::new(client), node_id, leader: leader.process() };
        let this = Self::new("Holdfast", scene, program);
        for peer in &this.peers {
            scene.open_channel_to(peer, CAPACITY_SAT).await?;
        }
        Ok(this)
    }

    pub async fn ldk(scene: &'a Scene) -> Result<Self> {
        let ordinary = scene.counterparty(ORDINARY);
        let this = Self::new("ldk-node", scene, Program::Ldk(ordinary));
        for peer in &this.peers {
            scene.open_channel_between(ordinary, peer, CAPACITY_SAT).await?;
        }
        Ok(this)
    }

    /// Two instances, which elect their leader through etcd.
    pub async fn lnd_cluster(scene: &'a Scene) -> Result<Self> {
        let ports = [Port::lease()?, Port::lease()?];
        let [clients, peers] = ports.each_ref().map(|port| format!("http://{}", port.address()));
        let arguments = [
            format!("--data-dir={}", scene.folder().join("etcd").display()),
            format!("--listen-client-urls={clients}"),
            format!("--advertise-client-urls={clients}"),
            format!("--listen-peer-urls={peers}"),
        ];
        let etcd = Process::new("etcd", Launch::new("etcd", arguments), scene.logs());
        etcd.start()?;
        let [active, standby] = [Kind::Lnd.create(scene, "lnd-a").await?, Kind::Lnd.create(scene, "lnd-b").await?];
        let settings = lnd_on_postgres(scene.postgres()).await?;
        for instance in [&active, &standby] {
            instance.daemon().configure(&format!(
                "{settings}[etcd]\ndb.etcd.host={}\ndb.etcd.disabletls=true\n\
                 [cluster]\ncluster.enable-leader-election=true\ncluster.leader-elector=etcd\ncluster.id={}\n",
                ports[0].address(),
                instance.daemon().process.name(),
            ))?;
        }
        peer::start(&*active)
            .await
            .context("LND needs the build tags kvdb_postgres and kvdb_etcd, and etcd on PATH")?;
        standby.daemon().process.start()?;
        Self::with_lnd(scene, active, Some(Box::new(Cluster { standby, _etcd: (etcd, ports) }))).await
    }

    pub async fn lnd(scene: &'a Scene) -> Result<Self> {
        let active = Kind::Lnd.create(scene, "lnd").await?;
        active.daemon().configure(&lnd_on_postgres(scene.postgres()).await?)?;
        peer::start(&*active).await.context("LND needs the build tag kvdb_postgres")?;
        Self::with_lnd(scene, active, None).await
    }

    async fn with_lnd(scene: &'a Scene, active: Arc<dyn Peer>, cluster: Option<Box<Cluster>>) -> Result<Self> {
        let coin = (active.new_address()?.parse::<Address<_>>()?.assume_checked(), Amount::from_sat(2 * CAPACITY_SAT));
        scene.bitcoind().pay(&vec![coin; PEERS.len() + 1]).await?;
        scene.mine(1).await?;
        let this = Self::new("LND", scene, Program::Lnd { active: active.clone(), cluster });
        for peer in &this.peers {
            let open = async || {
                active.connect(&peer.node_id().to_string(), &peer.address())?;
                active.open(&peer.node_id().to_string(), CAPACITY_SAT, true).map(Probe::Ready)
            };
            wait_for("LND to open a channel", PAUSE, open).await?;
        }
        // LND answers when it has broadcast the funding.
        scene.mine(6).await?;
        let usable = async || {
            let usable = active.channels()?.iter().filter(|channel| channel.usable).count();
            Ok(Probe::when(usable == this.peers.len(), (), || format!("{usable} are usable")))
        };
        wait_for("LND's channels", PAUSE, usable).await?;
        Ok(this)
    }

    /// Its active process. `ldk-node` runs in this one.
    pub fn process(&self) -> Option<&Process> {
        match &self.program {
            Program::Ours { leader, .. } => Some(leader),
            Program::Lnd { active, .. } => Some(&active.daemon().process),
            Program::Ldk(_) => None,
        }
    }

    /// Kills the active process, and waits for a payment by the other one.
    pub async fn pause(mut self) -> Result<()> {
        let (scene, peer) = (self.scene, self.peers[0]);
        wait_for("a payment", PAUSE, async || self.send(peer, AMOUNT_MSAT).await.map(Probe::Ready).map_err(unanswered))
            .await?;
        self.process().context("it has no standby")?.kill()?;
        let killed = Instant::now();
        match &mut self.program {
            Program::Ours { .. } => drop(scene.pay(&peer.invoice(AMOUNT_MSAT, "comparison").await?).await?),
            Program::Lnd { active, cluster: Some(cluster) } => {
                std::mem::swap(active, &mut cluster.standby);
                wait_for("a payment", PAUSE, async || {
                    self.send(peer, AMOUNT_MSAT).await.map(Probe::Ready).map_err(unanswered)
                })
                .await?;
            }
            Program::Lnd { .. } | Program::Ldk(_) => bail!("it has no standby"),
        }
        println!("{}: {:.1?} from the kill to the next payment", self.name, killed.elapsed());
        Ok(())
    }

    pub async fn send(&self, to: &Counterparty, amount_msat: u64) -> Result<()> {
        let invoice = to.invoice(amount_msat, "comparison").await?;
        match &self.program {
            Program::Ours { client, node_id, .. } => {
                let order = self.scene.operator().order(*node_id, &invoice, None)?;
                let request = v1::PayInvoiceRequest { invoice, order, ..Default::default() };
                let payment = client.clone().pay_invoice(request).await?.into_inner();
                ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{:?}", payment.failure_reason());
            }
            Program::Lnd { active, .. } => {
                let lnd = active.clone();
                let outcome = spawn_blocking(move || lnd.pay(&invoice)).await??;
                ensure!(outcome.is_success(), "{outcome:?}");
            }
            Program::Ldk(node) => pay(node, &invoice).await?,
        }
        Ok(())
    }

    pub async fn receive(&self, from: &Counterparty) -> Result<()> {
        let invoice = match &self.program {
            Program::Ours { client, .. } => {
                let request = v1::CreateInvoiceRequest { amount_msat: Some(AMOUNT_MSAT as i64), ..Default::default() };
                client.clone().create_invoice(request).await?.into_inner().invoice
            }
            Program::Lnd { active, .. } => {
                let lnd = active.clone();
                spawn_blocking(move || lnd.invoice(AMOUNT_MSAT)).await??
            }
            Program::Ldk(node) => node.invoice(AMOUNT_MSAT, "comparison").await?,
        };
        pay(from, &invoice).await
    }
}

pub async fn pay(payer: &Counterparty, invoice: &str) -> Result<()> {
    let outcome = payer.outcome(payer.pay(invoice).await?, PAUSE).await?;
    ensure!(outcome.is_success(), "{outcome:?}");
    Ok(())
}
