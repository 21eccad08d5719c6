//! An exchange's wallet: many small deposits, and payments in batches.

use anyhow::{Context, Result};
use bitcoin::{Address, Amount, Network, ScriptBuf};
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{
    PROMPT, Scene, add_to_configuration,
    onchain::outpoint,
    rest::{Rest, text},
};
use serde_json::json;

/// Confirms `count` deposits. A PSBT has the whole transaction of each coin, so these stay small.
pub async fn deposit_many(scene: &Scene, count: usize, sat: u64) -> Result<()> {
    let address: Address<_> = scene.ok(&["address"])["address"].as_str().context("an address")?.parse()?;
    for batch in vec![(address.assume_checked(), Amount::from_sat(sat)); count].chunks(75) {
        scene.bitcoind().pay(batch).await?;
    }
    scene.mine(1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_small_coins_fund_a_channel_once_they_are_merged() {
    let scene =
        Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await.unwrap();
    scene.fund_all(1, Amount::from_sat(100_000)).await.unwrap();
    deposit_many(&scene, 1650, 3000).await.unwrap();
    let peer = format!("{}@{}", scene.alice().node_id(), scene.alice().address());
    let refused = scene.fails(&["channel", "open", &peer, "4450000sat", "--fee-rate", "1.1"]);
    assert!(refused.contains("holdfast wallet consolidate"), "{refused}");
    let merge = ["wallet", "consolidate", "--fee-rate", "2", "--max-coins", "100", "--idempotency-key", "k"];
    assert!(scene.fails(&[&merge[..], &["--max-fee", "13000sat"]].concat()).contains("13684sat"));
    assert_eq!(scene.balance().await.unwrap().onchain_spendable_sat, 5_050_000);

    let merged = scene.ok(&merge);
    let tx = scene.unconfirmed(text(&merged["txid"]).parse().unwrap()).await.unwrap();
    assert_eq!((tx.input.len(), tx.output[0].value.to_sat()), (100, 300_000 - 13_684));
    let unordered = scene.signer().metric("fees_today_sat").await.unwrap();
    assert_eq!(unordered, Some(0.0), "the order pays the fee");
    scene.mine(1).await.unwrap();

    add_to_configuration(scene.replicas()[0].configuration(), "[wallet]\nconsolidate_up_to_sat_per_vb = 5\n").unwrap();
    scene.restart_replicas().await.unwrap();
    assert_eq!(scene.ok(&merge), merged);
    let is_built = async || {
        let merged = scene.utxos().await?.into_iter().find(|coin| coin.block_height.is_none());
        Ok(Probe::some(merged, || "all coins are confirmed".into()))
    };
    let coin = scene.wait_for("the node's own consolidation", PROMPT, is_built).await.unwrap();
    assert_eq!(scene.unconfirmed(outpoint(&coin.outpoint).unwrap().txid).await.unwrap().input.len(), 500);
    scene.mine(1).await.unwrap();

    let opened = scene.ok(&["channel", "open", &peer, "1300000sat"]);
    let funding = outpoint(text(&opened["funding_outpoint"])).unwrap();
    assert!(scene.unconfirmed(funding.txid).await.unwrap().input.len() <= 2);
    let refused = scene.fails(&["channel", "close", opened["channel_id"].as_str().unwrap()]);
    assert!(refused.contains("not ready yet"), "{refused}");
    scene.mine(6).await.unwrap();
    scene.channels_usable(1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p4_a_thousand_payees_of_a_spreadsheet_are_paid_at_the_quoted_fee() {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await.unwrap();
    deposit_many(&scene, 3, 4_000_000).await.unwrap();
    let payee = |sat: u64| Address::p2wsh(&ScriptBuf::from_bytes(sat.to_be_bytes().into()), Network::Regtest);
    let rows: Vec<_> = (10_000..11_000).map(|sat| format!("{};0,{sat:08}\r\n", payee(sat))).collect();
    let file = scene.folder().join("payees.csv");
    std::fs::write(&file, format!("\u{feff}Address;Amount (BTC)\r\n{}", rows.concat())).unwrap();
    let [quote, sent] = ["quote", "send-many"]
        .map(|verb| scene.ok(&["wallet", verb, "--csv", file.to_str().unwrap(), "--fee-rate", "2"]));
    let tx = scene.unconfirmed(text(&sent["txid"]).parse().unwrap()).await.unwrap();
    let paid = tx.output.iter().filter(|output| output.script_pubkey == payee(output.value.to_sat()).script_pubkey());
    assert_eq!(paid.count(), 1000);
    let fee_sat = 12_000_000 - tx.output.iter().map(|output| output.value.to_sat()).sum::<u64>();
    assert_eq!([quote["fee_sat"].as_u64(), sent["fee_sat"].as_u64()], [Some(fee_sat); 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withdrawal_that_exceeds_the_fee_budget_goes_out_in_the_parts_that_its_refusal_names() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await?;
    deposit_many(&scene, 75, 1_000_000).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let client = Rest::with_role(&gateway, "spend", &[])?;
    let payee = Address::p2wsh(&ScriptBuf::new(), Network::Regtest).to_string();
    let request = |sat: u64| json!({ "addr": payee, "amount": sat, "sat_per_vbyte": 900 });
    let mut left_sat = 60_000_000;
    let refusal = client.call("POST /v1/transactions", request(left_sat)).await?.1.to_string();
    let advice = refusal.split_once("parts of at most ").and_then(|(_, rest)| rest.split_once("sat"));
    let most_sat: u64 = advice.with_context(|| refusal.clone())?.0.replace('_', "").parse()?;
    while left_sat > 0 {
        client.ok("POST /v1/transactions", request(left_sat.min(most_sat))).await?;
        left_sat = left_sat.saturating_sub(most_sat);
    }
    assert_eq!(scene.signer().metric("fees_today_sat").await?, Some(0.0), "the orders pay all fees");
    Ok(())
}
