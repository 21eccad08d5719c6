//! Offers between our node and Core Lightning, with two LNDs between them. LND has its default settings, so it drops the
//! onion messages of a peer without a channel.
//!
//! ```text
//! our node - near LND - far LND - a private Core Lightning
//!                               - a public Core Lightning
//! ```

use std::sync::Arc;

use anyhow::{Result, ensure};
use bitcoin::{Address, Amount, Network};
use holdfast_local::{Outcome, fresh_key};
use holdfast_proto::node::{signed, v1};

use crate::{
    peer::{self, Kind, Peer},
    stage::{CAPACITY_SAT, Side, Stage},
};

/// We pay half of this back, which leaves the channels' reserves alone.
const AMOUNT_MSAT: u64 = 100_000_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND and Core Lightning: run `make interop`"]
async fn offers_are_paid_both_ways_between_public_and_private_nodes() -> Result<()> {
    Kind::Lnd.program()?;
    Kind::Cln.program()?;
    let stage = &Stage::start(Kind::Lnd, &[]).await?;
    let far = start(stage, Kind::Lnd, "far").await?;
    let private = start(stage, Kind::Cln, "private").await?;
    let public = start(stage, Kind::Cln, "public").await?;
    let others = [("private", &*private), ("public", &*public)];
    stage.step("channels", open_channels(stage, &*far, &*private, &*public)).await?;

    for (ours, announce) in [("private", false), ("public", true)] {
        let channel = stage.open_as(Side::Theirs, v1::OpenChannelRequest { announce, ..Default::default() }).await?;
        stage.step("gossip", gossip(stage, &*far, [&*private, &*public], &channel)).await?;
        for (theirs, other) in others {
            stage.step(&format!("a {theirs} node pays a {ours} one of ours"), they_pay(stage, other)).await?;
            stage.step(&format!("our {ours} node pays a {theirs} one"), we_pay(stage, other)).await?;
        }
    }
    stage.check_journal(&[])
}

/// Starts a node that has a coin.
async fn start(stage: &Stage, kind: Kind, name: &str) -> Result<Arc<dyn Peer>> {
    let node = kind.create(stage, name).await?;
    peer::start(&*node).await?;
    let address = node.new_address()?.parse::<Address<_>>()?.require_network(Network::Regtest)?;
    stage.bitcoind().pay(&[(address, Amount::from_sat(5_000_000))]).await?;
    Ok(node)
}

/// Each channel's money is at the end that is further from us.
async fn open_channels(stage: &Stage, far: &dyn Peer, private: &dyn Peer, public: &dyn Peer) -> Result<()> {
    let channels = [(far, &*stage.peer, true), (private, far, false), (public, far, true)];
    stage.mine(1).await?;
    synced(stage, &[far, private, public]).await?;
    for (from, to, announce) in channels {
        stage.until("a coin", async || from.confirmed_sat(), |sat| *sat > 0).await?;
        let node_id = to.info()?.node_id;
        from.connect(&node_id, &to.daemon().address())?;
        from.open(&node_id, CAPACITY_SAT, announce)?;
    }
    let mempool = async || stage.bitcoind().mempool().await;
    stage.until("the fundings in the mempool", mempool, |txids| txids.len() == channels.len()).await?;
    stage.mine(8).await?;
    for (node, count) in [(far, 3), (private, 1), (public, 1)] {
        let usable = async || Ok(node.channels()?.iter().filter(|channel| channel.usable).count());
        stage.until("usable channels", usable, |usable| *usable == count).await?;
    }
    Ok(())
}

async fn synced(stage: &Stage, nodes: &[&dyn Peer]) -> Result<()> {
    let tip = stage.bitcoind().height().await?.into();
    for node in nodes {
        stage.until("a node to see the tip", async || node.info(), |info| info.height >= tip).await?;
    }
    Ok(())
}

/// Waits until both ends know the LNDs' policies for the public channels, and which nodes forward onion messages.
async fn gossip(stage: &Stage, far: &dyn Peer, others: [&dyn Peer; 2], ours: &v1::Channel) -> Result<()> {
    synced(stage, &[far, others[0], others[1]]).await?;
    let lnds = [stage.peer_id.clone(), far.info()?.node_id];
    let policies = async || {
        let ends = stage.graph().await?.into_iter().flat_map(|it| {
            [(it.node_1, it.policy_1), (it.node_2, it.policy_2)].map(|end| (it.short_channel_id.clone(), end))
        });
        let known = ends.filter(|(_, (node_id, policy))| lnds.contains(node_id) && policy.is_some());
        Ok(known.map(|(channel, (node_id, _))| (channel, node_id)).collect::<Vec<_>>())
    };
    let policies = stage.until("our graph", policies, |known| known.len() == 3 + usize::from(ours.announced)).await?;
    let announced = async || {
        let nodes = stage.api().await?.describe_graph(v1::DescribeGraphRequest::default()).await?.into_inner().nodes;
        Ok(nodes.into_iter().filter(|node| !node.feature_bits.is_empty()).map(|node| node.node_id).collect::<Vec<_>>())
    };
    stage.until("the LNDs' features in our graph", announced, |ids| lnds.iter().all(|id| ids.contains(id))).await?;
    for other in others {
        for (channel, node_id) in &policies {
            stage.knows_policy(other, channel, node_id).await?;
        }
        for node_id in lnds.iter().chain(ours.announced.then_some(&stage.our_id)) {
            stage.until("Core Lightning to know a node", async || other.can_message(node_id), |can| *can).await?;
        }
    }
    Ok(())
}

async fn they_pay(stage: &Stage, payer: &dyn Peer) -> Result<()> {
    let before = stage.share_msat().await?;
    let request = v1::CreateOfferRequest {
        amount_msat: Some(signed(AMOUNT_MSAT)),
        description: "tea".into(),
        ..Default::default()
    };
    let offer = stage.api().await?.create_offer(request).await?.into_inner().offer;
    let outcome = payer.pay_offer(&offer, AMOUNT_MSAT)?;
    ensure!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
    ensure!(stage.share_msat().await? >= before + signed(AMOUNT_MSAT), "we have not gained the amount");
    Ok(())
}

async fn we_pay(stage: &Stage, payee: &dyn Peer) -> Result<()> {
    let offer = payee.offer(AMOUNT_MSAT / 2)?;
    let order = stage.operator().order(stage.our_id.parse()?, &offer, None)?;
    let request = v1::PayOfferRequest { offer, order, idempotency_key: fresh_key(), ..Default::default() };
    let begun = stage.api().await?.pay_offer(request).await?.into_inner();
    let payment = stage.ended(&begun.payment_id).await?;
    ensure!(payment.status() == v1::PaymentStatus::Succeeded, "{payment:?}");
    let received = async || payee.received_msat(&payment.payment_hash);
    stage.until("the payee to have the money", received, |msat| *msat >= AMOUNT_MSAT / 2).await.map(drop)
}
