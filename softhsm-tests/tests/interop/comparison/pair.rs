//! Two nodes of one kind pay each other as fast as they can, as in Bottlepay's `lightning-benchmark`. They share ten
//! channels. Each of 100 workers gets an invoice from one node, and pays it from the other. No hub sets the pace.
//!
//! The kinds take turns, with new nodes in each round. One round says little, so the result is the median of their ratios.

use anyhow::{Result, ensure};
use bitcoin::Amount;
use futures::{StreamExt, stream};
use holdfast_local::{
    Bitcoind, Deployment, Gateway, Probe,
    programs::Programs,
    wait::{unanswered, wait_for},
};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    Scene,
    onchain::outpoint,
    rest::{Rest, text},
};
use serde_json::json;

use super::{
    contest::{self, TUNED, UNTHROTTLED, coin, pay, successes, until_funded, until_paid},
    sums::{Measured, Sums, median},
};
use crate::{
    peer::{self, Kind},
    stage::{SOON, setting},
};

const CHANNELS: usize = 10;
const WORKERS: usize = 100;
const CAPACITY_SAT: u64 = 10_000_000;
const COIN: Amount = Amount::from_sat(2 * CAPACITY_SAT);

#[derive(Clone, Copy)]
pub struct Load {
    pub count: u32,
    pub amount_msat: u64,
}

/// Each round makes `HOLDFAST_COUNT` payments of `HOLDFAST_SAT`. From 1,000 sat, each HTLC has an output and a signature.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=pair`"]
async fn beside_lnd() -> Result<()> {
    let rounds = setting("HOLDFAST_ROUNDS", 3)?;
    let count = setting("HOLDFAST_COUNT", 5000)?;
    let load = Load { count, amount_msat: u64::from(setting("HOLDFAST_SAT", 1)?) * 1000 };
    let most_msat = CHANNELS as u64 * CAPACITY_SAT * 500;
    ensure!(load.amount_msat <= most_msat / u64::from(count), "COUNT times SAT must be at most {}", most_msat / 1000);
    Kind::Lnd.program()?;

    println!(
        "Ratios are to LND on its disk. The programs are the payer's, then the payee's: replica, signer and gateway."
    );
    println!("round | {} | those of the client and of idle cores", Sums::OF_NODE);
    let builds = contest::builds()?;
    let mut ratios = vec![(Vec::new(), Vec::new()); builds.len()];
    for round in 1..=rounds {
        let mut ours = Vec::new();
        for (_, programs) in &builds {
            ours.push(holdfasts(programs, load).await?);
        }
        let base = lnds(load).await?;
        println!("{round:3} {:<16} {} | {}", "LND on its disk", base.of_node(&base), base.of_client_and_idle());
        for (((name, _), sums), (rates, costs)) in builds.iter().zip(ours).zip(&mut ratios) {
            println!("{round:3} {name:<16} {} | {}", sums.of_node(&base), sums.of_client_and_idle());
            rates.push(sums.rate() / base.rate());
            costs.push(sums.node_ms() / base.node_ms());
        }
    }
    for ((name, _), (rates, costs)) in builds.iter().zip(ratios) {
        println!(
            "{name}: {:.2} times LND's payments a second, {:.2} times its processor time",
            median(rates),
            median(costs)
        );
    }
    Ok(())
}

async fn holdfasts(programs: &Programs, load: Load) -> Result<Sums> {
    let payer = Scene::install(contest::builder(), programs.clone()).await?;
    let payee = Scene::install(contest::builder(), programs.clone()).await?;
    let gateways = join(&payer, &payee).await?;
    let mut measured = Measured { programs: Vec::new(), postgres: Vec::new(), hub: None };
    for (node, gateway) in [&payer, &payee].into_iter().zip(&gateways) {
        measured.programs.extend([node.leader().await?.0.process(), node.signer().process(), gateway.process()]);
        measured.postgres.push(node.postgres().process());
    }
    let from = Rest::with_role(&gateways[0], "spend", &[])?;
    let to = Rest::with_role(&gateways[1], "spend", &[])?;
    let before = [batches(&payer).await?, batches(&payee).await?];
    let sums = race("Holdfast", &measured, &from, &to, load).await?;
    let after = [batches(&payer).await?, batches(&payee).await?];
    let commits = [0, 1].map(|at| (after[at] - before[at]) / f64::from(load.count));
    println!("    commits for each payment, of the payer and the payee: {commits:.2?}");
    Ok(sums)
}

/// Starts two installed nodes, and opens their channels. Returns the payer's gateway and the payee's.
pub async fn join(payer: &Scene, payee: &Scene) -> Result<[Gateway; 2]> {
    // Each has a bitcoind of its own. The longer chain wins.
    payer.bitcoind().mine(1).await?;
    copy_blocks(payer.bitcoind(), payee.bitcoind(), 1).await?;
    let mut coins = Vec::new();
    for node in [payer, payee] {
        node.create_keys().await?;
        node.start_holdfast().await?;
        let wallet = node.leader().await?.1.new_address(v1::NewAddressRequest::default()).await?.into_inner().address;
        coins.extend(vec![coin(&wallet, COIN)?; CHANNELS + 1]);
        coins.push(coin(node.signer().run(&["reserve", "address"])?.trim(), COIN)?);
    }
    let mine = async |blocks| {
        let next = payer.bitcoind().height().await? + 1;
        payer.mine(blocks).await?;
        copy_blocks(payer.bitcoind(), payee.bitcoind(), next).await?;
        payee.synced().await
    };
    payer.bitcoind().pay(&coins).await?;
    mine(1).await?;
    let peer = format!("{}@{}", payee.node_id().await?, payee.leader().await?.0.peer_address());
    for _ in 0..CHANNELS {
        let opened = payer.ok(&["channel", "open", &peer, &format!("{CAPACITY_SAT}sat")]);
        payer.bitcoind().has_unconfirmed(&[outpoint(text(&opened["funding_outpoint"]))?.txid]).await?;
        mine(1).await?;
    }
    mine(6).await?;

    let gateways =
        [payer.start_gateway("gateway", UNTHROTTLED).await?, payee.start_gateway("gateway", UNTHROTTLED).await?];
    for node in [payer, payee] {
        until_usable(async || Ok(node.channels().await?.iter().filter(|channel| channel.usable).count())).await?;
    }
    Ok(gateways)
}

async fn lnds(load: Load) -> Result<Sums> {
    let site = Deployment::builder().infrastructure().await?;
    let payer = Kind::Lnd.create(&site, "payer").await?;
    let payee = Kind::Lnd.create(&site, "payee").await?;
    let mut coins = Vec::new();
    for lnd in [&payer, &payee] {
        lnd.daemon().configure(&format!("[Application Options]\nmaxpendingchannels={CHANNELS}\n{TUNED}"))?;
        peer::start(&**lnd).await?;
        coins.extend(vec![coin(&lnd.new_address()?, COIN)?; CHANNELS + 1]);
    }
    site.confirm(&[site.bitcoind().pay(&coins).await?]).await?;
    for lnd in [&payer, &payee] {
        until_funded(&**lnd, site.bitcoind().height().await?).await?;
    }
    let payee_id = payee.info()?.node_id;
    payer.connect(&payee_id, &payee.daemon().address())?;
    for _ in 0..CHANNELS {
        // It refuses until the connection is ready, and answers when it has broadcast the funding.
        let open = async || payer.open(&payee_id, CAPACITY_SAT, false).map(Probe::Ready).map_err(unanswered);
        wait_for("LND to open a channel", SOON, open).await?;
    }
    site.mine(6).await?;
    for lnd in [&payer, &payee] {
        until_usable(async || Ok(lnd.channels()?.iter().filter(|channel| channel.usable).count())).await?;
    }
    let programs = vec![&payer.daemon().process, &payee.daemon().process];
    let measured = Measured { programs, postgres: Vec::new(), hub: None };
    race("LND", &measured, &contest::rest(&*payer)?, &contest::rest(&*payee)?, load).await
}

pub async fn race(name: &str, measured: &Measured<'_>, from: &Rest, to: &Rest, load: Load) -> Result<Sums> {
    until_paid("the first payment", from, to, load.amount_msat, &json!({})).await?;
    let payments = async {
        let payments = stream::iter(0..load.count).map(|_| pay(from, to, load.amount_msat));
        successes(name, payments.buffer_unordered(WORKERS).collect::<Vec<_>>().await)
    };
    let mut sums = Sums::default();
    sums.add(measured, payments).await?;
    Ok(sums)
}

async fn copy_blocks(from: &Bitcoind, to: &Bitcoind, first_height: u32) -> Result<()> {
    for height in first_height..=from.height().await? {
        let block = bitcoin::consensus::encode::serialize_hex(&from.block(height).await?);
        to.rpc("submitblock", &[json!(block)]).await?;
    }
    to.caught_up_with(from).await
}

async fn until_usable(count: impl AsyncFn() -> Result<usize>) -> Result<()> {
    wait_for("all channels to be usable", SOON, async || {
        let usable = count().await?;
        Ok(Probe::when(usable == CHANNELS, (), || format!("{usable} are")))
    })
    .await
}

/// How many batches the leader has committed.
async fn batches(node: &Scene) -> Result<f64> {
    let client = node.postgres().client().await?;
    Ok(client.query_one("SELECT sequence::float8 FROM holdfast.last_batch", &[]).await?.get(0))
}
