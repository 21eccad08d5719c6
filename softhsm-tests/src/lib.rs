//! Shared by the tests: a deployment with two peers, the `holdfast` command, a stream of payments, and a ledger of the
//! block chain.
//!
//! `README.md` explains the suite. `holdfast-local` starts the programs.

pub mod cli;
pub mod cluster;
pub mod coins;
pub mod electrum;
mod lanes;
mod last_check;
pub mod ledger;
pub mod limits;
pub mod onchain;
pub mod rest;
pub mod seeds;
pub mod signers;
pub mod stalls;
pub mod tls;
mod turn;

// Only the tests use these, but the demo's build must have their features already.
use {holdfast_requests as _, holdfast_signer as _, tokio_websockets as _};

use std::{
    ops::Deref,
    sync::atomic::AtomicBool,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use bitcoin::{
    Amount,
    hashes::{Hash, sha256},
};
use holdfast_local::{
    Builder, Counterparty, Deployment, Outcome, Probe,
    books::{Balances, Summary},
    load::{Load, Sent, all_directions},
    operator::Client,
    programs::Programs,
};
use holdfast_proto::node::v1;
use ldk_node::lightning_invoice::Bolt11Invoice;
use tokio::{sync::mpsc, time::timeout};

pub use holdfast_local::add_to_configuration;
pub use turn::Turn;

/// Enough for everything that does not wait for an outage, a block or gossip.
pub const PROMPT: Duration = Duration::from_secs(30);
/// The lifetime of an invoice, token or certificate that a test uses once, and then sees expire. No gate holds the clock,
/// so this is several times what that one use takes on a busy machine.
pub const BRIEF: Duration = Duration::from_secs(10);

/// A running deployment, and its share of the machine. Most tests begin with one. It ends with a check of the ledger.
#[derive(Debug)]
pub struct Scene {
    // Dropped in this order: the next test starts when everything has ended.
    deployment: Deployment,
    turn: Turn,
    checks_ledger: AtomicBool,
}

impl Scene {
    /// Describes the standard node with two replicas, and the peers alice and bob.
    pub fn builder() -> Builder {
        Deployment::builder().replicas(2).counterparties(&["alice", "bob"]).durable(false)
    }

    /// Starts that, without coins or channels.
    pub async fn empty() -> Result<Self> {
        Self::start(Self::builder()).await
    }

    /// The same with channels, as [`Scene::open_channels`] opens them.
    pub async fn with_channels() -> Result<Self> {
        Self::empty().await?.open_channels().await
    }

    /// Waits for its turn, then starts what `builder` describes.
    pub async fn start(builder: Builder) -> Result<Self> {
        let turn = tokio::task::spawn_blocking(Turn::take).await??;
        Ok(Self { deployment: builder.start().await?, turn, checks_ledger: true.into() })
    }

    /// Waits for its turn, then starts the infrastructure and configures `programs`, without running them.
    pub async fn install(builder: Builder, programs: Programs) -> Result<Self> {
        let turn = tokio::task::spawn_blocking(Turn::take).await??;
        Ok(Self { deployment: builder.install(programs).await?, turn, checks_ledger: true.into() })
    }

    /// Waits until this test has the machine to itself. Call it before a tight deadline, or before a flood.
    pub fn alone(&self) -> Result<()> {
        tokio::task::block_in_place(|| self.turn.alone())
    }

    /// Opens a channel to alice and has bob open one to us. Afterwards all three can pay each other, alice and bob
    /// through us.
    ///
    /// No peer may open a channel without anchors. If bob has none, our node opens his channel too, and pushes most of it.
    pub async fn open_channels(self) -> Result<Self> {
        const CAPACITY_SAT: u64 = 2_000_000;
        const SHARE_MSAT: u64 = 150_000_000;
        let scene = self;
        let (alice, bob) = (scene.alice(), scene.bob());
        scene.fund_all(2, Amount::from_sat(5_000_000)).await?;
        scene.pass_unless_anchors(alice, CAPACITY_SAT);
        scene.open_channel_to(alice, CAPACITY_SAT).await?;
        if bob.has_anchors() {
            scene.open_channel_from(bob, CAPACITY_SAT).await?;
        } else {
            scene.pass_unless_anchors(bob, CAPACITY_SAT);
            let peer = format!("{}@{}", bob.node_id(), bob.address());
            let [capacity, push] = [CAPACITY_SAT, CAPACITY_SAT - 100_000].map(|sat| format!("{sat}sat"));
            let opened = scene.ok(&["channel", "open", &peer, &capacity, "--push", &push, "--announce"]);
            scene.confirm(&[onchain::outpoint(rest::text(&opened["funding_outpoint"]))?.txid]).await?;
            scene.mine(5).await?;
            scene.channels_usable(2).await?;
        }
        // In parts, because ldk-node accepts at most a tenth of a channel's capacity in flight.
        for _ in 0..3 {
            scene.pay(&alice.invoice(SHARE_MSAT, "alice's share").await?).await?;
            scene.receive(bob, SHARE_MSAT).await?;
            scene.balances().await?;
        }
        scene.route_known(alice, bob).await?;
        scene.route_known(bob, alice).await?;
        Ok(scene)
    }

    /// Our node needs a pass to open a channel without anchors. Gives the one that the signers' refusal names.
    pub fn pass_unless_anchors(&self, peer: &Counterparty, capacity_sat: u64) {
        if !peer.has_anchors() {
            let (peer, capacity) = (format!("{}@{}", peer.node_id(), peer.address()), format!("{capacity_sat}sat"));
            self.follow_refusal(&["channel", "open", &peer, &capacity]);
        }
    }

    /// Runs a command that the signers refuse, and gives the pass that their refusal names.
    #[track_caller]
    pub fn follow_refusal(&self, arguments: &[&str]) {
        let refusal = self.fails(arguments);
        let named = refusal.split('`').find_map(|quoted| quoted.strip_prefix("holdfast signer allow "));
        let pass = named.unwrap_or_else(|| panic!("{arguments:?} has named no pass: {refusal}"));
        self.ok(&Vec::from_iter(["signer", "allow"].into_iter().chain(pass.split(' '))));
    }

    pub fn alice(&self) -> &Counterparty {
        self.counterparty("alice")
    }

    pub fn bob(&self) -> &Counterparty {
        self.counterparty("bob")
    }

    /// `from` pays an invoice of ours.
    pub async fn receive(&self, from: &Counterparty, amount_msat: u64) -> Result<()> {
        let invoice = self.invoice(amount_msat, "a payment to us").await?;
        self.settle(from, &invoice.invoice).await
    }

    /// `from` pays an invoice, and the payment succeeds. If the invoice is ours, it has succeeded at our node too.
    pub async fn settle(&self, from: &Counterparty, invoice: &str) -> Result<()> {
        let hash = from.pay(invoice).await?;
        match self.explain(from.outcome(hash, PROMPT).await)? {
            Outcome::Succeeded { .. } => {}
            Outcome::Failed { reason } => {
                return self.explain(Err(anyhow!("{}'s payment failed: {reason}", from.name())));
            }
        }
        let invoice: Bolt11Invoice = invoice.parse().map_err(|error| anyhow!("not an invoice: {error:?}"))?;
        if invoice.get_payee_pub_key() != self.node_id().await? {
            return Ok(());
        }
        let is_collected = async || {
            let payment = self.inbound_payment(&hash.to_string()).await?;
            Ok(Probe::when(payment.status() == v1::PaymentStatus::Succeeded, (), || format!("{payment:?}")))
        };
        self.wait_for("our node to collect a payment", PROMPT, is_collected).await
    }

    async fn inbound_payment(&self, payment_hash: &str) -> Result<v1::Payment> {
        let direction = v1::PaymentDirection::Inbound.into();
        let request = v1::GetPaymentRequest { payment_id: payment_hash.into(), direction, ..Default::default() };
        let ask = async |mut client: Client| client.get_payment(request.clone()).await;
        self.operator().ask("a payment to us", PROMPT, ask).await
    }

    /// Settles a hold invoice, and waits only until the claim is committed. `SettleInvoice` would also wait for the payer,
    /// which may be away. `preimage` is empty if our node knows it.
    pub async fn claim_held(&self, payment_hash: &str, preimage: &str) -> Result<()> {
        let (_, mut client) = self.leader().await?;
        let request = v1::SettleInvoiceRequest { payment_hash: payment_hash.into(), preimage: preimage.into() };
        let is_claimed = async || {
            let payment = self.inbound_payment(payment_hash).await?;
            Ok(Probe::when(payment.preimage_released, (), || format!("{payment:?}")))
        };
        tokio::select! {
            answer = client.settle_invoice(request) => answer.map(drop).context("settling a hold invoice"),
            claimed = self.wait_for("the claim of a held payment", PROMPT, is_claimed) => claimed,
        }
    }

    /// Waits until all parts of a payment are recorded as succeeded, and returns it. The payment itself succeeds a
    /// moment earlier, with the first preimage.
    pub async fn whole_payment(&self, id: &str) -> Result<v1::Payment> {
        let look = async || {
            let request = v1::GetPaymentRequest { payment_id: id.into(), ..Default::default() };
            let payment = self.operator().replica(0).get_payment(request).await?.into_inner();
            let arrived: i64 = payment.parts.iter().filter(|part| part.succeeded).map(|part| part.amount_msat).sum();
            Ok(Probe::when(payment.amount_msat == Some(arrived), payment.clone(), || format!("{payment:?}")))
        };
        self.wait_for("all parts of a payment", PROMPT, look).await
    }

    /// Starts payments in all directions, which continue until [`Stream::finish`].
    pub async fn stream(&self) -> Result<Stream> {
        let before = self.balances().await?;
        let (watcher, ends) = mpsc::unbounded_channel();
        let load = Load::start(self, all_directions(self.alice(), self.bob()), Some(watcher)).await?;
        Ok(Stream { before, load, ends })
    }

    /// Kills the leader (`kill -9`), waits until another replica leads, and starts the killed one again.
    pub async fn take_over(&self) -> Result<()> {
        let (leader, _) = self.leader().await?;
        leader.kill()?;
        self.leader().await?;
        self.explain(leader.start().await)
    }

    pub fn stop_replicas(&self) -> Result<()> {
        self.replicas().iter().try_for_each(|replica| replica.stop())
    }

    pub async fn start_replicas(&self) -> Result<()> {
        for replica in self.replicas() {
            self.explain(replica.start().await)?;
        }
        Ok(())
    }

    /// Restarts the standbys and then the leader, so that every replica reads its configuration again.
    pub async fn restart_replicas(&self) -> Result<()> {
        let (leader, _) = self.leader().await?;
        let standbys = self.replicas().iter().filter(|replica| replica.name() != leader.name());
        for replica in standbys.chain([leader]) {
            replica.stop()?;
            replica.start().await?;
        }
        Ok(())
    }
}

impl Deref for Scene {
    type Target = Deployment;

    fn deref(&self) -> &Deployment {
        &self.deployment
    }
}

/// Payments in all directions, until [`Stream::finish`].
pub struct Stream {
    before: Balances,
    pub load: Load,
    ends: mpsc::UnboundedReceiver<Sent>,
}

impl Stream {
    /// Waits until a payment has settled that began after `moment`. Returns the time from `moment` to its settlement.
    pub async fn settles_after(&mut self, scene: &Scene, moment: Instant) -> Result<Duration> {
        let settled = async {
            while let Some(sent) = self.ends.recv().await {
                if sent.began > moment && matches!(sent.outcome, Outcome::Succeeded { .. }) {
                    return Ok(sent.ended - moment);
                }
            }
            bail!("all payers gave up")
        };
        let settled = timeout(Duration::from_secs(60), settled).await;
        let settled = settled.context("no payment settled within 60 s").and_then(|settled| settled);
        scene.explain(settled.map_err(|error| self.load.failed().unwrap_or(error)))
    }

    /// Waits until all payments have ended and checks the books: each payment ended once and in the same way on both
    /// sides, balances are right to the millisatoshi, and no channel was closed.
    pub async fn finish(self, scene: &Scene) -> Result<(Vec<Sent>, Summary)> {
        let sent = scene.explain(self.load.finish().await)?;
        let summary = scene.explain(scene.check_books(&self.before, &sent).await)?;
        Ok((sent, summary))
    }
}

/// A new preimage and its hash.
pub fn secret() -> ([u8; 32], [u8; 32]) {
    let mut preimage = [0; 32];
    getrandom::fill(&mut preimage).unwrap();
    (preimage, sha256::Hash::hash(&preimage).to_byte_array())
}
