//! The nodes of the benchmark: ours, an ordinary one to compare with, a payer, and peers for many channels.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bitcoin::{Amount, secp256k1::PublicKey};
use futures::future::try_join_all;
use holdfast_local::{Client, Counterparty, Deployment, Probe, used::Used, web};
use holdfast_proto::{node::v1, pki::Issued, tls::Credentials};

use crate::usage::Programs;

pub const NAMES: [&str; 5] = ["payer", "peer-2", "peer-3", "peer-4", BASELINE];
/// For benchmarks that need no other peers.
pub const PAYER: [&str; 1] = [NAMES[0]];
/// All but the ordinary node, because the benchmark must not measure their disks.
pub const IN_MEMORY: [&str; 4] = ["payer", "peer-2", "peer-3", "peer-4"];
/// Allows a few peers to open many channels, and one to push half of its channel to us.
pub const SETTINGS: &str = "signer.rules.channel_places = 10000\n\
                            [node.channels]\nmax_push_sat = 100000000\nmax_channels = 100000\nmax_channels_per_peer = 100000\n\
                            max_opens_per_hour = 100000\nmax_opens_per_hour_per_peer = 100000\n";
const BASELINE: &str = "ordinary";

/// Capacity of the payer's two channels for payments. Each side gets half.
const WIDE_SAT: u64 = 16_000_000;
/// Capacity of all other channels.
pub const NARROW_SAT: u64 = 200_000;
/// How much a peer pays for each of them: the capacity, the reserve for closing it, and fees.
const NARROW_COST_SAT: u64 = 250_000;
/// Our node reserves at most a channel's capacity for closing it.
const RESERVE_SAT: u64 = NARROW_SAT;
const SETTLE: Duration = Duration::from_secs(300);

pub struct Network<'a> {
    pub deployment: &'a Deployment,
    pub ours: PublicKey,
    /// Signs an order for each payment.
    pub orders: Credentials,
    channels: usize,
}

impl<'a> Network<'a> {
    /// Funds all nodes for up to `most` channels, and opens the payer's channels: one with our node, and one with the
    /// ordinary node, if there is one.
    pub async fn set_up(deployment: &'a Deployment, most: usize) -> Result<Self> {
        let ours = deployment.node_id().await?;
        let network = Self { deployment, ours, orders: credentials(deployment)?, channels: 1 };
        network.fund(most).await?;
        network.introduce().await?;
        let (leader, _) = deployment.leader().await?;
        let ordinary = deployment.counterparties().iter().filter(|counterparty| counterparty.name() == BASELINE);
        let ordinary = ordinary.map(|node| (node.node_id(), node.address()));
        let push_msat = WIDE_SAT / 2 * 1000;
        for (node_id, address) in [(ours, leader.peer_address())].into_iter().chain(ordinary) {
            open(network.payer(), node_id, &address, WIDE_SAT, push_msat).await?;
            network.confirm(1).await?;
        }
        deployment.mine(5).await?;
        network.usable().await?;
        Ok(network)
    }

    /// Continues with a saved deployment that has this many channels.
    pub async fn resume(deployment: &'a Deployment, channels: usize) -> Result<Self> {
        let orders = credentials(deployment)?;
        let network = Self { deployment, ours: deployment.node_id().await?, orders, channels };
        network.introduce().await?;
        network.usable().await?;
        Ok(network)
    }

    /// The id of the payer's channel for payments.
    pub async fn wide_channel(&self) -> Result<Vec<u8>> {
        let channels = self.deployment.channels().await?;
        Ok(hex::decode(&channels.iter().max_by_key(|channel| channel.capacity_sat).context("no channel")?.channel_id)?)
    }

    /// Waits until the standby has read the node, and all programs together use less than a fifth of a core.
    pub async fn at_rest(&self) -> Result<()> {
        const LOOK: Duration = Duration::from_millis(1500);
        let seconds = async || {
            let Programs { leader, standby, signer } = Programs::look(self.deployment).await?;
            anyhow::Ok([leader, standby, signer, Used::by_peers()?].iter().map(|used| used.cpu_seconds).sum::<f64>())
        };
        let rests = async || {
            let page = web::get(&self.deployment.standby().await?.health(), "/metrics").await?.body;
            let (is_warm, before) = (web::metric(&page, "holdfast_warm") == Some(1.0), seconds().await?);
            tokio::time::sleep(LOOK).await;
            let busy = (seconds().await? - before) / LOOK.as_secs_f64();
            Ok(Probe::when(is_warm && busy < 0.2, (), || format!("warm: {is_warm}; {busy:.2} cores are busy")))
        };
        self.deployment.wait_for("all programs to rest", SETTLE, rests).await
    }

    pub fn payer(&self) -> &Counterparty {
        self.deployment.counterparty(NAMES[0])
    }

    pub fn baseline(&self) -> &Counterparty {
        self.deployment.counterparty(BASELINE)
    }

    /// Has the payer and the peers open channels with our node until it has `channels`.
    pub async fn open_until(&mut self, channels: usize) -> Result<()> {
        let (leader, _) = self.deployment.leader().await?;
        let address = leader.peer_address();
        while self.channels < channels {
            // One channel per peer and block, because each is funded with the confirmed change of the one before.
            let batch = (channels - self.channels).min(self.peers().count());
            let opens = self.peers().take(batch).map(|peer| open(peer, self.ours, &address, NARROW_SAT, 0));
            try_join_all(opens).await?;
            self.confirm(batch).await?;
            self.channels += batch;
        }
        self.deployment.mine(6).await?;
        self.usable().await
    }

    /// Waits until both sides can use all channels of our node.
    pub async fn usable(&self) -> Result<()> {
        self.deployment
            .wait_for(&format!("{} usable channels", self.channels), SETTLE, async || {
                let ours = self.deployment.channels().await?;
                let ours = ours.iter().filter(|channel| channel.usable).count();
                let theirs = self.usable_to_peers();
                let all = ours == self.channels && theirs == self.channels;
                Ok(Probe::when(all, (), || format!("our node can use {ours}, its peers {theirs}")))
            })
            .await
    }

    /// The number of channels with our node that peers can use now.
    pub fn usable_to_peers(&self) -> usize {
        self.peers().map(|peer| self.usable_to(peer)).sum()
    }

    /// The number of channels with our node that `peer` can use now.
    pub fn usable_to(&self, peer: &Counterparty) -> usize {
        let channels = peer.channels();
        channels.iter().filter(|channel| channel.is_usable && channel.counterparty_node_id == self.ours).count()
    }

    /// The payer and the peers for many channels.
    pub fn peers(&self) -> impl Iterator<Item = &Counterparty> {
        self.deployment.counterparties().iter().filter(|counterparty| counterparty.name() != BASELINE)
    }

    /// Tells our node the peers' addresses, so that the next leader connects to them.
    async fn introduce(&self) -> Result<()> {
        let (_, mut client) = self.deployment.leader().await?;
        for peer in self.peers() {
            let request = v1::ConnectPeerRequest { node_id: peer.node_id().to_string(), address: peer.address() };
            client.connect_peer(request).await.with_context(|| format!("connecting to {}", peer.name()))?;
        }
        Ok(())
    }

    /// Pays in one transaction for all channels, and for each node's reserve for anchor channels.
    async fn fund(&self, most: usize) -> Result<()> {
        const RESERVE: Amount = Amount::from_sat(5_000_000);
        let for_channels = |each_sat| Amount::from_sat(each_sat * most as u64);
        let mut payments = Vec::new();
        for counterparty in self.deployment.counterparties() {
            let narrow = if counterparty.name() == BASELINE { Amount::ZERO } else { for_channels(NARROW_COST_SAT) };
            payments.push((counterparty.new_address().await?, RESERVE + narrow));
        }
        let wide = self.payer().new_address().await?;
        payments.extend((0..2).map(|_| (wide.clone(), Amount::from_sat(WIDE_SAT + 1_000_000))));
        let ask = async |mut client: Client| client.new_address(v1::NewAddressRequest::default()).await;
        let answer = self.deployment.operator().ask("a new address", Duration::from_secs(10), ask).await?;
        let address = answer.address.parse::<bitcoin::Address<_>>()?.require_network(bitcoin::Network::Regtest)?;
        payments.push((address, RESERVE + for_channels(RESERVE_SAT)));
        self.deployment.bitcoind().pay(&payments).await?;
        self.deployment.mine(1).await
    }

    /// Waits for this number of funding transactions, and mines a block.
    async fn confirm(&self, transactions: usize) -> Result<()> {
        self.deployment
            .wait_for(&format!("{transactions} funding transactions in the mempool"), SETTLE, async || {
                let waiting = self.deployment.bitcoind().mempool().await?.len();
                Ok(Probe::when(waiting >= transactions, (), || format!("the mempool has {waiting}")))
            })
            .await?;
        self.deployment.mine(1).await
    }
}

fn credentials(deployment: &Deployment) -> Result<Credentials> {
    let Issued { certificate, key, ca, .. } = deployment.operator().credentials();
    Ok(Credentials::load(certificate, key, ca)?)
}

/// Opens an unannounced channel, because ldk-node allows all of its capacity to be in flight.
async fn open(from: &Counterparty, to: PublicKey, address: &str, capacity_sat: u64, push_msat: u64) -> Result<()> {
    let node = from.node();
    let Ok(address) = address.parse() else { bail!("{address:?} is not host:port") };
    tokio::task::spawn_blocking(move || node.open_channel(to, address, capacity_sat, Some(push_msat), None))
        .await?
        .map_err(|error| anyhow!("{error}"))
        .with_context(|| format!("{} opens a channel", from.name()))?;
    Ok(())
}
