//! The database loses its last commits while peers are away, and the [client](super::client) judges our answers.
//!
//! Our node reaches carol through two hubs, alice and bob. Bob is away before the loss, so the lost payments go through
//! alice. A loss closes her channel, so each round has a deployment of its own.

use std::{env, path::Path, time::Instant};

use anyhow::{Context, Result};
use bitcoin::Amount;
use holdfast_local::{
    Counterparty, Deployment, Probe,
    postgres::Backup,
    programs::Programs,
    wait::{unanswered, wait_for},
};
use holdfast_proto::node::v1::PaymentStatus;
use holdfast_softhsm_tests::{PROMPT, Scene, cli::answer, onchain::outpoint, rest::Rest, secret};
use ldk_node::{
    lightning::ln::channelmanager::PaymentId,
    lightning_types::payment::{PaymentHash, PaymentPreimage},
};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{
    exchange::{Exchange, Inquiry},
    setting,
};

const INQUIRIES: [Inquiry; 3] = [Inquiry::Repeat, Inquiry::ByHash, Inquiry::ByKey];
const HELD_MSAT: u64 = 30_000_000;
const KEYSEND_MSAT: u64 = 10_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_clients_books_equal_the_peers_after_lost_commits() -> Result<()> {
    let mut random = fastrand::Rng::with_seed(setting("HOLDFAST_CHAOS_SEED", 2));
    let more_rounds = setting("HOLDFAST_CHAOS_MINUTES", 0) / 6;
    for plan in [Plan::FIRST].into_iter().chain((0..more_rounds).map(|_| Plan::draw(&mut random))) {
        println!("{plan:?}");
        let scene = start().await?;
        let gateway = scene.start_gateway("gateway", "").await?;
        let exchange = Exchange::new(&scene, Rest::with_role(&gateway, "admin", &[])?);
        let mut round = Round { scene: &scene, exchange, plan, began: Instant::now() };
        let played = scene.explain(round.play().await);
        round.exchange.reconcile("at the end").await;
        let mut findings = round.exchange.findings;
        findings.extend(played.err().map(|error| format!("the round has stopped early: {error:#}")));
        assert!(findings.is_empty(), "{plan:?}:\n{}", findings.join("\n"));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    /// Whether all lost commits fall between two reports to the signers, as with a standby that lags by under a second.
    is_brief: bool,
    /// Whether alice claims the withdrawal that is in flight in the old copy. Otherwise, she fails it.
    alice_claims: bool,
    /// How the client asks about that withdrawal.
    inquiry: Inquiry,
    /// Whether alice is away when the node starts from the old copy.
    alice_leaves: bool,
    /// Whether the leader is killed as soon as the operator has accepted the loss.
    leader_dies: bool,
}

impl Plan {
    const FIRST: Self =
        Self { is_brief: true, alice_claims: true, inquiry: Inquiry::ByHash, alice_leaves: true, leader_dies: false };

    fn draw(random: &mut fastrand::Rng) -> Self {
        Self {
            is_brief: random.bool(),
            alice_claims: random.bool(),
            inquiry: INQUIRIES[random.usize(..INQUIRIES.len())],
            alice_leaves: random.bool(),
            leader_dies: random.bool(),
        }
    }
}

struct Round<'a> {
    scene: &'a Scene,
    exchange: Exchange<'a>,
    plan: Plan,
    began: Instant,
}

impl Round<'_> {
    async fn play(&mut self) -> Result<()> {
        let scene = self.scene;
        let alice = scene.alice();
        let hints = [hint(scene, alice)?, hint(scene, scene.bob())?];
        let funding = outpoint(&scene.channel_with(alice).await?.funding_outpoint)?;

        self.say("bob interrupts a deposit, and alice makes one");
        let interrupted = self.interrupt_deposit().await?;
        scene.settle(alice, &self.exchange.invoice(2_000_000, None).await?).await?;
        self.exchange.reconcile("while a deposit is interrupted").await;

        self.say("the old copy gets two open invoices, and a withdrawal in flight");
        let credited = self.exchange.invoice(3_000_000, None).await?;
        let unread = self.exchange.invoice(4_000_000, None).await?;
        let (preimage, hash) = secret();
        let invoice = alice.hold_invoice(HELD_MSAT, PaymentHash(hash)).await?;
        self.exchange.withdraw(hash, HELD_MSAT, json!({ "invoice": invoice }), self.plan.inquiry).await?;
        scene.replicas()[0].kill()?;
        let old = scene.postgres().back_up().await?;
        scene.start_replicas().await?;
        self.await_alice(1).await?;

        self.say("the commits from here on get lost");
        scene.settle(alice, &credited).await?;
        match self.plan.alice_claims {
            true => alice.claim(PaymentPreimage(preimage), HELD_MSAT).await?,
            false => alice.fail(PaymentHash(hash)).await?,
        }
        for inquiry in INQUIRIES {
            self.keysend(&hints, inquiry).await?;
        }
        wait_for("a list of deposits", PROMPT, async || self.exchange.follow_index().await.map(Probe::Ready)).await?;
        scene.settle(alice, &unread).await?;
        self.await_alice(0).await?;
        self.go_back_to(&old).await?;
        self.accept_loss().await?;

        self.say("alice closes, and bob completes his deposit");
        scene.unconfirmed_spender("alice's commitment", funding).await?;
        scene.bob().outcome(interrupted, PROMPT).await?;
        // A node that has not decided after the close may do so when the HTLC has expired.
        for blocks in [7, 250] {
            self.exchange.inquire().await;
            scene.mine(blocks).await?;
            self.kill_leader().await?;
            scene.mine(1).await?;
            self.exchange.inquire().await;
            if self.exchange.client.unsure().is_empty() {
                break;
            }
        }
        self.say("the round is over");
        Ok(())
    }

    /// Bob leaves before he hears of our claim.
    async fn interrupt_deposit(&mut self) -> Result<PaymentHash> {
        let scene = self.scene;
        let (preimage, hash) = secret();
        scene.bob().pay(&self.exchange.invoice(1_000_000, Some(hash)).await?).await?;
        wait_for("bob's deposit to arrive", PROMPT, async || {
            let is_held = scene.payments().await?.iter().any(|payment| payment.status() == PaymentStatus::Held);
            Ok(Probe::when(is_held, (), String::new))
        })
        .await?;
        scene.bob().halt().await?;
        scene.claim_held(&hex::encode(hash), &hex::encode(preimage)).await?;
        Ok(PaymentHash(hash))
    }

    async fn keysend(&mut self, hints: &[Value], inquiry: Inquiry) -> Result<()> {
        let carol = self.scene.counterparty("carol");
        let (preimage, hash) = secret();
        let body = json!({
            "node_id": carol.node_id().to_string(),
            "amount_msat": KEYSEND_MSAT,
            "preimage": hex::encode(preimage),
            "route_hints": hints,
        });
        self.exchange.withdraw(hash, KEYSEND_MSAT, body, inquiry).await?;
        // Like LND, she must take the same keysend again. `ldk-node` refuses one that it remembers.
        Ok(block_in_place(|| carol.node().remove_payment(&PaymentId(hash)))?)
    }

    /// Starts the node from the old copy. Bob returns, and the client calls before any operator has looked.
    async fn go_back_to(&mut self, old: &Backup) -> Result<()> {
        const COUNT: &str = "primary_namespace = 'signer' AND key = 'progress'";
        let scene = self.scene;
        scene.replicas()[0].kill()?;
        if self.plan.alice_leaves {
            scene.alice().halt().await?;
        }
        let read = format!("SELECT value FROM holdfast.kv WHERE {COUNT}");
        let count: Vec<u8> = scene.postgres().client().await?.query_one(read.as_str(), &[]).await?.get(0);
        scene.postgres().restore(old).await?;
        if self.plan.is_brief {
            // A busy machine cannot fit the payments into a second, so the copy gets the count that it would then have.
            let write = format!("UPDATE holdfast.kv SET value = $1 WHERE {COUNT} RETURNING key");
            scene.postgres().client().await?.query_one(write.as_str(), &[&count]).await?;
        }
        self.say("the node starts from the old copy");
        scene.bob().resume().await?;
        scene.start_replicas().await?;
        scene.connected_peer(scene.bob().node_id()).await?;
        // Only the withdrawal that alice held can stay in flight.
        wait_for("the node to notice the loss, or to answer", PROMPT, async || {
            self.exchange.inquire().await;
            let has_noticed = !scene.info().await?.database_behind.is_empty();
            Ok(Probe::when(has_noticed || self.exchange.client.unsure().len() <= 1, (), String::new))
        })
        .await
    }

    async fn accept_loss(&mut self) -> Result<()> {
        let scene = self.scene;
        self.say("the operator accepts the loss");
        // If the node knows of the loss already, alice stays away until the client has asked again.
        let accept = || answer(scene.begin(&["database", "accept-loss", "--yes"])?);
        let was_behind = accept()?["was_behind"] == true;
        if self.plan.leader_dies {
            self.kill_leader().await?;
        }
        self.exchange.inquire().await;
        if self.plan.alice_leaves {
            scene.alice().resume().await?;
            let alice = scene.alice();
            let dial =
                async || scene.connect_to(alice.node_id(), alice.address()).await.map(Probe::Ready).map_err(unanswered);
            wait_for("a connection to alice", PROMPT, dial).await?;
        }
        let is_accepted = async || Ok(Probe::when(was_behind || accept()?["was_behind"] == true, (), String::new));
        wait_for("the node to notice the loss", PROMPT, is_accepted).await
    }

    /// Waits until both sides can use alice's channel, and it has this many HTLCs.
    async fn await_alice(&self, htlcs: i32) -> Result<()> {
        let alice = self.scene.alice();
        wait_for("alice's channel to come to rest", PROMPT, async || {
            let ours = self.scene.channel_with(alice).await?;
            let is_usable = ours.usable && alice.channels().iter().all(|channel| channel.is_usable);
            Ok(Probe::when(is_usable && ours.pending_htlc_count == htlcs, (), || format!("{ours:?}")))
        })
        .await
    }

    async fn kill_leader(&self) -> Result<()> {
        self.scene.replicas()[0].kill()?;
        self.scene.start_replicas().await?;
        self.scene.leader().await.map(drop)
    }

    fn say(&self, step: &str) {
        println!("{:7.1?} {step}", self.began.elapsed());
    }
}

/// With `HOLDFAST_OLD_PROGRAMS`, the client judges a release.
async fn start() -> Result<Scene> {
    let programs = match env::var_os("HOLDFAST_OLD_PROGRAMS") {
        Some(folder) => Programs::in_folder(Path::new(&folder)),
        None => Programs::find()?,
    };
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob", "carol"]);
    let scene = Scene::install(builder.default_allowance().receipts().durable(false), programs).await?;
    // The round ends before the money of alice's channel is back.
    scene.skip_last_ledger_check();
    scene.create_keys().await?;
    scene.start_holdfast().await?;
    scene.fund_all(4, Amount::from_sat(5_000_000)).await?;
    for hub in [scene.alice(), scene.bob()] {
        scene.open_channel_to(hub, 2_000_000).await?;
        scene.pay(&hub.invoice(100_000_000, "for deposits").await?).await?;
    }
    for hub in [scene.alice(), scene.bob()] {
        scene.open_channel_between(hub, scene.counterparty("carol"), 2_000_000).await?;
    }
    Ok(scene)
}

/// Describes the hub's channel to carol, so that no payment waits for gossip.
fn hint(scene: &Scene, hub: &Counterparty) -> Result<Value> {
    let carol = scene.counterparty("carol").node_id();
    let channel =
        hub.channels().into_iter().find(|it| it.counterparty_node_id == carol).context("a channel to carol")?;
    let id = channel.short_channel_id.context("a confirmed channel")?;
    Ok(json!({ "hops": [{
        "node_id": hub.node_id().to_string(),
        "short_channel_id": format!("{}x{}x{}", id >> 40, (id >> 16) & 0xff_ffff, id & 0xffff),
        "base_fee_msat": channel.config.forwarding_fee_base_msat,
        "cltv_delta": channel.config.cltv_expiry_delta,
    }] }))
}
