//! A deployment with separate fronts and two signers, one peer of another implementation, and the steps that all
//! scenarios share.

use std::{env, fs, ops::Deref, sync::Arc, thread, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use bitcoin::{Address, Amount, Network, OutPoint, Txid};
use holdfast_local::{Client, Counterparty, Deployment, Outcome, Probe};
use holdfast_proto::node::{signed, v1};
use holdfast_softhsm_tests::{Scene, onchain::outpoint};
use ldk_node::lightning_invoice::Bolt11Invoice;
use tokio::{sync::oneshot, time::timeout};

use crate::peer::{self, Channel, Kind, Peer};

/// For everything that needs the peer.
pub const SOON: Duration = Duration::from_secs(90);
pub const CAPACITY_SAT: u64 = 2_000_000;
/// Eclair wants the most confirmations.
const DEPTH: u32 = 8;

pub struct Stage {
    // Dropped in this order: the peer before its bitcoind.
    pub peer: Arc<dyn Peer>,
    scene: Scene,
    pub kind: Kind,
    pub peer_id: String,
    pub our_id: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Ours,
    Theirs,
}

/// A payment by the peer that has begun.
pub struct Paying(oneshot::Receiver<Result<Outcome>>);

/// Starts a deployment with these `ldk-node`s. It has the protections of a new node, and a daily allowance of 0.
pub async fn scene(counterparties: &[&str]) -> Result<Scene> {
    Scene::start(builder(counterparties).admin_gateways()).await
}

pub fn builder(counterparties: &[&str]) -> holdfast_local::Builder {
    Deployment::builder().replicas(2).signers(2).fronts(2).counterparties(counterparties).durable(false)
}

impl Stage {
    /// Everybody has coins, and nobody is connected.
    pub async fn start(kind: Kind, counterparties: &[&str]) -> Result<Self> {
        let scene = scene(counterparties).await?;
        let peer = kind.create(&scene, "peer").await?;
        Self::with(kind, scene, peer).await
    }

    /// The same with a peer that is configured, but does not run yet.
    pub async fn with(kind: Kind, scene: Scene, peer: Arc<dyn Peer>) -> Result<Self> {
        const COINS: usize = 6;
        const COIN: Amount = Amount::from_sat(5_000_000);
        let info = scene.explain(peer::start(&*peer).await)?;
        println!("{kind} {}", info.version);
        let address = peer.new_address()?.parse::<Address<_>>()?.require_network(Network::Regtest)?;
        scene.bitcoind().pay(&vec![(address, COIN); COINS]).await?;
        scene.fund_all(COINS, COIN).await?;
        let our_id = scene.node_id().await?.to_string();
        let stage = Self { peer, scene, kind, peer_id: info.node_id, our_id };
        stage.until("the peer's coins", async || stage.peer.confirmed_sat(), |sat| *sat > 0).await?;
        stage.mine(0).await?;
        Ok(stage)
    }

    /// Runs one part of a scenario. If it fails, the error has its name and the ends of all logs.
    pub async fn step<T>(&self, name: &str, step: impl Future<Output = Result<T>>) -> Result<T> {
        let began = std::time::Instant::now();
        let log = &self.peer.daemon().process;
        match Box::pin(step).await {
            Ok(value) => {
                // Several scenarios run at once, each on a thread with its name.
                let scenario = thread::current();
                println!("  {}: {name}: ok after {:.0?}", scenario.name().unwrap_or_default(), began.elapsed());
                Ok(value)
            }
            Err(error) => self.explain(Err(anyhow!("{name}: {error:#}\n--- {}\n{}", self.kind, log.log_tail(12)))),
        }
    }

    /// Looks until `is_done` agrees, and returns what it saw.
    pub async fn until<T: std::fmt::Debug>(
        &self,
        what: &str,
        mut look: impl AsyncFnMut() -> Result<T>,
        is_done: impl Fn(&T) -> bool,
    ) -> Result<T> {
        holdfast_local::wait::wait_for(what, SOON, async || {
            let seen = look().await?;
            if is_done(&seen) {
                return Ok(Probe::Ready(seen));
            }
            // The peers' APIs are too slow for the usual pace.
            tokio::time::sleep(Duration::from_millis(150)).await;
            Ok(Probe::Waiting(format!("{seen:?}")))
        })
        .await
    }

    /// Looks until there is something, and returns it.
    pub async fn until_some<T: std::fmt::Debug>(
        &self,
        what: &str,
        look: impl AsyncFnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        self.until(what, look, Option::is_some).await?.with_context(|| what.to_owned())
    }

    /// Waits until the mempool has the funding transaction of our new channel.
    pub async fn our_funding(&self) -> Result<Txid> {
        let pending = async || {
            let mut pending = self.channels().await?.into_iter().filter(|it| it.state() == v1::ChannelState::Pending);
            Ok(pending.find_map(|channel| outpoint(&channel.funding_outpoint).ok()))
        };
        Ok(self.unconfirmed(self.until_some("our new channel", pending).await?.txid).await?.compute_txid())
    }

    /// The same for the new channel of an LND.
    pub async fn funding_of(&self, lnd: &dyn Peer) -> Result<Txid> {
        let txid = self.until_some("LND's new channel", async || lnd.pending_funding()).await?;
        Ok(self.unconfirmed(txid).await?.compute_txid())
    }

    /// Like [`Deployment::mine_until`], and the peer follows. Its time for reading the blocks counts against no look.
    pub async fn mine_until<T: std::fmt::Debug>(
        &self,
        what: &str,
        step: u32,
        most_blocks: u32,
        look: impl AsyncFn() -> Result<T>,
        is_done: impl Fn(&T) -> bool,
    ) -> Result<()> {
        let mut mined = 0;
        loop {
            let seen = self.until(what, &look, |_| true).await?;
            if is_done(&seen) {
                return Ok(());
            }
            ensure!(mined < most_blocks, "mined {mined} blocks for {what}; last seen: {seen:?}");
            self.mine(step).await?;
            mined += step;
        }
    }

    /// Mines blocks, and waits until everybody has seen them.
    pub async fn mine(&self, blocks: u32) -> Result<()> {
        self.scene.mine(blocks).await?;
        self.peer_synced().await
    }

    pub async fn peer_synced(&self) -> Result<()> {
        let tip = self.bitcoind().height().await?.into();
        self.until("the peer to see the tip", async || self.peer.info(), |info| info.height >= tip).await.map(drop)
    }

    /// Our node dials the peer.
    pub async fn connect(&self) -> Result<()> {
        self.connect_to(self.peer_id.parse()?, self.peer.daemon().address()).await?;
        self.connected_peer(self.peer_id.parse()?).await.map(drop)
    }

    /// Opens an announced channel with the peer.
    pub async fn open(&self, opener: Side) -> Result<v1::Channel> {
        self.open_as(opener, v1::OpenChannelRequest { announce: true, ..Default::default() }).await
    }

    /// Opens a channel, and waits until both sides can use it. The peer must get our policy without further blocks.
    pub async fn open_as(&self, opener: Side, options: v1::OpenChannelRequest) -> Result<v1::Channel> {
        self.connect().await?;
        let before = self.channels().await?;
        let announce = options.announce;
        if opener == Side::Ours {
            let node_id = self.peer_id.clone();
            let capacity_sat = options.capacity_sat.max(signed(CAPACITY_SAT));
            self.api().await?.open_channel(v1::OpenChannelRequest { node_id, capacity_sat, ..options }).await?;
        } else {
            self.peer.open(&self.our_id, CAPACITY_SAT, announce)?;
        }
        let is_new = |new: &v1::Channel| before.iter().all(|old| old.user_channel_id != new.user_channel_id);
        let new = async || self.channels().await?.into_iter().find(is_new).context("the new channel has closed");
        self.our_funding().await?;
        // All at once, so that `announcement_signatures` races `channel_ready`.
        self.mine(DEPTH).await?;
        let channel = self.until("our side to be usable", new, |new| new.usable).await?;
        let theirs = async || Ok(self.open_at_peer(&channel)?.filter(|theirs| theirs.usable));
        self.until_some("the peer's side to be usable", theirs).await?;
        if announce {
            self.knows_policy(&*self.peer, &channel.short_channel_id, &self.our_id).await?;
            self.we_know(&channel.short_channel_id).await?;
        }
        Ok(channel)
    }

    /// The peer opens a channel with an `ldk-node`. Returns its short channel id.
    pub async fn open_beyond(&self, to: &Counterparty, announce: bool) -> Result<String> {
        let node_id = to.node_id().to_string();
        self.peer.connect(&node_id, &to.address())?;
        self.peer.open(&node_id, CAPACITY_SAT, announce)?;
        let funding = async || {
            let mut common =
                to.channels().into_iter().filter(|one| one.counterparty_node_id.to_string() == self.peer_id);
            Ok(common.find_map(|one| one.funding_txo))
        };
        self.unconfirmed(self.until_some("the funding", funding).await?.txid).await?;
        self.mine(DEPTH).await?;
        self.usable_at(to, &self.peer_id).await
    }

    /// Waits until an `ldk-node` can use its channel with `node_id`, and returns the short channel id.
    pub async fn usable_at(&self, node: &Counterparty, node_id: &str) -> Result<String> {
        let look = async || {
            let channel = node.channels().into_iter().find(|one| one.counterparty_node_id.to_string() == node_id);
            Ok(channel.filter(|one| one.is_usable).and_then(|one| one.short_channel_id))
        };
        let id = self.until_some("the channel of an ldk-node", look).await?;
        Ok(format!("{}x{}x{}", id >> 40, (id >> 16) & 0xff_ffff, id & 0xffff))
    }

    pub async fn knows_policy(&self, peer: &dyn Peer, short_channel_id: &str, node_id: &str) -> Result<()> {
        let what = format!("{} to know the policy of {node_id} for {short_channel_id}", peer.daemon().process.name());
        self.until(&what, async || peer.fee_ppm(short_channel_id, node_id), Option::is_some).await.map(drop)
    }

    /// Waits until our graph has both policies of a channel.
    pub async fn we_know(&self, short_channel_id: &str) -> Result<()> {
        let is_whole = |one: &v1::GraphChannel| {
            one.short_channel_id == short_channel_id && one.policy_1.is_some() && one.policy_2.is_some()
        };
        let what = format!("both policies of {short_channel_id} in our graph");
        self.until(&what, async || self.graph().await, |graph| graph.iter().any(is_whole)).await.map(drop)
    }

    pub async fn graph(&self) -> Result<Vec<v1::GraphChannel>> {
        Ok(self.api().await?.describe_graph(v1::DescribeGraphRequest::default()).await?.into_inner().channels)
    }

    pub async fn api(&self) -> Result<Client> {
        Ok(self.leader().await?.1)
    }

    /// The peer's view of one of our channels.
    pub fn theirs(&self, channel: &v1::Channel) -> Result<Channel> {
        self.open_at_peer(channel)?.context("the channel is not open at the peer")
    }

    fn open_at_peer(&self, channel: &v1::Channel) -> Result<Option<Channel>> {
        Ok(self.peer.channels()?.into_iter().find(|theirs| theirs.funding == funding(channel).txid))
    }

    /// Waits until both sides can use all their common channels, which have `htlcs` in flight together.
    pub async fn carries(&self, htlcs: usize) -> Result<Vec<v1::Channel>> {
        let look = async || {
            let ours = self.channels().await?.into_iter().filter(|channel| channel.counterparty == self.peer_id);
            ours.map(|ours| Ok((self.open_at_peer(&ours)?, ours))).collect::<Result<Vec<_>>>()
        };
        let is_done = |both: &Vec<(Option<Channel>, v1::Channel)>| {
            !both.is_empty()
                && both.iter().all(|(theirs, ours)| theirs.as_ref().is_some_and(|it| it.usable) && ours.usable)
                && both.iter().filter_map(|(theirs, _)| Some(theirs.as_ref()?.htlcs)).sum::<usize>() == htlcs
                && both.iter().map(|(_, ours)| ours.pending_htlc_count as usize).sum::<usize>() == htlcs
        };
        let both = self.until(&format!("usable channels with {htlcs} HTLCs"), look, is_done).await?;
        Ok(both.into_iter().map(|(_, ours)| ours).collect())
    }

    /// Our money in the channels with the peer, once nothing is in flight and the ledger agrees with the channels.
    pub async fn share_msat(&self) -> Result<i64> {
        let names: Vec<_> = self.carries(0).await?.iter().map(|one| format!("channel:{}", one.channel_id)).collect();
        let accounts = self.ledger_is_equal().await?.accounts;
        Ok(accounts.iter().filter(|one| names.contains(&one.account)).map(|one| one.booked_msat).sum())
    }

    /// We pay the peer, and it confirms the amount.
    pub async fn send(&self, amount_msat: u64) -> Result<v1::Payment> {
        let invoice = self.peer.invoice(amount_msat)?;
        let payment = self.pay(&invoice).await?;
        self.peer_received(&invoice, amount_msat).await?;
        Ok(payment)
    }

    pub async fn peer_received(&self, invoice: &str, amount_msat: u64) -> Result<()> {
        let received = async || self.peer.received_msat(&hash(invoice)?);
        self.until("the peer to have the money", received, |msat| *msat == amount_msat).await.map(drop)
    }

    /// The peer pays us. Returns our record.
    pub async fn receive(&self, amount_msat: u64) -> Result<v1::Payment> {
        let invoice = self.invoice(amount_msat, "interop").await?;
        self.peer_pays(&invoice.invoice).succeeds().await?;
        self.received(&invoice, amount_msat).await
    }

    /// The same over a new channel. LND calls it active a moment before its router knows it.
    pub async fn receive_first(&self, amount_msat: u64) -> Result<v1::Payment> {
        let pay = async || {
            let invoice = self.invoice(amount_msat, "interop").await?;
            Ok((self.peer_pays(&invoice.invoice).outcome().await?, invoice))
        };
        let (_, invoice) = self.until("the peer's first payment", pay, |(outcome, _)| outcome.is_success()).await?;
        self.received(&invoice, amount_msat).await
    }

    async fn received(&self, invoice: &v1::Invoice, amount_msat: u64) -> Result<v1::Payment> {
        let payment = self.ended(&invoice.payment_hash).await?;
        ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
        ensure!(payment.amount_msat == Some(signed(amount_msat)), "{payment:?}");
        Ok(payment)
    }

    pub fn peer_pays(&self, invoice: &str) -> Paying {
        let (peer, invoice, (end, ended)) = (Arc::clone(&self.peer), invoice.to_owned(), oneshot::channel());
        // Not `spawn_blocking`: a failed test would wait for the payment.
        thread::spawn(move || end.send(peer.pay(&invoice)));
        Paying(ended)
    }

    pub async fn hold_invoice(&self, amount_msat: u64) -> Result<v1::Invoice> {
        let amount_msat = Some(signed(amount_msat));
        let request = v1::CreateInvoiceRequest { amount_msat, hold: true, ..Default::default() };
        Ok(self.api().await?.create_invoice(request).await?.into_inner())
    }

    /// The peer begins to pay a hold invoice of ours. Returns its hash.
    pub async fn peer_pays_held(&self, amount_msat: u64) -> Result<(String, Paying)> {
        let invoice = self.hold_invoice(amount_msat).await?;
        Ok((invoice.payment_hash, self.peer_pays(&invoice.invoice)))
    }

    /// Waits until we hold the payment, and takes it.
    pub async fn take(&self, payment_hash: &str) -> Result<()> {
        self.held(payment_hash).await?;
        self.claim_held(payment_hash, "").await
    }

    pub async fn held(&self, payment_hash: &str) -> Result<()> {
        let is_held = |payment: &v1::Payment| payment.status() == v1::PaymentStatus::Held;
        self.until("a held payment", async || self.payment(payment_hash).await, is_held).await.map(drop)
    }

    /// Waits until a payment of ours has succeeded or failed.
    pub async fn ended(&self, payment_id: &str) -> Result<v1::Payment> {
        self.until("a payment to end", async || self.payment(payment_id).await, has_ended).await
    }

    pub async fn payment(&self, payment_id: &str) -> Result<v1::Payment> {
        let request = v1::GetPaymentRequest { payment_id: payment_id.into(), ..Default::default() };
        Ok(self.api().await?.get_payment(request).await?.into_inner())
    }

    /// Starts the stopped peer, and waits until it has the tip.
    pub async fn start_peer(&self) -> Result<()> {
        peer::start(&*self.peer).await?;
        self.peer_synced().await
    }

    /// Neither side has warned the other, and the signers have refused nothing.
    pub async fn nobody_complained(&self) -> Result<()> {
        self.nobody_complained_except(&[]).await
    }

    pub async fn nobody_complained_except(&self, harmless: &[&str]) -> Result<()> {
        let ours = self.replicas().iter().map(|replica| (replica.process(), &["received a warning from a peer"][..]));
        for (process, complaints) in ours.chain([(&self.peer.daemon().process, self.peer.complaints())]) {
            let log = String::from_utf8_lossy(&fs::read(process.log())?).into_owned();
            let has = |line: &str, texts: &[&str]| texts.iter().any(|text| line.contains(text));
            // LDK warns about a backup that arrives while the peer's only channel is being funded.
            let is_harmless = |line: &str| has(line, harmless) || line.contains("with an active funded channel");
            let is_complaint = |line: &&str| has(line, complaints) && !is_harmless(line);
            let found: Vec<_> = log.lines().filter(is_complaint).collect();
            ensure!(found.is_empty(), "{} has logged:\n{}", process.name(), found.join("\n"));
        }
        self.check_journal(&[])
    }
}

impl Deref for Stage {
    type Target = Scene;

    fn deref(&self) -> &Scene {
        &self.scene
    }
}

impl Paying {
    pub async fn outcome(self) -> Result<Outcome> {
        timeout(SOON * 2, self.0).await.context("the peer's payment has not ended")??
    }

    /// Returns the fee in millisatoshi.
    pub async fn succeeds(self) -> Result<u64> {
        match self.outcome().await? {
            Outcome::Succeeded { fee_msat } => Ok(fee_msat),
            Outcome::Failed { reason } => bail!("the peer's payment failed: {reason}"),
        }
    }
}

/// Reads a count from the environment variable `name`.
pub fn setting(name: &str, default: u32) -> Result<u32> {
    let value = env::var(name).ok().filter(|value| !value.is_empty());
    value
        .map_or(Some(default), |value| value.parse().ok().filter(|number| *number > 0))
        .with_context(|| format!("{name} must be a whole number above 0"))
}

pub fn has_ended(payment: &v1::Payment) -> bool {
    matches!(payment.status(), v1::PaymentStatus::Succeeded | v1::PaymentStatus::Failed)
}

pub fn funding(channel: &v1::Channel) -> OutPoint {
    outpoint(&channel.funding_outpoint).unwrap()
}

pub fn hash(invoice: &str) -> Result<String> {
    let invoice: Bolt11Invoice = invoice.parse().map_err(|error| anyhow!("{invoice} is no invoice: {error:?}"))?;
    Ok(invoice.payment_hash().to_string())
}
