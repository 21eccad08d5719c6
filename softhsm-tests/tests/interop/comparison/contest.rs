//! The nodes that one REST client compares: LND on its disk, LND on Postgres, and Holdfast. Each has one channel from an LND,
//! the hub.

use std::{
    env, fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, Amount};
use holdfast_local::{
    Builder, Custody, Deployment, Gateway, Probe,
    postgres::Postgres,
    process::Process,
    programs::Programs,
    wait::{unanswered, wait_for},
};
use holdfast_softhsm_tests::{Scene, rest::Rest};
use serde_json::{Value, json};

use super::{
    node::{AMOUNT_MSAT, database},
    sums::Measured,
};
use crate::{
    peer::{self, Kind, Peer, json::list},
    stage::{CAPACITY_SAT, SOON, Side, Stage},
};

/// LND's fastest settings that keep its promises.
pub const TUNED: &str = "[Application Options]\ndebuglevel=info\nchannel-commit-interval=2ms\n\
    [db]\ndb.no-rev-log-amt-data=true\n";
/// A gateway's settings for a client that calls as often as it can.
pub const UNTHROTTLED: &str = "[limits]\ncalls_per_second = 100000\n";

pub struct Contest {
    on_disk: Arc<dyn Peer>,
    /// `None` if LND was built without that backend.
    on_postgres: Option<(Arc<dyn Peer>, Postgres)>,
    /// The LNDs share the hub of the first. On a full machine, the payments of the other builds are therefore faster.
    pub builds: Vec<Build>,
}

pub struct Build {
    pub name: String,
    pub gateway: Gateway,
    pub stage: Stage,
}

pub struct Node<'a> {
    pub name: &'a str,
    pub rest: Rest,
    pub hub: Rest,
    pub measured: Measured<'a>,
}

impl Contest {
    /// Each of the [`builds`] gets a hub of its own.
    pub async fn start() -> Result<Self> {
        let mut builds = Vec::new();
        for (name, programs) in self::builds()? {
            let (stage, gateway) = start(programs).await?;
            builds.push(Build { name, gateway, stage });
        }
        let stage = &builds[0].stage;
        let on_disk = lnd(stage, "lnd", "").await?;
        let version = rest(&*on_disk)?.get("/v2/versioner/version").await?;
        if !list(&version["build_tags"]).contains(&json!("kvdb_postgres")) {
            println!("LND on Postgres is left out, because this LND lacks the build tag kvdb_postgres.");
            return Ok(Self { on_disk, on_postgres: None, builds });
        }
        let postgres = Postgres::create_apart(&stage.folder().join("lnd-database")).await?;
        let settings = format!(
            "db.backend=postgres\ndb.use-native-sql=true\n[postgres]\ndb.postgres.maxconnections=22\n\
             db.postgres.dsn=postgres://{}:{}@127.0.0.1:{}/other?sslmode=disable\n",
            postgres.user(),
            database(&postgres).await?,
            postgres.port(),
        );
        let on_postgres = lnd(stage, "lnd-sql", &settings).await?;
        Ok(Self { on_disk, on_postgres: Some((on_postgres, postgres)), builds })
    }

    /// Gives each node half of its channel. The first is LND on its disk.
    pub async fn nodes(&self) -> Result<Vec<Node<'_>>> {
        let stage = &self.builds[0].stage;
        let mut nodes = vec![Node::lnd("LND on its disk", stage, &*self.on_disk, None).await?];
        if let Some((lnd, postgres)) = &self.on_postgres {
            nodes.push(Node::lnd("LND on Postgres", stage, &**lnd, Some(postgres)).await?);
        }
        for build in &self.builds {
            nodes.push(Node::holdfast(build).await?);
        }
        Ok(nodes)
    }
}

impl<'a> Node<'a> {
    /// Gives the build's node half of its channel.
    pub async fn holdfast(build: &'a Build) -> Result<Self> {
        let Build { name, gateway, stage } = build;
        let programs = vec![stage.leader().await?.0.process(), stage.signer().process(), gateway.process()];
        Self::new(name, stage, Rest::with_role(gateway, "spend", &[])?, programs, Some(stage.postgres())).await
    }

    /// Gives an LND half of its channel from the hub of `stage`.
    pub async fn lnd(
        name: &'a str,
        stage: &'a Stage,
        lnd: &'a dyn Peer,
        postgres: Option<&'a Postgres>,
    ) -> Result<Self> {
        Self::new(name, stage, rest(lnd)?, vec![&lnd.daemon().process], postgres).await
    }

    async fn new(
        name: &'a str,
        stage: &'a Stage,
        node: Rest,
        programs: Vec<&'a Process>,
        postgres: Option<&'a Postgres>,
    ) -> Result<Self> {
        let hub = rest(&*stage.peer)?;
        fill(&hub, &node).await?;
        let postgres = Vec::from_iter(postgres.map(Postgres::process));
        let measured = Measured { programs, postgres, hub: Some(&stage.peer.daemon().process) };
        Ok(Self { name, rest: node, hub, measured })
    }
}

/// This build of Holdfast, and those in the folders that `HOLDFAST_BESIDE` names, separated by colons.
pub fn builds() -> Result<Vec<(String, Programs)>> {
    let beside = env::var_os("HOLDFAST_BESIDE").unwrap_or_default();
    let others = env::split_paths(&beside)
        .filter_map(|folder| Some((folder.file_name()?.display().to_string(), Programs::in_folder(&folder))));
    Ok([("Holdfast".to_owned(), Programs::find()?)].into_iter().chain(others).collect())
}

/// Our node with all that `holdfast init` turns on. The node key is in the signer's memory, as with every backend but PKCS#11.
pub fn builder() -> Builder {
    Deployment::builder().receipts().custody(Custody::File).replicas(1).counterparties(&[])
}

/// Our node with a channel from the hub.
pub async fn start(programs: Programs) -> Result<(Stage, Gateway)> {
    Kind::Lnd.program()?;
    let scene = Scene::install(builder(), programs).await?;
    scene.create_keys().await?;
    scene.start_holdfast().await?;
    let hub = Kind::Lnd.create(&scene, "hub").await?;
    hub.daemon().configure(TUNED)?;
    let stage = Stage::with(Kind::Lnd, scene, hub).await?;
    stage.open(Side::Theirs).await?;
    let gateway = stage.start_gateway("gateway", UNTHROTTLED).await?;
    Ok((stage, gateway))
}

/// Moves half of a new channel from its funder to the other node.
pub async fn fill(funder: &Rest, node: &Rest) -> Result<()> {
    until_paid("half of the channel", funder, node, CAPACITY_SAT * 500, &json!({})).await?;
    // The payer reports success before the payee can spend the money.
    until_paid("a payment back", node, funder, AMOUNT_MSAT, &json!({})).await
}

/// Like [`pay_with`], for a payment that only prepares a run. After a failure, it tries again with a new invoice.
pub async fn until_paid(what: &str, from: &Rest, to: &Rest, amount_msat: u64, request: &Value) -> Result<()> {
    let is_paid = async || {
        let paid = pay_with(from, to, amount_msat, request.clone()).await;
        if paid.is_err() {
            // LND would avoid the route for an hour. Our gateway refuses this call, because it needs the role `admin`.
            let _ = from.call("POST /v2/router/mc/reset", json!({})).await;
        }
        paid.map(|_| Probe::Ready(())).map_err(unanswered)
    };
    wait_for(what, SOON, is_paid).await
}

/// Returns the times of the payments that have succeeded, and reports the others. One failure must not cost a whole run.
pub fn successes(name: &str, outcomes: Vec<Result<Duration>>) -> Result<Vec<Duration>> {
    let (paid, failed): (Vec<_>, Vec<_>) = outcomes.into_iter().partition(Result::is_ok);
    if let Some(Err(first)) = failed.first() {
        println!("    {} payments of {name} have failed, the first with: {first:#}", failed.len());
    }
    ensure!(!paid.is_empty(), "no payment of {name} has succeeded");
    paid.into_iter().collect()
}

/// The time from asking for the invoice until the payer reports success.
pub async fn pay(from: &Rest, to: &Rest, amount_msat: u64) -> Result<Duration> {
    pay_with(from, to, amount_msat, json!({})).await
}

/// Like [`pay`], but adds the fields of `request` to the payer's request.
async fn pay_with(from: &Rest, to: &Rest, amount_msat: u64, mut request: Value) -> Result<Duration> {
    let began = Instant::now();
    let mut invoice = to.ok("POST /v1/invoices", json!({ "value_msat": amount_msat })).await?;
    request["payment_request"] = invoice["payment_request"].take();
    request["timeout_seconds"] = json!(60);
    request["no_inflight_updates"] = json!(true);
    let answer: Value = from.ok("POST /v2/router/send", request).await?;
    ensure!(answer["result"]["status"] == "SUCCEEDED", "{answer}");
    Ok(began.elapsed())
}

/// An LND with a channel from the hub.
pub async fn lnd(stage: &Stage, name: &str, settings: &str) -> Result<Arc<dyn Peer>> {
    let lnd = Kind::Lnd.create(stage, name).await?;
    lnd.daemon().configure(&format!("{TUNED}{settings}"))?;
    let id = peer::start(&*lnd).await?.node_id;
    stage.peer.connect(&id, &lnd.daemon().address())?;
    stage.until("the hub to open a channel", async || stage.peer.open(&id, CAPACITY_SAT, false), |()| true).await?;
    stage.funding_of(&*lnd).await?;
    stage.mine(6).await?;
    stage.until("LND's channel", async || lnd.channels(), |all| all.iter().any(|it| it.usable)).await?;
    Ok(lnd)
}

/// Waits until an LND has the block at `height`, and confirmed money.
pub async fn until_funded(lnd: &dyn Peer, height: u32) -> Result<()> {
    wait_for("LND's coins", SOON, async || {
        let info = lnd.info()?;
        Ok(Probe::when(info.height >= height.into() && lnd.confirmed_sat()? > 0, (), || format!("{info:?}")))
    })
    .await
}

/// An output for [`Bitcoind::pay`](holdfast_local::Bitcoind::pay).
pub fn coin(address: &str, amount: Amount) -> Result<(Address, Amount)> {
    let parsed = address.parse::<Address<_>>().with_context(|| format!("{address} is no address"))?;
    Ok((parsed.assume_checked(), amount))
}

pub fn rest(lnd: &dyn Peer) -> Result<Rest> {
    let settings = fs::read_to_string(lnd.daemon().home.join("lnd.conf"))?;
    Rest::plain(settings.lines().find_map(|line| line.strip_prefix("restlisten=")).context("LND has no REST port")?)
}
