//! Postgres is restored from an old backup. The signer knows that, so the node moves no money until a newer copy is back
//! or an operator accepts the loss.

use std::process::Output;

use anyhow::Result;
use base64::{Engine, engine::general_purpose::STANDARD};
use bitcoin::{Address, Amount};
use holdfast_local::{Deployment, Probe, web};
use holdfast_proto::node::v1::{self, ChannelState};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    coins::scan,
    onchain::outpoint,
    rest::{Rest, text},
};
use serde_json::json;
use tonic::Code;

/// More than a wallet watches beyond the last address that it has given out.
const ADDRESSES: i32 = 40;
const DEPOSIT_SAT: i64 = 77_000;

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_database_from_an_old_backup_pays_nothing_twice_and_finds_every_coin() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    scene.stop_replicas().unwrap();
    let old = scene.postgres().back_up().await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.channels_usable(2).await.unwrap();

    // The backup lacks a payment to alice, a withdrawal, some addresses and a deposit. Bob's channel does not move.
    scene.pay(&alice.invoice(50_000_000, "after the backup").await.unwrap()).await.unwrap();
    let payee = bob.new_address().await.unwrap().to_string();
    let send = ["wallet", "send", &payee, "200000sat", "--idempotency-key", "withdrawal-7"];
    let sent = scene.ok(&send);
    let mut last = v1::WalletAddress::default();
    for _ in 0..ADDRESSES {
        let (_, mut client) = scene.leader().await.unwrap();
        last = client.new_address(v1::NewAddressRequest::default()).await.unwrap().into_inner();
    }
    let customer = last.address.parse::<Address<_>>().unwrap().assume_checked();
    scene.bitcoind().pay(&[(customer, Amount::from_sat(DEPOSIT_SAT as u64))]).await.unwrap();
    scene.unconfirmed_spender("the withdrawal", first_input(&sent["transaction"])).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.in_flight(0).await.unwrap();
    let (before, with_alice) = (scene.balance().await.unwrap(), scene.channel_with(alice).await.unwrap());

    scene.stop_replicas().unwrap();
    let newest = scene.postgres().restore(&old).await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.connected_peer(alice.node_id()).await.unwrap();
    assert!(scene.info().await.unwrap().database_behind.contains("has lost commits"));
    let metrics = web::get(&scene.leader().await.unwrap().0.health(), "/metrics").await.unwrap().body;
    assert_eq!(web::metric(&metrics, "holdfast_database_behind"), Some(1.0));
    let pay = ["pay", &bob.invoice(1000, "held").await.unwrap()];
    let open = ["channel", "open", &bob.node_id().to_string(), "100000sat"];
    for (command, exit) in [(&send[..], 75), (&["address"], 77), (&pay, 75), (&open, 75)] {
        let Output { status, stderr, .. } = scene.cli(command);
        let said = String::from_utf8_lossy(&stderr);
        assert!(status.code() == Some(exit) && said.contains("database-behind"), "{command:?}: {said}");
    }
    let channels = scene.channels().await.unwrap();
    let shown: Vec<_> = channels.iter().map(|channel| (channel.state(), channel.outbound_msat)).collect();
    assert_eq!(shown, [(ChannelState::Suspended, 0); 2]);
    assert_eq!(scene.balance().await.unwrap().onchain_confirmed_sat, before.onchain_confirmed_sat);
    scene.wait_for("the deposit's row", PROMPT, async || has_deposit(&scene, &last.address).await).await.unwrap();

    // The old copy has harmed nothing, so the newest one continues.
    scene.stop_replicas().unwrap();
    let old = scene.postgres().restore(&newest).await.unwrap();
    scene.start_replicas().await.unwrap();
    scene.channels_usable(2).await.unwrap();
    assert_eq!((scene.ok(&send), scene.info().await.unwrap().database_behind), (sent.clone(), String::new()));
    assert_eq!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"], false);
    // Only a new block makes `synced` wait for the leader's broadcasts. An empty one leaves them in the mempool.
    scene.bitcoind().mine_empty(1).await.unwrap();
    scene.synced().await.unwrap();
    assert!(scene.bitcoind().mempool().await.unwrap().is_empty(), "nothing may be broadcast");

    // Without a newer copy, the operator gives up the channel that has moved on, and keeps the other.
    scene.stop_replicas().unwrap();
    scene.postgres().restore(&old).await.unwrap();
    scene.start_replicas().await.unwrap();
    assert_eq!(scene.ok(&["database", "accept-loss", "--yes"])["was_behind"], true);
    assert_eq!(scene.ok(&["address"])["index"], last.index + 1);
    assert_eq!(scene.ok(&send)["txid"], sent["txid"]);
    let funding = outpoint(&with_alice.funding_outpoint).unwrap();
    let commitment = scene.unconfirmed_spender("alice's commitment", funding).await.unwrap();
    scene.take_over().await.unwrap();
    scene.channels_usable(1).await.unwrap();
    let receivable_msat = scene.balance().await.unwrap().lightning_inbound_msat;
    scene.receive(bob, receivable_msat.unsigned_abs()).await.unwrap();
    scene.in_flight(0).await.unwrap();
    assert_eq!(bob.closed(), [""; 0]);

    let in_wallet = before.onchain_confirmed_sat;
    scene.mine_until_swept(3, |balance| balance.onchain_confirmed_sat > in_wallet).await.unwrap();
    let after = scene.balance().await.unwrap();
    // We opened the channel, so we pay for its commitment, for the anchors and for our sweep.
    let fees = (in_wallet + before.lightning_sat + receivable_msat / 1000)
        - (after.onchain_confirmed_sat + after.lightning_sat);
    assert!((0..5000).contains(&fees), "{fees} sat are missing after {commitment:?}");
    let metrics = web::get(&scene.signer().health(), "/metrics").await.unwrap().body;
    let refusals = web::metric(&metrics, "holdfast_signer_refusals_total{rule=\"holder-revoked\"}");
    assert_eq!(refusals.unwrap_or(0.0), 0.0, "the node has tried to publish a revoked state");
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_second_restore_holds_a_withdrawal_as_the_first_did() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["bob"]).durable(false)).await?;
    scene.fund_all(2, Amount::from_sat(1_000_000)).await?;
    let payee = scene.bob().new_address().await?.to_string();
    for key in ["first", "second"] {
        scene.stop_replicas()?;
        let old = scene.postgres().back_up().await?;
        scene.start_replicas().await?;
        let send = ["wallet", "send", &payee, "200000sat", "--idempotency-key", key];
        let sent = scene.ok(&send);
        scene.unconfirmed_spender("the withdrawal", first_input(&sent["transaction"])).await?;
        scene.mine(1).await?;

        scene.stop_replicas()?;
        scene.postgres().restore(&old).await?;
        scene.start_replicas().await?;
        let said = scene.fails(&send);
        assert!(said.contains("database-behind"), "{key}: {said}");
        scene.ok(&["database", "accept-loss", "--yes"]);
        assert_eq!(scene.ok(&send)["txid"], sent["txid"]);
        scene.ok(&["database", "decide", "--rest", "--failed"]);
    }
    Ok(())
}

/// The wallet has one coin, so a new withdrawal would take that of the lost one, which the mempool has dropped.
#[tokio::test(flavor = "multi_thread")]
async fn p6_one_output_never_counts_for_a_lost_withdrawal_and_an_equal_new_one() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["bob"]).durable(false)).await?;
    scene.fund_all(1, Amount::from_sat(1_000_000)).await?;
    let payee = scene.bob().new_address().await?.to_string();
    let send = |key| ["wallet", "send", &payee, "100000sat", "--idempotency-key", key];
    let lose = async |key| {
        scene.stop_replicas()?;
        let old = scene.postgres().back_up().await?;
        scene.start_replicas().await?;
        scene.unconfirmed(text(&scene.ok(&send(key))["txid"]).parse()?).await?;
        scene.stop_replicas()?;
        scene.bitcoind().forget_mempool().await?;
        scene.postgres().restore(&old).await?;
        scene.start_replicas().await?;
        anyhow::Ok(scene.ok(&["database", "accept-loss", "--yes"]))
    };
    let pay = async |key| scene.confirm(&[text(&scene.ok(&send(key))["txid"]).parse()?]).await;
    let is_in_doubt = |key| scene.cli(&send(key)).status.code() == Some(75);

    lose("lost").await?;
    assert!(is_in_doubt("new"));
    pay("lost").await?;
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    pay("new").await?;

    // This one is repeated too late.
    lose("forgotten").await?;
    scene.ok(&["database", "decide", "--rest", "--failed"]);
    pay("rival").await?;
    assert!(is_in_doubt("forgotten"), "its rival's output counts for it too");
    let paid = scan(scene.bitcoind(), json!([format!("addr({payee})")])).await?;
    assert_eq!(paid["unspents"].as_array().map(Vec::len), Some(3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_an_open_that_a_restore_has_lost_funds_no_second_channel() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["bob"]).durable(false)).await?;
    scene.fund_all(3, Amount::from_sat(1_000_000)).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    let peer = format!("{}@{}", scene.bob().node_id(), scene.bob().address());
    let open = |key| ["channel", "open", &peer, "500000sat", "--idempotency-key", key];
    let funding = outpoint(text(&scene.ok(&open("lost"))["funding_outpoint"]))?.txid;
    scene.confirm(&[funding]).await?;

    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;
    scene.ok(&["database", "accept-loss", "--yes"]);
    let Output { status, stderr, .. } = scene.cli(&open("lost"));
    let said = String::from_utf8_lossy(&stderr);
    assert!(status.code() == Some(75) && said.contains(&funding.to_string()), "{said}");
    assert_eq!(scene.channels().await?, []);
    scene.ok(&open("new"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_held_node_refuses_no_spending_call_on_any_interface() -> Result<()> {
    let builder = Deployment::builder().replicas(1).counterparties(&["bob"]).admin_gateways();
    let scene = Scene::start(builder.durable(false)).await?;
    let bob = scene.bob();
    scene.fund_all(2, Amount::from_sat(1_000_000)).await?;
    scene.stop_replicas()?;
    let old = scene.postgres().back_up().await?;
    scene.start_replicas().await?;
    let payees = [bob.new_address().await?.to_string(), bob.new_address().await?.to_string()];
    let payouts = payees.each_ref().map(|payee| format!("{payee}=50000sat"));
    let batch = ["wallet", "send-many", &payouts[0], &payouts[1], "--idempotency-key", "batch"];
    let sent = scene.ok(&batch);
    scene.stop_replicas()?;
    scene.postgres().restore(&old).await?;
    scene.start_replicas().await?;

    let bump = ["wallet", "bump", text(&sent["txid"]), "--fee-rate", "9"];
    for command in [&batch[..], &bump, &["wallet", "consolidate"]] {
        let Output { status, stderr, .. } = scene.cli(command);
        let said = String::from_utf8_lossy(&stderr);
        assert!(status.code() == Some(75) && said.contains("database-behind"), "{command:?}: {said}");
    }
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "admin", &[])?;
    let invoice = bob.invoice(1000, "held").await?;
    let peer = bob.node_id();
    let channel = json!({ "node_pubkey": STANDARD.encode(peer.serialize()), "local_funding_amount": 100_000 });
    for (route, request) in [
        ("POST /v1/transactions", json!({ "addr": payees[0], "amount": 50_000 })),
        ("POST /v1/transactions/many", json!({ "AddrToAmount": { &payees[0]: 50_000, &payees[1]: 50_000 } })),
        ("POST /v2/router/send", json!({ "payment_request": invoice })),
        ("POST /v1/channels/transactions", json!({ "payment_request": invoice })),
        ("POST /v1/channels", channel.clone()),
        ("POST /v1/channels/batch", json!({ "channels": [channel] })),
    ] {
        let (_, answer) = rest.call(route, request).await?;
        // A stream wraps its error.
        let error = answer.get("error").unwrap_or(&answer);
        let is_doubt = error["code"] == Code::Internal as i32 && text(&error["message"]).contains("database-behind");
        assert!(is_doubt, "{route}: {answer}");
    }
    Ok(())
}

fn first_input(transaction: &serde_json::Value) -> bitcoin::OutPoint {
    let hex = transaction.as_str().unwrap();
    bitcoin::consensus::encode::deserialize_hex::<bitcoin::Transaction>(hex).unwrap().input[0].previous_output
}

async fn has_deposit(scene: &Scene, address: &str) -> Result<Probe<()>> {
    let query = "SELECT amount_sat FROM holdfast_public.deposits WHERE address = $1 AND label = 'owner-lost'";
    let rows = scene.postgres().client().await?.query(query, &[&address]).await?;
    let amounts: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
    Ok(Probe::when(amounts == [DEPOSIT_SAT], (), || format!("{amounts:?}")))
}
