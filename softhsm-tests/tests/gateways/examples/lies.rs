//! A fake replica invents deposits. It has the real node's proofs, and mines nothing.

use std::time::SystemTime;

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Txid};
use holdfast_local::Probe;
use holdfast_proto::node::v1::{
    self,
    EventKind::{DepositConfirmed, PaymentSucceeded},
    event::Subject,
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number},
};
use serde_json::json;

use super::Exchange;
use crate::gateways::{receipts::Liar, tracking::hash};

/// The fake's events begin far above the real ones.
const FIRST_SEQUENCE: i64 = 1_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn the_python_back_end_credits_no_invented_deposit() -> Result<()> {
    let exchange = Exchange::start("python").await?;
    let Exchange { scene, gateway, events, .. } = &exchange;
    let rest = Rest::with_role(gateway, "read", &[])?;
    let address = exchange.ask("POST /addresses", json!({ "customer": "ben" }), "address").await?;
    let invoice =
        exchange.ask("POST /invoices", json!({ "customer": "ann", "amount_msat": "5000000" }), "invoice").await?;
    gateway.stop()?;
    let deep = deposit(scene, &address, 30_000, 6).await?;
    let young = deposit(scene, &address, 70_000, 1).await?;
    a_takeover_and_a_rescan_store_a_lost_proof(scene, deep.block_height).await?;

    let proofs = proofs(scene, [&deep, &young]).await?;
    let v1::SignedTip { block_height, block_hash, .. } = proofs.tip.clone().context("no tip")?;
    let request = v1::GetBlockHeadersRequest { block_hash, block_height, header_count: 20 };
    let headers = scene.leader().await?.1.get_block_headers(request).await?.into_inner();
    let info = v1::GetInfoResponse { block_height: block_height + 100, ..scene.info().await? };
    let liar = Liar::replace_replicas(scene).await?;
    liar.says("prove_transactions", &proofs);
    liar.says("get_block_headers", &headers);
    liar.says("get_info", &info);
    gateway.start().await?;

    let unpaid = v1::Payment {
        payment_id: hash(&invoice).to_string(),
        payment_hash: hash(&invoice).to_string(),
        direction: v1::PaymentDirection::Inbound.into(),
        amount_msat: Some(5_000_000),
        ..Default::default()
    };
    let confirmed = |deposit| (DepositConfirmed, Subject::Deposit(deposit));
    let told = [
        (PaymentSucceeded, Subject::Payment(unpaid.clone())),
        (DepositConfirmed, Subject::Payment(unpaid)),
        confirmed(v1::DepositEvent { outpoint: format!("{}:0", "ab".repeat(32)), ..deep.clone() }),
        confirmed(v1::DepositEvent { outpoint: deep.outpoint.to_uppercase(), ..deep.clone() }),
        confirmed(v1::DepositEvent { amount_sat: 100_000_000, ..deep.clone() }),
        confirmed(young.clone()),
        confirmed(v1::DepositEvent { confirmations: 6, ..young.clone() }),
        confirmed(v1::DepositEvent { outpoint: young.outpoint.clone(), amount_sat: young.amount_sat, ..deep.clone() }),
        // Only the last one is true. Once it has arrived, the gateway has judged all others.
        confirmed(deep),
    ];
    let last = FIRST_SEQUENCE + i64::try_from(told.len())? - 1;
    liar.logs((FIRST_SEQUENCE..).zip(told).map(|(sequence, (kind, subject))| {
        let topic = if kind == PaymentSucceeded { v1::EventTopic::Payment } else { v1::EventTopic::Deposit };
        let commit_time = Some(SystemTime::now().into());
        v1::Event { sequence, topic: topic.into(), kind: kind.into(), subject: Some(subject), commit_time }
    }));
    let has_arrived = async || {
        let sequences = Vec::from_iter(events.lock().unwrap().iter().map(|it| number(&it["data"]["sequence"])));
        Ok(Probe::when(sequences.contains(&last), sequences.clone(), || format!("{sequences:?}")))
    };
    let sequences = scene.wait_for("the true deposit", 2 * PROMPT, has_arrived).await?;
    assert!(!sequences.iter().any(|it| (FIRST_SEQUENCE..last).contains(it)), "{sequences:?}");
    exchange.has_balance("ben", 30_000).await?;
    exchange.has_balance("ann", 0).await?;

    // LND's API counts confirmations up to the signed tip, whatever height the replica names.
    let v1::DepositEvent { outpoint, address, amount_sat, block_height, .. } = young;
    let utxos =
        vec![v1::Utxo { outpoint, address, amount_sat, block_height: Some(block_height), ..Default::default() }];
    liar.says("list_utxos", &v1::ListUtxosResponse { utxos, ..Default::default() });
    assert_eq!(number(&rest.get("/v1/utxos?min_confs=1&max_confs=9999").await?["utxos"][0]["confirmations"]), 1);
    Ok(())
}

/// Pays an address, mines so many blocks, and returns what a true event would say.
async fn deposit(scene: &Scene, address: &str, sat: u64, blocks: u32) -> Result<v1::DepositEvent> {
    let payee = address.parse::<Address<_>>()?.assume_checked();
    let txid: Txid = scene.bitcoind().pay(&[(payee, Amount::from_sat(sat))]).await?;
    scene.mine(blocks).await?;
    let request = v1::ListTransactionsRequest { txid: txid.to_string(), ..Default::default() };
    let listed = scene.leader().await?.1.list_transactions(request).await?.into_inner().transactions.pop();
    let listed = listed.context("the wallet lacks the deposit")?;
    let vout = listed.outputs.iter().position(|output| output.own).context("no output is the wallet's")?;
    Ok(v1::DepositEvent {
        outpoint: format!("{txid}:{vout}"),
        address: address.to_owned(),
        amount_sat: sat.try_into()?,
        confirmations: blocks.try_into()?,
        block_height: listed.block_height.context("it is not mined")?,
        block_hash: listed.block_hash,
        ..Default::default()
    })
}

/// A restore, an upgrade and a rollback all leave the table without some proofs. No gateway asks for this one.
async fn a_takeover_and_a_rescan_store_a_lost_proof(scene: &Scene, height: i32) -> Result<()> {
    scene.stop_replicas()?;
    let postgres = scene.postgres().client().await?;
    postgres.batch_execute("DELETE FROM holdfast.block_proofs").await?;
    scene.start_replicas().await?;
    let is_stored = async || {
        let rows = postgres.query("SELECT FROM holdfast.block_proofs WHERE height = $1", &[&i64::from(height)]).await?;
        Ok(Probe::when(rows.len() == 1, (), || "it is missing".into()))
    };
    scene.wait_for("the leader to store the proof", PROMPT, is_stored).await?;

    postgres.batch_execute("DELETE FROM holdfast.block_proofs").await?;
    scene.leader().await?;
    scene.ok(&["wallet", "rescan", &height.to_string()]);
    scene.wait_for("the proof of a rescanned block", PROMPT, is_stored).await
}

/// Returns the real leader's proofs, with a tip at the block of the last deposit.
async fn proofs(scene: &Scene, deposits: [&v1::DepositEvent; 2]) -> Result<v1::ProveTransactionsResponse> {
    let place = |deposit: &v1::DepositEvent| v1::MinedTransaction {
        txid: deposit.outpoint[..64].to_owned(),
        block_height: deposit.block_height,
        block_hash: deposit.block_hash.clone(),
    };
    let request = v1::ProveTransactionsRequest { transactions: deposits.map(place).into() };
    let are_complete = async || {
        let proofs = scene.leader().await?.1.prove_transactions(request.clone()).await?.into_inner();
        let has_tip = proofs.tip.as_ref().is_some_and(|tip| tip.block_hash == deposits[1].block_hash);
        Ok(Probe::when(has_tip && proofs.transactions.len() == 2, proofs, || "one is missing".into()))
    };
    scene.wait_for("the leader's proofs", PROMPT, are_complete).await
}
