//! Either side closes a channel that either side has opened, and our wallet gets our share.

use anyhow::{Result, ensure};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::onchain::outpoint;

use crate::{
    peer::Kind,
    stage::{CAPACITY_SAT, Side, Stage, funding},
};

pub async fn p4_cooperative_closes_pay_out(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &[]).await?;
    stage.step("the peer closes its unused channel", close(stage, Side::Theirs, Side::Theirs, 0, None)).await?;
    stage.step("we close our unused channel", close(stage, Side::Ours, Side::Ours, 0, None)).await?;
    for opener in [Side::Theirs, Side::Ours] {
        for closer in [Side::Theirs, Side::Ours] {
            let name = format!("opener: {opener:?}, closer: {closer:?}");
            stage.step(&name, close(stage, opener, closer, 300_000, None)).await?;
        }
        let name = format!("opener: {opener:?}, and we want a high fee");
        stage.step(&name, close(stage, opener, Side::Ours, 300_000, Some(40.0))).await?;
    }
    // LND repeats the final `closing_signed`, when LDK has already forgotten the channel.
    let harmless: &[&str] = if kind == Kind::Lnd { &["No such channel"] } else { &[] };
    stage.step("no complaints", stage.nobody_complained_except(harmless)).await
}

/// The opener pays `paid_sat` to the other side first.
async fn close(
    stage: &Stage,
    opener: Side,
    closer: Side,
    paid_sat: u64,
    fee_rate_sat_per_vb: Option<f64>,
) -> Result<()> {
    let channel = stage.open(opener).await?;
    if paid_sat > 0 {
        match opener {
            Side::Ours => stage.send(paid_sat * 1000).await?,
            Side::Theirs => stage.receive(paid_sat * 1000).await?,
        };
        stage.carries(0).await?;
    }
    if closer == Side::Ours {
        let request = v1::CloseChannelRequest {
            channel_id: channel.channel_id.clone(),
            fee_rate_sat_per_vb,
            ..Default::default()
        };
        stage.api().await?.close_channel(request).await?;
    } else {
        stage.peer.close(funding(&channel), false)?;
    }
    let close = stage.unconfirmed_spender("the close", funding(&channel)).await?;
    // A commitment hides its number in the lock time.
    ensure!(close.lock_time.to_consensus_u32() >> 24 != 0x20, "the channel was force-closed: {close:?}");
    stage.until("our channel to close", async || stage.channels().await, Vec::is_empty).await?;
    stage.mine(6).await?;
    ensure!(!stage.bitcoind().is_unspent(funding(&channel)).await?, "the close has not confirmed");

    let fee_sat = CAPACITY_SAT - close.output.iter().map(|output| output.value.to_sat()).sum::<u64>();
    ensure!(
        opener == Side::Theirs
            || fee_sat as f64 >= fee_rate_sat_per_vb.unwrap_or(0.0) * close.weight().to_wu() as f64 / 4.0,
        "{fee_sat} sat"
    );
    let share_sat = if opener == Side::Ours { CAPACITY_SAT - paid_sat - fee_sat } else { paid_sat };
    let paid_out = async || {
        let coins = stage.utxos().await?.into_iter();
        let coins = coins.filter(|coin| outpoint(&coin.outpoint).is_ok_and(|coin| coin.txid == close.compute_txid()));
        Ok(coins.map(|coin| coin.amount_sat.unsigned_abs()).sum::<u64>())
    };
    stage.until(&format!("{share_sat} sat in our wallet"), paid_out, |sat| *sat == share_sat).await?;
    stage.until("the peer's channel to close", async || stage.peer.channels(), Vec::is_empty).await.map(drop)
}
