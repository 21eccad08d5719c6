//! Force-closes with HTLCs in flight, and a breach. Alice is an `ldk-node` behind the peer, and holds our payments.

use std::fs;

use anyhow::{Result, ensure};
use bitcoin::Transaction;
use holdfast_local::process::Launch;
use holdfast_proto::node::v1::{self, PaymentStatus};
use holdfast_softhsm_tests::onchain::{ANCHOR_SAT, Ledger, output_of};

use crate::{
    peer::Kind,
    stage::{Side, Stage, funding},
};

const INCOMING_SAT: u64 = 41_000;

pub async fn p2_held_htlcs_settle_on_chain(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &["alice"]).await?;
    stage.step("the peer opens with alice", stage.open_beyond(stage.alice(), false)).await?;
    stage.step("the peer force-closes", force_close(stage, Side::Theirs)).await?;
    stage.step("we force-close", force_close(stage, Side::Ours)).await?;
    stage.check_journal(&[])
}

/// Three HTLCs go on chain. We claim one, the peer claims one, and one times out.
async fn force_close(stage: &Stage, closer: Side) -> Result<()> {
    let alice = stage.alice();
    let channel = stage.open(Side::Ours).await?;
    stage.send(300_000_000).await?;
    stage.carries(0).await?;
    let (incoming, paying) = stage.peer_pays_held(INCOMING_SAT * 1000).await?;
    stage.held(&incoming).await?;
    let (claimed, expiring) = (stage.hold_ours(alice, 31_000).await?, stage.hold_ours(alice, 21_000).await?);
    stage.carries(3).await?;
    let since = stage.bitcoind().height().await?;

    let commitment = publish(stage, closer, &channel).await?;
    stage.mine(1).await?;
    stage.take(&incoming).await?;
    alice.claim(claimed.preimage, claimed.amount_sat * 1000).await?;
    alice.fail(expiring.hash).await?;
    let (claimed, expiring) = (claimed.hash.to_string(), expiring.hash.to_string());
    let ours = output_of(&commitment, INCOMING_SAT);
    let claims = async || Ok((stage.bitcoind().is_unspent(ours).await?, stage.payment(&claimed).await?.status()));
    // LND broadcasts its claim only at a further block.
    stage.mine_until("both claims", 1, 100, claims, |seen| *seen == (false, PaymentStatus::Succeeded)).await?;
    stage.mine(6).await?;
    paying.succeeds().await?;

    // The expiry is some 200 blocks away.
    let status = async || Ok(stage.payment(&expiring).await?.status());
    stage.mine_until("our payment to time out", 24, 720, status, |status| *status == PaymentStatus::Failed).await?;
    sweep(stage).await?;
    let deposit = stage.ended(&incoming).await?;
    ensure!(deposit.status() == PaymentStatus::Succeeded, "our claim has not collected {deposit:?}");
    // Only the peer's anchor, its balance and the HTLC that it has claimed are not ours.
    let ledger = Ledger::read(stage, &[&commitment], &[], &stage.utxos().await?, since).await?;
    let outputs = ledger.outputs(&commitment);
    let ours = outputs.iter().filter(|(_, taker)| *taker == Some(true)).map(|(output, _)| output.value.to_sat());
    let mut ours: Vec<_> = ours.filter(|sat| *sat != ANCHOR_SAT).collect();
    ours.sort_unstable();
    ensure!(
        matches!(ours[..], [21_000..22_000, INCOMING_SAT, 1_600_000..1_700_000]),
        "we have taken {ours:?} of {outputs:?}"
    );
    Ok(())
}

/// Only the closer's commitment reaches the mempool, because the other side is stopped meanwhile.
async fn publish(stage: &Stage, closer: Side, channel: &v1::Channel) -> Result<Transaction> {
    if closer == Side::Ours {
        stage.peer.daemon().process.freeze()?;
        stage.force_close(channel).await?;
    } else {
        stage.stop_replicas()?;
        stage.peer.close(funding(channel), true)?;
    }
    let commitment = stage.winning_spender("the commitment", funding(channel)).await?;
    stage.bitcoind().mine(1).await?;
    match closer {
        Side::Ours => stage.peer.daemon().process.thaw()?,
        Side::Theirs => stage.start_replicas().await?,
    }
    Ok(commitment)
}

/// Mines until our wallet has all that the closed channels owe us. Eclair makes us wait 720 blocks.
async fn sweep(stage: &Stage) -> Result<()> {
    stage.mine(24).await?;
    let is_swept = |it: &v1::GetBalanceResponse| it.lightning_sat + it.closing_sat + it.onchain_pending_sat == 0;
    stage.mine_until("our coins to be in the wallet", 24, 1800, async || stage.balance().await, is_swept).await
}

pub async fn p6_a_breach_is_punished(kind: Kind) -> Result<()> {
    let stage = &Stage::start(kind, &[]).await?;
    let channel = stage.step("the peer opens", stage.open(Side::Theirs)).await?;
    stage.step("a breach with an HTLC", breach(stage, &channel)).await?;
    stage.check_journal(&[])
}

/// The peer's operator restores an old copy of its folder, and force-closes while our replicas are stopped.
async fn breach(stage: &Stage, channel: &v1::Channel) -> Result<()> {
    let (daemon, old) = (stage.peer.daemon(), stage.folder().join("peer-of-old"));
    stage.receive(100_000_000).await?;
    let (held, _) = stage.peer_pays_held(INCOMING_SAT * 1000).await?;
    stage.held(&held).await?;
    stage.carries(1).await?;
    daemon.stop()?;
    Launch::new("cp", ["-a".to_owned(), daemon.home.display().to_string(), old.display().to_string()]).run()?;
    stage.start_peer().await?;
    stage.connect().await?;
    stage.carries(1).await?;
    stage.take(&held).await?;
    stage.carries(0).await?;
    stage.receive(500_000_000).await?;
    stage.carries(0).await?;

    let since = stage.bitcoind().height().await?;
    stage.stop_replicas()?;
    daemon.stop()?;
    fs::remove_dir_all(&daemon.home)?;
    fs::rename(&old, &daemon.home)?;
    stage.start_peer().await?;
    stage.peer.close(funding(channel), true)?;
    let breach = stage.unconfirmed_spender("the breach", funding(channel)).await?;
    stage.bitcoind().mine(1).await?;
    stage.start_replicas().await?;
    stage.unconfirmed_spender("justice", output_of(&breach, INCOMING_SAT)).await?;
    sweep(stage).await?;

    let ledger = Ledger::read(stage, &[&breach], &[], &stage.utxos().await?, since).await?;
    let outputs = ledger.outputs(&breach);
    let taken = outputs.iter().filter(|(output, taker)| output.value.to_sat() != ANCHOR_SAT && *taker == Some(true));
    ensure!(taken.count() == 3, "we must take both balances and the HTLC: {outputs:?}");
    Ok(())
}
