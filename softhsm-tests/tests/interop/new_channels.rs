//! A channel of ours with an LND that would use it at one confirmation.

use anyhow::{Context, Result, ensure};
use holdfast_proto::node::v1;

use crate::{
    peer::Kind,
    stage::{Stage, funding},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn p7_a_new_channel_with_lnd_survives_an_early_close_and_reorganisations() -> Result<()> {
    let stage = &Stage::start(Kind::Lnd, &[]).await?;
    let channel = stage.step("we open", open(stage)).await?;
    let close = ["channel", "close", &channel.channel_id];
    for blocks in [1, 3, 5] {
        let refused = stage.fails(&close);
        ensure!(refused.contains("not ready yet"), "{refused}");
        stage.step(&format!("{blocks} blocks are replaced"), reorganise(stage, blocks)).await?;
    }
    stage.mine(6).await?;
    stage.step("the channel is usable", stage.carries(0)).await?;
    stage.step("we pay", stage.send(100_000_000)).await?;
    stage.carries(0).await?;
    // LND calls a channel active a moment before its router knows it.
    stage
        .step("the peer pays", stage.until("a first payment", async || stage.receive(10_000_000).await, |_| true))
        .await?;
    stage.carries(0).await?;

    stage.ok(&close);
    let closing = stage.unconfirmed_spender("the close", funding(&channel)).await?;
    ensure!(closing.output.len() == 2, "the channel was force-closed: {closing:?}");
    stage.mine(6).await?;
    stage.until("our channel to close", async || stage.channels().await, Vec::is_empty).await.map(drop)
}

async fn open(stage: &Stage) -> Result<v1::Channel> {
    stage.peer.daemon().stop()?;
    stage.peer.daemon().configure("[Bitcoin]\nbitcoin.defaultchanconfs=1")?;
    stage.start_peer().await?;
    stage.connect().await?;
    stage.ok(&["channel", "open", &stage.peer_id, "1000000sat"]);
    stage.unconfirmed_transaction("the funding").await?;
    stage.channels().await?.pop().context("no new channel")
}

/// The funding confirms, and returns to the mempool.
async fn reorganise(stage: &Stage, blocks: u32) -> Result<()> {
    stage.mine(blocks).await?;
    ensure!(stage.bitcoind().mempool().await?.is_empty(), "the funding has not confirmed");
    stage
        .until("the peer to be ready", async || stage.peer.channels().map(|all| all.len()), |count| *count == 1)
        .await?;
    stage.bitcoind().reorganise(blocks).await?;
    stage.synced().await?;
    stage.peer_synced().await?;
    ensure!(stage.channels().await?.len() == 1, "the channel has closed");
    Ok(())
}
