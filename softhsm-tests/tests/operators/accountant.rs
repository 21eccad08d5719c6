//! An accountant matches a month of the node's work from the exported ledger alone.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, ensure};
use bitcoin::Amount;
use holdfast_local::Probe;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::outpoint,
    rest::{number, text},
};
use serde_json::Value;

type Row = HashMap<String, String>;

#[tokio::test(flavor = "multi_thread")]
async fn each_withdrawal_of_a_month_with_a_restore_is_matched_by_its_key() -> Result<()> {
    let scene = Scene::start(Scene::builder().replicas(1).default_allowance()).await?.open_channels().await?;
    let (alice, bob) = (scene.alice(), scene.bob());
    let (to_alice, to_bob) = (scene.channel_with(alice).await?, scene.channel_with(bob).await?);

    // The peers have no channel with each other yet, so we forward this.
    scene.settle(bob, &alice.invoice(5_000_000, "a forward").await?).await?;
    scene.open_channel_between(alice, bob, 1_000_000).await?;
    let (own, last) = (scene.invoice(30_000_000, "a rebalance").await?.invoice, bob.node_id().to_string());
    let has_moved = async || {
        let route = ["--first-channel", to_alice.channel_id.as_str(), "--last-node", last.as_str()];
        let output = scene.cli(&[&["pay", own.as_str(), "--retry-for", "1s"][..], &route].concat());
        Ok(Probe::when(output.status.success(), output.stdout, || String::from_utf8_lossy(&output.stderr).into()))
    };
    let moved: Value = serde_json::from_slice(&scene.wait_for("a route to ourselves", 3 * PROMPT, has_moved).await?)?;
    scene.whole_payment(text(&moved["payment_id"])).await?;

    let paid = scene.ok(&["pay", &alice.invoice(7_000_000, "tea").await?, "--idempotency-key", "payout-1"]);
    scene.whole_payment(text(&paid["payment_id"])).await?;
    let address = alice.new_address().await?.to_string();
    let sent = scene.ok(&["wallet", "send", &address, "60000sat", "--label", "rent", "--idempotency-key", "payout-2"]);
    scene.unconfirmed(text(&sent["txid"]).parse()?).await?;
    scene.fund_all(1, Amount::from_sat(80_000)).await?;
    scene.mine(1).await?;
    scene.in_flight(0).await?;

    // The backup lacks a deposit from bob, and a withdrawal to alice.
    let deposit = scene.invoice(40_000_000, "a deposit").await?;
    scene.stop_replicas()?;
    let backup = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    let is_back = async || {
        let theirs = [alice, bob].map(|peer| peer.channels().iter().all(|channel| channel.is_usable));
        let ours = scene.channels().await?.iter().all(|channel| channel.usable);
        Ok(Probe::when(ours && theirs == [true; 2], (), || format!("usable are ours: {ours}, theirs: {theirs:?}")))
    };
    scene.wait_for("all three channels to be usable", 3 * PROMPT, is_back).await?;
    scene.settle(bob, &deposit.invoice).await?;
    let lost = scene.ok(&["pay", &alice.invoice(20_000_000, "milk").await?, "--idempotency-key", "payout-3"]);
    scene.whole_payment(text(&lost["payment_id"])).await?;
    scene.in_flight(0).await?;
    // Answers when the signer knows how far the database has come.
    scene.ok(&["address"]);
    scene.stop_replicas()?;
    scene.postgres().restore(&backup).await?;
    scene.start_replicas().await?;
    scene.ok(&["database", "accept-loss", "--yes"]);
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    let mut closes = Vec::new();
    for channel in [&to_alice, &to_bob] {
        let close = scene.unconfirmed_spender("the peer's close", outpoint(&channel.funding_outpoint)?).await?;
        closes.push(close.compute_txid());
    }
    scene.confirm(&closes).await?;
    scene.mine_until_swept(6, |balance| balance.lightning_sat == 0).await?;

    let is_booked = async || {
        let check = scene.ledger_is_equal().await?;
        let is_over = check.accounts.iter().all(|account| account.held_msat.is_some());
        Ok(Probe::when(is_over, check.unexplained_close_msat, || format!("{check:#?}")))
    };
    let unexplained_msat = scene.mine_until("both closes to be settled", 1, 12, is_booked).await?;
    let rows = export(&scene)?;
    ensure!(unexplained_msat == 0, "{rows:#?}");
    let sum_msat = |fits: &dyn Fn(&Row) -> bool| rows.iter().filter(|row| fits(row)).map(change_msat).sum::<i64>();

    let mut withdrawals = BTreeMap::<&str, i64>::new();
    for row in rows.iter().filter(|row| ["sent", "withdrawal"].contains(&&*row["kind"]) && row["rebalance"] == "false")
    {
        *withdrawals.entry(&row["idempotency_key"]).or_default() -= change_msat(row);
    }
    // The scene's own payments, which gave alice her share, have other keys or none.
    let payouts =
        Vec::from_iter(withdrawals.iter().filter(|(key, _)| key.starts_with("payout-")).map(|(_, msat)| *msat));
    assert_eq!(payouts, [7_000_000, 60_000_000, 20_000_000], "{rows:#?}");
    assert_eq!(withdrawals.values().sum::<i64>(), 87_000_000 + 450_000_000, "{rows:#?}");

    assert_eq!(sum_msat(&|row| row["rebalance"] == "true"), -number(&moved["fee_msat"]), "{rows:#?}");
    assert_eq!(sum_msat(&|row| row["reference"] == deposit.payment_hash), 40_000_000, "{rows:#?}");
    assert_eq!(sum_msat(&|row| row["kind"] == "withdrawal" && row["label"] == "rent"), -60_000_000, "{rows:#?}");
    assert_eq!(sum_msat(&|row| row["kind"] == "deposit"), 10_080_000_000, "{rows:#?}");
    ensure!(sum_msat(&|row| row["kind"] == "forward-fee") > 0, "{rows:#?}");
    ensure!(sum_msat(&|row| row["kind"] == "chain-fee" && row["txid"] == closes[0].to_string()) < 0, "{rows:#?}");
    // Each commitment rounds our share to satoshi.
    let mut rest = rows.iter().filter(|row| ["lost", "penalty", "recovery"].contains(&&*row["kind"]));
    ensure!(rest.all(|row| change_msat(row).abs() < 2000), "{rows:#?}");
    Ok(())
}

/// No cell of this test has a comma.
fn export(scene: &Scene) -> Result<Vec<Row>> {
    let output = scene.holdfast(&["ledger", "export", "--details"]).output()?;
    ensure!(output.status.success(), "{output:?}");
    let file = String::from_utf8(output.stdout)?;
    let mut lines = file.lines().map(|line| Vec::from_iter(line.split(',').map(str::to_owned)));
    let header = lines.next().context("a header")?;
    Ok(lines.map(|cells| header.iter().cloned().zip(cells).collect()).collect())
}

fn change_msat(row: &Row) -> i64 {
    row["change_msat"].parse().unwrap()
}
