//! Operations on our node for tests and the demo: open channels, pay, be paid, and wait until that is done.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_proto::node::{
    signed,
    v1::{self, PaymentStatus},
};
use ldk_node::ChannelDetails;

use crate::{
    counterparty::Counterparty,
    deployment::Deployment,
    front::Front,
    operator::Client,
    wait::{Probe, wait_for},
};

/// For answers that need only our own programs. Enough for a takeover.
const ANSWER: Duration = Duration::from_secs(60);
/// For operations that need counterparties as well.
const NETWORK: Duration = Duration::from_secs(90);

impl Deployment {
    pub async fn info(&self) -> Result<v1::GetInfoResponse> {
        let ask = async |mut client: Client| client.get_info(v1::GetInfoRequest {}).await;
        self.explain(self.operator().ask("our node's info", ANSWER, ask).await)
    }

    pub async fn node_id(&self) -> Result<PublicKey> {
        self.info().await?.node_id.parse().context("our node id")
    }

    pub async fn channels(&self) -> Result<Vec<v1::Channel>> {
        let ask = async |mut client: Client| client.list_channels(v1::ListChannelsRequest::default()).await;
        Ok(self.explain(self.operator().ask("our channels", ANSWER, ask).await)?.channels)
    }

    pub async fn balance(&self) -> Result<v1::GetBalanceResponse> {
        let ask = async |mut client: Client| client.get_balance(v1::GetBalanceRequest {}).await;
        self.explain(self.operator().ask("our balance", ANSWER, ask).await)
    }

    /// All payments of our node, newest first.
    pub async fn payments(&self) -> Result<Vec<v1::Payment>> {
        let mut payments: Vec<v1::Payment> = Vec::new();
        let mut request = v1::ListPaymentsRequest { page_size: 500, ..Default::default() };
        loop {
            let ask = async |mut client: Client| client.list_payments(request.clone()).await;
            let page = self.explain(self.operator().ask("our payments", ANSWER, ask).await)?;
            payments.extend(page.payments);
            if page.next_page_token.is_empty() {
                return Ok(payments);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Like [`Self::payments`], but first waits until each payment that our node has claimed has succeeded or failed. Its
    /// payer has the preimage a round trip earlier.
    pub async fn collected_payments(&self) -> Result<Vec<v1::Payment>> {
        self.wait_for("the claimed payments to be collected", NETWORK, async || {
            let payments = self.payments().await?;
            let claimed = payments.iter().find(|it| it.preimage_released && it.status() != PaymentStatus::Failed);
            Ok(match claimed.map(|payment| format!("{payment:?}")) {
                Some(seen) => Probe::Waiting(seen),
                None => Probe::Ready(payments),
            })
        })
        .await
    }

    pub async fn invoice(&self, amount_msat: u64, description: &str) -> Result<v1::Invoice> {
        let ask = async |mut client: Client| {
            let request = v1::CreateInvoiceRequest {
                amount_msat: Some(signed(amount_msat)),
                description: description.to_owned(),
                ..Default::default()
            };
            client.create_invoice(request).await
        };
        self.explain(self.operator().ask("an invoice of ours", ANSWER, ask).await)
    }

    /// A request to pay an invoice, with the operator's order.
    pub async fn ordered(&self, invoice: &str) -> Result<v1::PayInvoiceRequest> {
        let order = self.operator().order(self.node_id().await?, invoice, None)?;
        Ok(v1::PayInvoiceRequest { invoice: invoice.to_owned(), order, ..Default::default() })
    }

    /// Orders the payment of an invoice, and waits until it has succeeded.
    pub async fn pay(&self, invoice: &str) -> Result<v1::Payment> {
        let request = self.ordered(invoice).await?;
        let ask = async |mut client: Client| client.pay_invoice(request.clone()).await;
        let payment = self.explain(self.operator().ask("our payment", NETWORK, ask).await)?;
        ensure!(payment.status() == PaymentStatus::Succeeded, "our payment did not succeed: {payment:?}");
        Ok(payment)
    }

    /// Pays without an invoice, and waits until the payment has succeeded.
    pub async fn keysend(&self, to: &Counterparty, amount_msat: u64) -> Result<v1::Payment> {
        let (_, mut client) = self.leader().await?;
        let mut preimage = [0; 32];
        getrandom::fill(&mut preimage).map_err(|error| anyhow!("randomness: {error}"))?;
        let hash = sha256::Hash::hash(&preimage).to_string();
        let request = v1::SendKeysendRequest {
            node_id: to.node_id().to_string(),
            amount_msat: signed(amount_msat),
            preimage: hex::encode(preimage),
            order: self.operator().order(self.node_id().await?, &hash, Some(amount_msat))?,
            idempotency_key: crate::fresh_key(),
            ..Default::default()
        };
        let payment = self.explain(client.send_keysend(request).await.map_err(Into::into))?.into_inner();
        ensure!(payment.status() == PaymentStatus::Succeeded, "our keysend did not succeed: {payment:?}");
        Ok(payment)
    }

    /// Our node connects to a peer, and keeps the connection.
    pub async fn connect_to(&self, peer: PublicKey, address: String) -> Result<()> {
        self.leader().await?.1.connect_peer(v1::ConnectPeerRequest { node_id: peer.to_string(), address }).await?;
        Ok(())
    }

    /// Waits until a peer is connected.
    pub async fn connected_peer(&self, node_id: PublicKey) -> Result<v1::Peer> {
        self.wait_for(&format!("peer {node_id} to be connected"), NETWORK, async || {
            let peers = self.leader().await?.1.list_peers(v1::ListPeersRequest::default()).await?.into_inner().peers;
            let peer = peers.into_iter().find(|peer| peer.node_id == node_id.to_string()).unwrap_or_default();
            Ok(Probe::when(peer.connected, peer.clone(), || format!("{peer:?}")))
        })
        .await
    }

    /// Waits until a peer is connected, and returns its front.
    pub async fn front_of(&self, node_id: PublicKey) -> Result<&Front> {
        let name = self.connected_peer(node_id).await?.front;
        self.fronts()
            .iter()
            .find(|front| front.name() == name)
            .with_context(|| format!("{name} is not a separate front"))
    }

    /// Our node opens an announced channel. Both sides can use it when this returns.
    pub async fn open_channel_to(&self, counterparty: &Counterparty, capacity_sat: u64) -> Result<()> {
        let before = self.channels().await?.len();
        let theirs = counterparty.channels();
        let (_, mut client) = self.leader().await?;
        let request = v1::OpenChannelRequest {
            node_id: counterparty.node_id().to_string(),
            address: counterparty.address(),
            capacity_sat: signed(capacity_sat),
            announce: true,
            ..Default::default()
        };
        self.explain(client.open_channel(request).await.map_err(Into::into))?;
        let is_new = |channel: &ChannelDetails| theirs.iter().all(|old| old.user_channel_id != channel.user_channel_id);
        self.bury_funding(counterparty, is_new).await?;
        self.channels_usable(before + 1).await
    }

    /// The counterparty opens an announced channel with our node. Both sides can use it when this returns.
    ///
    /// Our node also learns the counterparty's address, so that the next leader can connect to it before gossip has
    /// spread it.
    pub async fn open_channel_from(&self, counterparty: &Counterparty, capacity_sat: u64) -> Result<()> {
        let before = self.channels().await?.len();
        let (leader, _) = self.leader().await?;
        self.explain(self.connect_to(counterparty.node_id(), counterparty.address()).await)?;
        let node_id = self.node_id().await?;
        let id = counterparty.open_channel(node_id, &leader.peer_address(), capacity_sat, true).await?;
        self.bury_funding(counterparty, |channel| channel.user_channel_id == id).await?;
        self.channels_usable(before + 1).await
    }

    /// One counterparty opens an announced channel with another. Our node learns about it from gossip.
    pub async fn open_channel_between(
        &self,
        one: &Counterparty,
        other: &Counterparty,
        capacity_sat: u64,
    ) -> Result<()> {
        let id = one.open_channel(other.node_id(), &other.address(), capacity_sat, true).await?;
        self.bury_funding(one, |channel| channel.user_channel_id == id).await?;
        // LDK drops a policy that arrives before it has announced the channel itself, and routes need both. Each side
        // sends its policy again after six blocks.
        let has_both = |node: &Counterparty| {
            let channel = one.channels().into_iter().find(|channel| channel.user_channel_id == id);
            let known = channel.and_then(|channel| node.node().network_graph().channel(channel.short_channel_id?));
            known.is_some_and(|channel| channel.one_to_two.is_some() && channel.two_to_one.is_some())
        };
        let both_know = async || Ok(Probe::when(has_both(one) && has_both(other), (), || "one is missing".into()));
        self.wait_for("both counterparties to know both policies", NETWORK, async || {
            let known = wait_for("two policies", Duration::from_secs(2), both_know).await;
            if known.is_err() {
                self.mine(6).await?;
            }
            known.map(Probe::Ready)
        })
        .await
    }

    /// Waits for the funding transaction of one of `node`'s channels, and gives it the six confirmations after which the
    /// channel is announced.
    pub async fn bury_funding(&self, node: &Counterparty, is_it: impl Fn(&ChannelDetails) -> bool) -> Result<()> {
        let funding = async || {
            let funding = node.channels().into_iter().find(&is_it).and_then(|channel| channel.funding_txo);
            Ok(Probe::some(funding, || format!("{:?}", node.events().last())))
        };
        let funding =
            self.wait_for(&format!("{} to know the channel's funding", node.name()), NETWORK, funding).await?;
        self.explain(self.bitcoind().confirm(&[funding.txid]).await)?;
        self.mine(5).await
    }

    /// Waits until our node has `count` channels and both sides can use all of them.
    pub async fn channels_usable(&self, count: usize) -> Result<()> {
        self.wait_for(&format!("{count} usable channels"), NETWORK, async || {
            let ours = self.channels().await?;
            let usable = ours.iter().filter(|channel| channel.usable).count();
            let theirs = self.counterparties().iter().flat_map(Counterparty::channels);
            let theirs = theirs.filter(|channel| channel.is_usable).count();
            let seen =
                || format!("usable are {usable} of our {} channels, and {theirs} at the counterparties", ours.len());
            Ok(Probe::when(usable == count && theirs == count, (), seen))
        })
        .await
    }

    /// Waits until `from` knows enough about the channel between our node and `to` to route through it.
    pub async fn route_known(&self, from: &Counterparty, to: &Counterparty) -> Result<()> {
        let ours = ldk_node::lightning::routing::gossip::NodeId::from_pubkey(&self.node_id().await?);
        let theirs = ldk_node::lightning::routing::gossip::NodeId::from_pubkey(&to.node_id());
        let what = format!("{} to know a route to {}", from.name(), to.name());
        self.wait_for(&what, NETWORK, async || {
            let graph = from.node().network_graph();
            let channels: Vec<_> = graph.list_channels().into_iter().filter_map(|id| graph.channel(id)).collect();
            let between = channels.iter().find(|channel| {
                let ends = [channel.node_one, channel.node_two];
                ends.contains(&ours) && ends.contains(&theirs)
            });
            // LDK routes only through channels that have both policies.
            Ok(match between {
                Some(channel) => {
                    let (there, back) = (&channel.one_to_two, &channel.two_to_one);
                    let (there, back) = if channel.node_one == ours { (there, back) } else { (back, there) };
                    let seen = || format!("our policy: {there:?}; {}'s: {back:?}", to.name());
                    Probe::when(there.is_some() && back.is_some(), (), seen)
                }
                None => Probe::Waiting(format!("it knows {} other channels", channels.len())),
            })
        })
        .await
    }
}
