//! Channels from and to a cold wallet, with a bound, orders and pins.

use std::fs;

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{Address, Amount, Network, Transaction};
use holdfast_local::{Counterparty, Deployment, Probe};
use holdfast_proto::node::v1::LedgerEntryKind;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    electrum::Electrum,
    onchain::outpoint,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};

const COLD_SAT: i64 = 100_000_000;
/// Two of them exceed the bound, so they need their orders.
const CAPACITY_SAT: i64 = 15_000_000;
const SMALL_SAT: i64 = 500_000;
const FEE_SAT: i64 = 1000;

#[tokio::test(flavor = "multi_thread")]
async fn a_cold_wallet_funds_channels_and_gets_closes_and_the_excess() -> Result<()> {
    let (scene, mut cold) = start().await?;
    a_takeover_before_the_psbt_ends_the_funding(&scene, &mut cold).await?;
    a_peer_that_gives_up_stops_the_signed_transaction(&scene, &mut cold).await?;
    let channel = two_channels_outlast_a_takeover(&scene, &mut cold).await?;
    let cold_sat = lnds_calls_open_four_more(&scene, &mut cold).await?;
    scene.mine(6).await?;
    scene.channels_usable(6).await?;
    let funded_sat = 2 * (CAPACITY_SAT + SMALL_SAT);
    assert_eq!(cold_sat, COLD_SAT - funded_sat - 2 * FEE_SAT);
    assert_eq!(scene.balance().await?.closing_sat, 0);

    let own = text(&scene.ok(&["address"])["address"]).to_owned();
    let declined = scene.fails(&["channel", "close", &channel, "--to", &own]);
    assert!(declined.contains("name no address"), "{declined}");
    let close = ["channel", "close", &channel, "--to", "cold"];
    let funding = outpoint(text(&scene.ok(&close)["funding_outpoint"]))?;
    let closing = scene.unconfirmed_spender("the close", funding).await?;
    scene.ok(&close);
    let closed_sat = paid_sat(&closing, &cold.ask("address", json!(0))?);
    assert!(closed_sat > CAPACITY_SAT - 10_000, "{closing:?}");

    scene.fund_all(1, Amount::from_sat(50_000_000)).await?;
    let next = cold.ask("address", json!(1))?;
    let excess = scene.unconfirmed_payment(&next.parse::<Address<_>>()?.assume_checked()).await?;
    let excess_sat = paid_sat(&excess, &next);
    scene.mine(6).await?;
    let balance = scene.balance().await?;
    assert!(
        (8_990_000..9_000_000).contains(&(balance.onchain_confirmed_sat - balance.onchain_reserve_sat)),
        "{balance:?}"
    );
    let entries = scene.entries().await?;
    assert_eq!(entries.change_msat(LedgerEntryKind::Funding), funded_sat * 1000);
    assert_eq!(entries.change_msat(LedgerEntryKind::Withdrawal), -(closed_sat + excess_sat) * 1000);
    assert_eq!(entries.change_msat(LedgerEntryKind::Lost), 0);
    assert_eq!(scene.ok(&["funding", "list"])["fundings"], json!([]));
    // More than the allowance, so its order pays.
    let sent = scene.ok(&["wallet", "send", &own, "3000000sat"]);
    assert_eq!(paid_sat(&scene.unconfirmed(text(&sent["txid"]).parse()?).await?, &own), 3_000_000);
    Ok(())
}

/// One peer is away, so the node must publish that commitment itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a time lock: make cold-test"]
async fn a_cancelled_funding_that_the_cold_wallet_broadcasts_comes_back() -> Result<()> {
    let (scene, mut cold) = start().await?;
    let before = scene.balance().await?;
    let (id, outputs) = open(&scene, SMALL_SAT);
    let psbt = cold.pay(&outputs, FEE_SAT)?;
    scene.ok(&["funding", "verify", &id, &save(&scene, &psbt)?]);
    scene.alice().halt().await?;
    scene.ok(&["funding", "cancel", &id]);
    scene.mine(1).await?;
    scene.ledger_is_equal().await?;
    scene.stop_replicas()?;
    scene.bitcoind().rpc("sendrawtransaction", &[json!(cold.sign(&psbt)?)]).await?;
    scene.bitcoind().mine(1).await?;
    scene.start_replicas().await?;
    let least_sat = before.onchain_confirmed_sat + 2 * SMALL_SAT - 20_000;
    scene.mine_until_swept(20, |balance| balance.onchain_confirmed_sat > least_sat).await?;
    let entries = scene.entries().await?;
    let kinds = [LedgerEntryKind::Funding, LedgerEntryKind::Lost, LedgerEntryKind::Penalty];
    assert_eq!(kinds.map(|kind| entries.change_msat(kind)), [2 * SMALL_SAT * 1000, 0, 0]);
    Ok(())
}

/// After one block, the channels still wait. After six, the reorganisation closes them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make cold-test"]
async fn a_funding_that_is_double_spent_in_a_reorganisation_leaves_nothing_behind() -> Result<()> {
    let (scene, mut cold) = start().await?;
    let bitcoind = scene.bitcoind();
    for depth in [1, 6] {
        let (id, outputs) = open(&scene, SMALL_SAT);
        let (psbt, own) = (cold.pay(&outputs, FEE_SAT)?, cold.ask("address", json!(11))?);
        let rival = cold.pay(&json!([[own, 2 * SMALL_SAT]]), FEE_SAT)?;
        let verified = scene.ok(&["funding", "verify", &id, &save(&scene, &psbt)?]);
        scene.ok(&["funding", "publish", &id, &save(&scene, &cold.sign(&psbt)?)?]);
        scene.unconfirmed(text(&verified["txid"]).parse()?).await?;
        scene.mine(depth).await?;
        lists(&scene, 0).await?;
        assert_eq!(scene.entries().await?.change_msat(LedgerEntryKind::Funding), 2 * SMALL_SAT * 1000);
        scene.take_over().await?;

        let first = bitcoind.rpc("getblockhash", &[json!(bitcoind.height().await? + 1 - depth)]).await?;
        let rival = cold.sign(&rival)?;
        bitcoind.rpc("invalidateblock", &[first]).await?;
        bitcoind.rpc("generateblock", &[json!(own), json!([rival])]).await?;
        cold.ask("add", json!(rival))?;
        scene.mine(depth).await?;
        lists(&scene, 1).await?;
        scene.ok(&["funding", "cancel", &id]);
        has_failed(&scene, &id).await?;
        let (balance, entries) = (scene.balance().await?, scene.entries().await?);
        assert_eq!((balance.lightning_sat, balance.closing_sat, scene.channels().await?), (0, 0, vec![]));
        assert_eq!([LedgerEntryKind::Funding, LedgerEntryKind::Lost].map(|kind| entries.change_msat(kind)), [0, 0]);
    }
    Ok(())
}

/// Both peers are away, so the node must publish its commitments itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a time lock: make cold-test"]
async fn a_funding_that_confirms_again_after_its_channels_have_closed_comes_back() -> Result<()> {
    let (scene, mut cold) = start().await?;
    let before = scene.balance().await?;
    let (id, outputs) = open(&scene, SMALL_SAT);
    let psbt = cold.pay(&outputs, FEE_SAT)?;
    let verified = scene.ok(&["funding", "verify", &id, &save(&scene, &psbt)?]);
    scene.ok(&["funding", "publish", &id, &save(&scene, &cold.sign(&psbt)?)?]);
    scene.unconfirmed(text(&verified["txid"]).parse()?).await?;
    scene.mine(6).await?;
    scene.channels_usable(2).await?;
    lists(&scene, 0).await?;
    scene.alice().halt().await?;
    scene.bob().halt().await?;

    scene.bitcoind().reorganise(6).await?;
    lists(&scene, 1).await?;
    assert_eq!(scene.ok(&["funding", "show", &id])["state"], "published");
    refuses(&scene, &["cancel", &id], "is published");
    scene.take_over().await?;

    let least_sat = before.onchain_confirmed_sat + 2 * SMALL_SAT - 20_000;
    scene.mine_until_swept(20, |balance| balance.onchain_confirmed_sat > least_sat).await?;
    lists(&scene, 0).await?;
    let (balance, entries) = (scene.balance().await?, scene.entries().await?);
    assert_eq!(balance.onchain_spendable_sat, balance.onchain_confirmed_sat, "{balance:?}");
    let kinds = [LedgerEntryKind::Funding, LedgerEntryKind::Lost];
    assert_eq!(kinds.map(|kind| entries.change_msat(kind)), [2 * SMALL_SAT * 1000, 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make cold-test"]
async fn a_funding_that_the_cold_wallet_has_sent_can_be_published_after_a_reorganisation() -> Result<()> {
    let (scene, mut cold) = start().await?;
    let (id, outputs) = open(&scene, SMALL_SAT);
    let psbt = cold.pay(&outputs, FEE_SAT)?;
    scene.ok(&["funding", "verify", &id, &save(&scene, &psbt)?]);
    let signed = cold.sign(&psbt)?;
    let txid = scene.bitcoind().rpc("sendrawtransaction", &[json!(signed)]).await?;
    scene.mine(1).await?;
    lists(&scene, 0).await?;
    scene.bitcoind().reorganise(1).await?;
    lists(&scene, 1).await?;
    // `ldk-node` panics if bitcoind stops while it follows a reorganisation.
    scene.mine(0).await?;
    scene.bitcoind().forget_mempool().await?;
    scene.mine(1).await?;
    scene.ok(&["funding", "publish", &id, &save(&scene, &signed)?]);
    scene.confirm(&[text(&txid).parse()?]).await?;
    lists(&scene, 0).await
}

async fn start() -> Result<(Scene, Electrum)> {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice", "bob"]).durable(false);
    let scene = Scene::start(builder.admin_gateways().node_tables("[wallet]\nceiling_sat = 10000000\n")).await?;
    let mut cold = Electrum::with_coin(&scene, COLD_SAT.unsigned_abs()).await?;
    let (signer, rules) =
        (scene.signer(), format!("[rules]\ncold_descriptor = '{}'\n", cold.ask("descriptor", Value::Null)?));
    fs::write(signer.configuration(), fs::read_to_string(signer.configuration())?.replace("[rules]\n", &rules))?;
    signer.stop()?;
    signer.start().await?;
    scene.fund_all(2, Amount::from_sat(4_000_000)).await?;
    Ok((scene, cold))
}

async fn a_takeover_before_the_psbt_ends_the_funding(scene: &Scene, cold: &mut Electrum) -> Result<()> {
    let (id, outputs) = open(scene, SMALL_SAT);
    refuses(scene, &["open", &format!("{}=1btc", scene.alice().node_id()), "--idempotency-key", ""], "is empty");
    let half = save(scene, &cold.pay(&json!([outputs[0]]), FEE_SAT)?)?;
    refuses(scene, &["verify", &id, &half], "must pay exactly");
    let psbt = cold.pay(&outputs, FEE_SAT)?;
    refuses(scene, &["publish", &id, &save(scene, &cold.sign(&psbt)?)?], "not verified");
    scene.take_over().await?;
    refuses(scene, &["verify", &id, &save(scene, &psbt)?], "has failed");
    let (next, more) = open(scene, SMALL_SAT);
    let stale = cold.pay(&json!([more[0], more[1], outputs[0]]), FEE_SAT)?;
    refuses(scene, &["verify", &next, &save(scene, &stale)?], &format!("pays to funding {id}"));
    scene.ok(&["funding", "cancel", &next]);
    assert_eq!(scene.channels().await?, []);
    Ok(())
}

async fn a_peer_that_gives_up_stops_the_signed_transaction(scene: &Scene, cold: &mut Electrum) -> Result<()> {
    let (id, outputs) = open(scene, SMALL_SAT);
    let psbt = cold.pay(&outputs, FEE_SAT)?;
    scene.ok(&["funding", "verify", &id, &save(scene, &psbt)?]);
    let bobs = scene.bob().channels().pop().context("bob has no channel")?;
    scene.bob().close_channel(bobs.user_channel_id, scene.node_id().await?, true).await?;
    has_failed(scene, &id).await?;
    refuses(scene, &["publish", &id, &save(scene, &cold.sign(&psbt)?)?], "do not broadcast");
    scene.ok(&["funding", "cancel", &id]);
    assert_eq!(scene.channels().await?, []);
    Ok(())
}

/// Returns the id of one.
async fn two_channels_outlast_a_takeover(scene: &Scene, cold: &mut Electrum) -> Result<String> {
    let (id, outputs) = open(scene, CAPACITY_SAT);
    let (psbt, dearer) = (cold.pay(&outputs, FEE_SAT)?, cold.pay(&outputs, 2 * FEE_SAT)?);
    let verified = scene.ok(&["funding", "verify", &id, &save(scene, &psbt)?]);
    assert_eq!(verified["fee_sat"], FEE_SAT);
    scene.take_over().await?;
    refuses(scene, &["verify", &id, &save(scene, &dearer)?], "never broadcast it");
    refuses(scene, &["publish", &id, &save(scene, &cold.sign(&dearer)?)?], "another txid");
    refuses(scene, &["publish", &id, &save(scene, &psbt)?], "lacks a valid signature");
    assert_eq!((scene.bitcoind().mempool().await?, scene.balance().await?.lightning_sat), (vec![], 0));
    let signed = save(scene, &cold.sign(&psbt)?)?;
    let [published, again] = [(); 2].map(|()| scene.ok(&["funding", "publish", &id, &signed]));
    assert_eq!(published, again);
    cold.see(scene, text(&verified["txid"]).parse()?).await?;
    refuses(scene, &["cancel", &id], "is published");
    Ok(text(&published["outputs"][0]["channel_id"]).to_owned())
}

/// Two shims share a PSBT, and the node's wallet funds a batch. Returns the cold wallet's balance.
async fn lnds_calls_open_four_more(scene: &Scene, cold: &mut Electrum) -> Result<i64> {
    let gateway = scene.start_gateway("gateway", "").await?;
    let rest = Rest::with_role(&gateway, "admin", &[])?;
    let channels = [scene.alice(), scene.bob()].map(|peer| {
        let node_pubkey = BASE64_STANDARD.encode(peer.node_id().serialize());
        json!({ "node_pubkey": node_pubkey, "local_funding_amount": SMALL_SAT, "private": true })
    });
    let ids = [1u8, 2].map(|byte| BASE64_STANDARD.encode([byte; 32]));
    let (mut streams, mut outputs) = (Vec::new(), Vec::new());
    for (mut channel, id) in channels.clone().into_iter().zip(&ids) {
        channel["funding_shim"] = json!({ "psbt_shim": { "pending_chan_id": id, "no_publish": streams.is_empty() } });
        let mut stream = rest.open("POST /v1/channels/stream", channel).await?;
        let ready = stream.result().await?["psbt_fund"].take();
        outputs.push(json!([ready["funding_address"], number(&ready["funding_amount"])]));
        streams.push(stream);
    }
    let psbt = cold.pay(&json!(outputs), FEE_SAT)?;
    let signed = hex::decode(cold.sign(&psbt)?)?;
    let verify = |at: usize| json!({ "psbt_verify": { "pending_chan_id": ids[at], "funded_psbt": psbt } });
    let finalize = |at: usize| json!({ "psbt_finalize": { "pending_chan_id": ids[at], "final_raw_tx": BASE64_STANDARD.encode(&signed) } });
    // Nothing is published until both are verified.
    let steps = [finalize(1), verify(1), finalize(1), verify(0), finalize(0), finalize(1)];
    for (step, expected) in steps.into_iter().zip([400, 200, 400, 200, 200, 200]) {
        assert_eq!(scene.bitcoind().mempool().await?.len(), 1);
        let (status, answer) = rest.call("POST /v1/funding/step", step).await?;
        assert_eq!(status, expected, "{answer}");
    }
    for stream in &mut streams {
        assert!(stream.result().await?["chan_pending"].is_object());
    }

    let batch = rest.ok("POST /v1/channels/batch", json!({ "channels": channels, "sat_per_vbyte": 3 })).await?;
    let [first, second] = [0usize, 1].map(|at| &batch["pending_channels"][at]);
    assert!(first["txid"] == second["txid"] && first["output_index"] != second["output_index"], "{batch}");
    for channel in scene.channels().await? {
        scene.unconfirmed(outpoint(&channel.funding_outpoint)?.txid).await?;
    }
    assert_eq!(scene.bitcoind().mempool().await?.len(), 3);
    cold.see(scene, bitcoin::consensus::deserialize::<Transaction>(&signed)?.compute_txid()).await
}

/// The funding's id, and what to pay.
fn open(scene: &Scene, sat: i64) -> (String, Value) {
    let wanted = |peer: &Counterparty| format!("{}@{}={sat}sat", peer.node_id(), peer.address());
    let funding = scene.ok(&["funding", "open", "--psbt", &wanted(scene.alice()), &wanted(scene.bob())]);
    let outputs = [0usize, 1].map(|at| json!([funding["outputs"][at]["address"], sat]));
    (text(&funding["funding_id"]).to_owned(), json!(outputs))
}

async fn lists(scene: &Scene, count: usize) -> Result<()> {
    let look = async || {
        let listed = scene.ok(&["funding", "list"]);
        Ok(Probe::when(listed["fundings"].as_array().map(Vec::len) == Some(count), (), || listed.to_string()))
    };
    scene.wait_for("the list of fundings", PROMPT, look).await
}

async fn has_failed(scene: &Scene, id: &str) -> Result<()> {
    let look = async || {
        let funding = scene.ok(&["funding", "show", id]);
        Ok(Probe::when(funding["state"] == "failed", (), || funding.to_string()))
    };
    scene.wait_for("the funding to fail", PROMPT, look).await
}

#[track_caller]
fn refuses(scene: &Scene, arguments: &[&str], why: &str) {
    let error = scene.fails(&[&["funding"][..], arguments].concat());
    assert!(error.contains(why), "{error}");
}

fn save(scene: &Scene, content: &str) -> Result<String> {
    let path = scene.folder().join("cold.txt");
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

fn paid_sat(tx: &Transaction, address: &str) -> i64 {
    let paid = tx.output.iter().filter(|output| {
        Address::from_script(&output.script_pubkey, Network::Regtest).is_ok_and(|paid| paid.to_string() == address)
    });
    paid.map(|output| output.value.to_sat().cast_signed()).sum()
}
