//! A channel of ours with an LND that would use it at one confirmation.

use anyhow::{Context, Result, ensure};
use bitcoin::{Address, Network, Script};
use holdfast_proto::node::v1;
use serde_json::json;

use crate::{
    peer::Kind,
    stage::{Stage, funding},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn p7_a_new_channel_with_lnd_survives_an_early_close_and_reorganisations() -> Result<()> {
    let stage = &Stage::start(Kind::Lnd, &[]).await?;
    stage.peer.daemon().stop()?;
    stage.peer.daemon().configure("[Bitcoin]\nbitcoin.defaultchanconfs=1")?;
    stage.start_peer().await?;
    stage.step("the funding moves", moves(stage)).await?;
    stage.step("the funding keeps its place", keeps_its_place(stage)).await?;
    stage.check_journal(&[])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn p7_a_pending_channel_with_lnd_outlasts_a_takeover_and_a_move() -> Result<()> {
    let stage = &Stage::start(Kind::Lnd, &[]).await?;
    stage.peer.daemon().stop()?;
    stage.peer.daemon().configure("[Bitcoin]\nbitcoin.defaultchanconfs=3")?;
    stage.start_peer().await?;
    let channel = open(stage).await?;
    stage.take_over().await?;
    stage.connect().await?;
    stage.mine(2).await?;
    stage.bitcoind().reorganise(2).await?;
    confirm_and_pay(stage).await?;
    receive(stage, &channel).await?;
    close(stage, &channel).await?;
    stage.check_journal(&[])
}

async fn keeps_its_place(stage: &Stage) -> Result<()> {
    let (channel, bitcoind) = (open(stage).await?, stage.bitcoind());
    stage.mine(3).await?;
    let first = bitcoind.rpc("getblockhash", &[json!(bitcoind.height().await? - 2)]).await?;
    bitcoind.rpc("invalidateblock", &[first]).await?;
    let miner = Address::p2wsh(Script::new(), Network::Regtest).to_string();
    bitcoind.rpc("generateblock", &[json!(miner), json!([funding(&channel).txid.to_string()])]).await?;
    confirm_and_pay(stage).await?;
    receive(stage, &channel).await?;
    close(stage, &channel).await
}

/// LND keeps the first short channel id, finds no funding there, and so routes nothing of its own into this channel.
/// No message changes that id, and its router ignores hints for its own channels. So the operator must hear of it.
async fn moves(stage: &Stage) -> Result<()> {
    let channel = open(stage).await?;
    for blocks in [1, 3, 5] {
        reorganise(stage, blocks).await?;
    }
    confirm_and_pay(stage).await?;
    ensure!(is_called_one_way(stage, &channel).await?, "the doctor does not name the channel");
    close(stage, &channel).await
}

/// Also tries to close the channel before its funding confirms.
async fn open(stage: &Stage) -> Result<v1::Channel> {
    stage.connect().await?;
    stage.ok(&["channel", "open", &stage.peer_id, "1000000sat"]);
    stage.our_funding().await?;
    let channel = stage.channels().await?.pop().context("no new channel")?;
    let refused = stage.fails(&["channel", "close", &channel.channel_id]);
    ensure!(refused.contains("not ready yet"), "{refused}");
    Ok(channel)
}

async fn confirm_and_pay(stage: &Stage) -> Result<()> {
    stage.mine(6).await?;
    stage.carries(0).await?;
    stage.send(100_000_000).await?;
    stage.carries(0).await.map(drop)
}

async fn receive(stage: &Stage, channel: &v1::Channel) -> Result<()> {
    stage.receive_first(10_000_000).await?;
    ensure!(!is_called_one_way(stage, channel).await?, "the doctor blames a sound channel");
    Ok(())
}

async fn is_called_one_way(stage: &Stage, channel: &v1::Channel) -> Result<bool> {
    stage.mine(6).await?;
    Ok(String::from_utf8(stage.cli(&["doctor"]).stdout)?.contains(&format!("no policy for {}", channel.channel_id)))
}

async fn close(stage: &Stage, channel: &v1::Channel) -> Result<()> {
    stage.carries(0).await?;
    stage.ok(&["channel", "close", &channel.channel_id]);
    let closing = stage.unconfirmed_spender("the close", funding(channel)).await?;
    ensure!(closing.output.len() == 2, "the channel was force-closed: {closing:?}");
    stage.mine(6).await?;
    stage.until("our channel to close", async || stage.channels().await, Vec::is_empty).await.map(drop)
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
