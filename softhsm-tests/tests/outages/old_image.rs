//! Database and guard come back from one image, which was made while a payment was in flight in each channel. Both channels
//! have moved on since, so their peers would punish the image's commitments.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use bitcoin::{Amount, OutPoint};
use futures::future::try_join_all;
use holdfast_local::{Deployment, Probe, postgres::Backup};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cluster::copy,
    onchain::{mempool, outpoint},
};
use tokio::task::block_in_place;

const PAID_SAT: u64 = 20_000;
/// We pay for two commitments with their anchors, and for the sweeps.
const FEES_SAT: i64 = 12_000;

#[derive(Clone, Copy, Debug)]
enum Age {
    Blocks(u32),
    /// The image's HTLCs have expired, so LDK closes both channels before any peer connects.
    Expired,
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_one_peers_proof_saves_all_channels_of_an_image_whose_payments_have_expired() {
    restore(Age::Expired, &["bob"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_recent_image_is_held_and_does_not_crash() {
    let story = Story::begin(Age::Blocks(1), &[]).await.unwrap();
    story.is_held().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_after_a_mere_outage_the_node_acts_as_soon_as_its_peer_has_answered() -> Result<()> {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice"]);
    let scene = Scene::start(builder.durable(false)).await?;
    scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
    scene.open_channel_to(scene.alice(), 1_000_000).await?;
    scene.hold_ours(scene.alice(), PAID_SAT).await?;
    let channel = scene.channel_with(scene.alice()).await?;
    switch_off(&scene)?;
    let blocks = channel.htlcs[0].expiry_height.unsigned_abs() + 6 - scene.bitcoind().height().await?;
    scene.bitcoind().mine(blocks).await?;
    switch_on(&scene).await?;
    scene.unconfirmed_spender("our commitment", outpoint(&channel.funding_outpoint)?).await?;
    ensure!(scene.journal()?.iter().any(|entry| entry["call"] == "sign-holder-commitment"), "alice has closed");
    scene.ok(&withdrawal(&scene.alice().new_address().await?.to_string()));
    scene.check_journal(&[])
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_after_an_outage_the_node_does_not_wait_for_an_unconfirmed_channel() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
    let alice = scene.alice();
    let open = v1::OpenChannelRequest {
        node_id: alice.node_id().to_string(),
        address: alice.address(),
        capacity_sat: 1_000_000,
        ..Default::default()
    };
    let opened = scene.leader().await?.1.open_channel(open).await?.into_inner();
    scene.unconfirmed(outpoint(&opened.funding_outpoint)?.txid).await?;
    switch_off(&scene)?;
    alice.halt().await?;
    scene.bitcoind().mine_empty(7).await?;
    switch_on(&scene).await?;
    scene.leader().await?.1.create_invoice(v1::CreateInvoiceRequest::default()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_marked_image_gives_out_no_address_that_a_customer_has() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    let old = Image::take(&scene, "old").await?;
    switch_on(&scene).await?;
    let (_, client) = scene.leader().await?;
    let mut given = Vec::new();
    // More than the wallet skips by itself.
    while given.len() < 1100 {
        let ask = async |_| client.clone().new_address(v1::NewAddressRequest::default()).await;
        given.extend(try_join_all((0..50).map(ask)).await?.into_iter().map(|answer| answer.into_inner()));
    }
    let newest = given.iter().max_by_key(|address| address.index).context("an address")?;

    ensure!(old.restore_marked(&scene).await?["needs_newest_address"] == true);
    scene.restart_replicas().await?;
    ensure!(scene.fails(&["address"]).contains("--newest-address"));
    scene.ok(&["database", "accept-loss", "--yes", "--newest-address", &newest.address]);
    ensure!(scene.ok(&["address"])["index"] == newest.index + 1);
    ensure!(scene.ok(&["database", "assign", "--scope", "shop", &newest.address])["address_count"] == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_marked_image_recovers_our_newer_force_close() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    let alice = scene.alice();
    scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
    scene.open_channel_to(alice, 1_000_000).await?;
    let old = Image::take(&scene, "old").await?;
    switch_on(&scene).await?;
    scene.channels_usable(1).await?;
    scene.pay(&alice.invoice(PAID_SAT * 1000, "after the image").await?).await?;
    scene.in_flight(0).await?;
    let before = scene.balance().await?;
    scene.confirm(&[scene.publish_commitment(alice).await?.compute_txid()]).await?;
    old.restore_marked(&scene).await?;
    scene.mine_until_recovered(16, &before, FEES_SAT).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make recoveries"]
async fn images_of_each_age_with_both_peers_with_one_and_with_none() {
    for age in [Age::Blocks(1), Age::Blocks(12), Age::Expired] {
        for absent in [&[][..], &["bob"]] {
            println!("{age:?}, without {absent:?}");
            restore(age, absent).await.unwrap();
        }
    }
    restore(Age::Expired, &["alice", "bob"]).await.unwrap();
}

async fn restore(age: Age, absent: &[&str]) -> Result<()> {
    let story = Story::begin(age, absent).await?;
    let scene = &story.scene;
    story.is_held().await?;
    let held = Image::take(scene, "held").await?;
    for name in absent {
        scene.counterparty(name).resume().await?;
    }

    story.newest.put_back(scene).await?;
    switch_on(scene).await?;
    scene.channels_usable(2).await?;
    ensure!(scene.ok(&story.withdrawal())["txid"] == story.txid, "the newest image knows the withdrawal");

    held.put_back(scene).await?;
    story.accept_loss().await
}

struct Story {
    scene: Scene,
    fundings: Vec<OutPoint>,
    /// The payee and the transaction of a withdrawal that only the newest image has.
    payee: String,
    txid: serde_json::Value,
    /// The index of an address that a customer has got since the old image.
    address: Option<u64>,
    owned_sat: i64,
    newest: Image,
}

impl Story {
    /// Ends with a node that runs from the old image.
    async fn begin(age: Age, absent: &[&str]) -> Result<Self> {
        let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob"]);
        let scene = Scene::start(builder.durable(false)).await?;
        // The books of an old image are right only once its channels have closed.
        scene.skip_last_ledger_check();
        scene.fund_all(3, Amount::from_sat(2_000_000)).await?;
        let mut payments = vec![];
        for peer in scene.counterparties() {
            scene.open_channel_to(peer, 1_000_000).await?;
        }
        for peer in scene.counterparties() {
            payments.push(scene.hold_ours(peer, PAID_SAT).await?);
        }
        let channels = scene.channels().await?;
        let fundings = channels.iter().map(|channel| outpoint(&channel.funding_outpoint)).collect::<Result<_>>()?;
        let expiries = channels.iter().flat_map(|channel| &channel.htlcs).map(|htlc| htlc.expiry_height);
        let expiry = expiries.max().context("no HTLC")?.unsigned_abs();
        let old = Image::take(&scene, "old").await?;

        switch_on(&scene).await?;
        scene.channels_usable(2).await?;
        for (peer, payment) in scene.counterparties().iter().zip(payments) {
            peer.claim(payment.preimage, PAID_SAT * 1000).await?;
            scene.pay(&peer.invoice(PAID_SAT * 1000, "after the image").await?).await?;
        }
        scene.balances().await?;
        let payee = scene.bob().new_address().await?.to_string();
        let txid = scene.ok(&withdrawal(&payee))["txid"].clone();
        scene.confirm(&[txid.as_str().context("a txid")?.parse()?]).await?;
        let address = scene.ok(&["address"])["index"].as_u64();
        let balance = scene.balance().await?;
        let newest = Image::take(&scene, "newest").await?;

        for name in absent {
            scene.counterparty(name).halt().await?;
        }
        let blocks = match age {
            Age::Blocks(blocks) => blocks,
            Age::Expired => expiry + 12 - scene.bitcoind().height().await?,
        };
        scene.bitcoind().mine(blocks).await?;
        old.put_back(&scene).await?;
        if absent.len() == scene.counterparties().len() {
            block_in_place(|| scene.signer().run(&["guard", "mark-restored", "--yes"]))?;
        }
        switch_on(&scene).await?;
        let owned_sat = balance.onchain_confirmed_sat + balance.lightning_sat;
        Ok(Self { scene, fundings, payee, txid, address, owned_sat, newest })
    }

    async fn is_held(&self) -> Result<()> {
        let scene = &self.scene;
        let noticed = async || {
            let why = scene.info().await?.database_behind;
            Ok(Probe::when(why.contains("old copy"), (), || why.clone()))
        };
        scene.wait_for("the hold", PROMPT, noticed).await?;
        ensure!(String::from_utf8(scene.cli(&["doctor"]).stdout)?.contains("old copy"));
        let is_refused = |command: &[&str]| scene.fails(command).contains("holdfast-signer guard accept-loss");
        ensure!(is_refused(&self.withdrawal()) && is_refused(&["database", "accept-loss", "--yes"]));
        for channel in scene.channels().await? {
            ensure!(is_refused(&["channel", "close", &channel.channel_id, "--force", "--yes"]));
        }
        // An empty block leaves earlier transactions in the mempool, too.
        scene.bitcoind().mine_empty(1).await?;
        scene.synced().await?;
        ensure!(mempool(scene.bitcoind()).await?.is_empty(), "the node has published something");
        for funding in &self.fundings {
            ensure!(scene.bitcoind().is_unspent(*funding).await?, "{funding} is spent");
        }
        Ok(())
    }

    async fn accept_loss(&self) -> Result<()> {
        let scene = &self.scene;
        block_in_place(|| scene.signer().run(&["guard", "accept-loss", "--yes"]))?;
        switch_on(scene).await?;
        ensure!(scene.fails(&self.withdrawal()).contains("database-behind"));
        scene.ok(&["database", "accept-loss", "--yes"]);
        ensure!(scene.fails(&self.withdrawal()).contains("may have signed"));
        scene.ok(&["database", "accept-loss", "--yes", "--newest-address", "none"]);
        ensure!(scene.ok(&["address"])["index"].as_u64() > self.address, "two customers have the same address");
        for funding in &self.fundings {
            scene.unconfirmed_spender("a peer's commitment", *funding).await?;
        }
        scene.mine_until_swept(3, |balance| balance.onchain_confirmed_sat + FEES_SAT >= self.owned_sat).await?;
        let payments = scene.payments().await?;
        ensure!(payments.iter().all(|it| it.status() != v1::PaymentStatus::Failed), "all were paid: {payments:?}");
        scene.ok(&["database", "decide", "--rest", "--failed"]);
        scene.ok(&["wallet", "send", &self.payee, "50000sat", "--idempotency-key", "another"]);
        scene.ledger_is_equal().await.map(drop)
    }

    fn withdrawal(&self) -> [&str; 6] {
        withdrawal(&self.payee)
    }
}

fn withdrawal(payee: &str) -> [&str; 6] {
    ["wallet", "send", payee, "200000sat", "--idempotency-key", "payout"]
}

/// A copy of the machine's disk. Taking it, or putting it back, leaves the machine switched off.
struct Image {
    database: Backup,
    signer: PathBuf,
}

impl Image {
    async fn take(scene: &Scene, name: &str) -> Result<Self> {
        switch_off(scene)?;
        let signer = scene.folder().join(format!("image-{name}"));
        copy(scene.signer().data(), &signer)?;
        Ok(Self { database: scene.postgres().back_up().await?, signer })
    }

    async fn put_back(&self, scene: &Scene) -> Result<()> {
        switch_off(scene)?;
        fs::remove_dir_all(scene.signer().data())?;
        copy(&self.signer, scene.signer().data())?;
        scene.postgres().restore(&self.database).await.map(drop)
    }

    /// Restores the machine as the manual says, and returns the answer to the acceptance of the database's loss.
    async fn restore_marked(&self, scene: &Scene) -> Result<serde_json::Value> {
        self.put_back(scene).await?;
        for step in ["mark-restored", "accept-loss"] {
            block_in_place(|| scene.signer().run(&["guard", step, "--yes"]))?;
        }
        switch_on(scene).await?;
        Ok(scene.ok(&["database", "accept-loss", "--yes"]))
    }
}

fn switch_off(scene: &Scene) -> Result<()> {
    let processes = [scene.replicas()[0].process(), scene.signer().process()];
    processes.into_iter().filter(|process| process.is_running()).try_for_each(|process| process.kill())
}

async fn switch_on(scene: &Scene) -> Result<()> {
    scene.explain(scene.signer().start().await)?;
    scene.start_replicas().await
}
