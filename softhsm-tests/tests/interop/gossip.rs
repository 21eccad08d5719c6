//! Gossip along a line: our node, the peer, and the `ldk-node`s alice and bob. The channel between alice and bob is
//! neither ours nor the peer's, so nobody announces it to us unasked.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_local::Counterparty;
use holdfast_proto::node::v1;
use tokio::time::timeout;

use crate::{
    peer::{self, Kind},
    stage::{CAPACITY_SAT, Side, Stage},
};

pub async fn both_sides_learn_the_graph_from_nothing(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &["alice", "bob"]).await?;
    let [near, far] = &stage.step("a network without us", network(stage)).await?;
    stage.step("we learn it", we_learn(stage, [near, far])).await?;
    let ours = stage.step("we open", stage.open(Side::Ours)).await?;
    stage.step("we pay over three hops", pay_bob(stage)).await?;
    stage.step("the peer learns a new policy", new_policy(stage, &ours)).await?;
    stage.step("a new peer learns it from us", newcomer(stage, [near, far])).await?;
    stage.step("no complaints", stage.nobody_complained()).await?;
    stage.step("we notice a close during downtime", missed_close(stage, far)).await?;
    stage.check_journal(&[])
}

async fn network(stage: &Stage) -> Result<[String; 2]> {
    let (alice, bob) = (stage.alice(), stage.bob());
    // While alice has no graph. She would never answer a query for its channels, and LND would wait for that.
    stage.peer.connect(&alice.node_id().to_string(), &alice.address())?;
    stage.open_channel_between(alice, bob, CAPACITY_SAT).await?;
    stage.peer_synced().await?;
    let far = stage.usable_at(alice, &bob.node_id().to_string()).await?;
    let near = stage.open_beyond(alice, true).await?;
    for (channel, node) in [(&near, alice), (&far, alice), (&far, bob)] {
        spread(stage, channel, node).await?;
    }
    Ok([near, far])
}

/// Changes the policies of an `ldk-node` until the peer has one. LDK can lose the first, and answers no query for it.
async fn spread(stage: &Stage, short_channel_id: &str, node: &Counterparty) -> Result<()> {
    let node_id = node.node_id().to_string();
    let is_known = async || {
        if timeout(Duration::from_secs(3), stage.knows_policy(&*stage.peer, short_channel_id, &node_id)).await.is_ok() {
            return Ok(true);
        }
        for mut channel in node.channels() {
            channel.config.forwarding_fee_base_msat += 1;
            let (id, peer) = (channel.user_channel_id, channel.counterparty_node_id);
            node.node().update_channel_config(&id, peer, channel.config)?;
        }
        Ok(false)
    };
    stage.until("a policy to reach the peer", is_known, |is_known| *is_known).await.map(drop)
}

async fn we_learn(stage: &Stage, channels: [&str; 2]) -> Result<()> {
    // After a restart, the peer has nothing left to broadcast.
    stage.peer.daemon().stop()?;
    stage.start_peer().await?;
    stage.peer.connect(&stage.alice().node_id().to_string(), &stage.alice().address())?;
    ensure!(stage.graph().await?.is_empty(), "our graph must be empty at first");
    stage.connect().await?;
    for channel in channels {
        stage.we_know(channel).await?;
    }
    Ok(())
}

async fn pay_bob(stage: &Stage) -> Result<()> {
    stage.usable_at(stage.alice(), &stage.peer_id).await?;
    let payment = stage.pay(&stage.bob().invoice(10_000_000, "far away").await?).await?;
    let parts = stage.whole_payment(&payment.payment_id).await?.parts;
    ensure!(parts.iter().any(|part| part.succeeded && part.hops.len() == 3), "{parts:?}");
    Ok(())
}

async fn new_policy(stage: &Stage, channel: &v1::Channel) -> Result<()> {
    let channel_id = channel.channel_id.clone();
    let request = v1::SetChannelPolicyRequest { channel_id, fee_ppm: Some(321), ..Default::default() };
    stage.api().await?.set_channel_policy(request).await?;
    let known = async || stage.peer.fee_ppm(&channel.short_channel_id, &stage.our_id);
    stage.until("our new fee rate", known, |ppm| *ppm == Some(321)).await.map(drop)
}

async fn newcomer(stage: &Stage, channels: [&str; 2]) -> Result<()> {
    let newcomer = stage.kind.create(stage, "newcomer").await?;
    peer::start(&*newcomer).await?;
    newcomer.connect(&stage.our_id, &stage.fronts()[1].peer_address())?;
    if stage.kind == Kind::Eclair {
        // It asks only peers with a channel for their graph.
        let node_id = newcomer.info()?.node_id;
        let request = v1::OpenChannelRequest { node_id, capacity_sat: 500_000, ..Default::default() };
        stage.api().await?.open_channel(request).await?;
        stage.our_funding().await?;
        stage.mine(8).await?;
    }
    for channel in channels {
        stage.knows_policy(&*newcomer, channel, &stage.alice().node_id().to_string()).await?;
    }
    Ok(())
}

async fn missed_close(stage: &Stage, far: &str) -> Result<()> {
    let (alice, bob) = (stage.alice(), stage.bob());
    stage.stop_replicas()?;
    let channel = bob.channels().remove(0);
    bob.close_channel(channel.user_channel_id, alice.node_id(), false).await?;
    stage.unconfirmed_spender("the close", channel.funding_txo.context("no funding")?).await?;
    stage.bitcoind().mine(80).await?;
    stage.start_replicas().await?;
    let is_current =
        |graph: &Vec<v1::GraphChannel>| graph.len() == 2 && graph.iter().all(|channel| channel.short_channel_id != far);
    stage.until("our graph to lose the closed channel", async || stage.graph().await, is_current).await.map(drop)
}
