//! Our transactions pass a bitcoind that relays less than the default one, or the node names the cause and a remedy.

use bitcoin::{Amount, Txid, consensus::encode::serialize_hex};
use holdfast_local::{Deployment, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};
use serde_json::{Value, json};

use crate::{
    bitcoinds::proxy::{Answer, Proxy},
    high_fees::{CUSTOMER, builder, deposit, fund},
    operators::report,
};

/// Without change, its only output would be an `OP_RETURN`. Bitcoin Knots refuses that by default.
#[tokio::test(flavor = "multi_thread")]
async fn p6_a_child_that_bids_the_last_coin_passes_a_bitcoind_without_data_carriers() {
    let builder = builder(&["alice"]).replicas(1).node_tables("[wallet]\nreserve_per_channel_sat = 0\n");
    let scene = Scene::start(builder).await.unwrap();
    deposit(&scene, 5_005_000).await.unwrap();
    fund(&scene, scene.alice()).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.open_channel_to(scene.alice(), 5_000_000).await.unwrap();
    scene.hold_ours(scene.alice(), 50_000).await.unwrap();
    scene.alice().halt().await.unwrap();
    scene.bitcoind().reconfigure(&["datacarrier=0"]).await.unwrap();
    scene.mine(1).await.unwrap();

    let [coin] = &scene.utxos().await.unwrap()[..] else { panic!("the wallet must have one coin") };
    scene.force_close(&scene.channel_with(scene.alice()).await.unwrap()).await.unwrap();
    let child = scene.unconfirmed_spender("the anchor's child", outpoint(&coin.outpoint).unwrap()).await.unwrap();
    assert_eq!(child.output.iter().map(|output| output.value.to_sat()).collect::<Vec<_>>(), [330]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_the_doctor_names_the_options_that_keep_claims_out_of_a_mempool() {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&[]).durable(false)).await.unwrap();
    let mut strict = vec!["dustrelayfee=0.00003001", "minrelaytxfee=0.00001001", "incrementalrelayfee=0.00001001"];
    // The strictest values that the node can work with.
    let mut bearable =
        vec!["dustrelayfee=0.00003", "minrelaytxfee=0.00001", "incrementalrelayfee=0.00001", "datacarrier=0"];
    if scene.bitcoind().rpc("getmempoolinfo", &[]).await.unwrap()["limitclustercount"].is_number() {
        strict.extend(["limitclustercount=63", "limitclustersize=100"]);
        bearable.extend(["limitclustercount=64", "limitclustersize=101"]);
    }
    for finding in findings_with(&scene, &strict, 2).await {
        assert!(strict.iter().all(|line| finding.contains(line.split('=').next().unwrap())), "{finding}");
    }
    let smallest_output = (CUSTOMER.parse::<bitcoin::Address<_>>().unwrap().assume_checked(), Amount::from_sat(294));
    let refused = scene.bitcoind().pay(&[smallest_output]).await.unwrap_err();
    assert!(format!("{refused:#}").contains("dust"), "{refused:#}");
    // Last, because only the end of the findings shows that the doctor has looked again.
    findings_with(&scene, &bearable, 0).await;
}

/// Restarts bitcoind with these settings. Waits until the doctor has so many findings about them: the replica's, and the
/// watchtower's. While bitcoind is slow, it shows the earlier ones.
async fn findings_with(scene: &Scene, settings: &[&str], count: usize) -> Vec<String> {
    scene.bitcoind().reconfigure(settings).await.unwrap();
    // A watchtower rehearses when it starts.
    for signer in scene.signers() {
        signer.stop().unwrap();
        signer.start().await.unwrap();
    }
    scene.mine(1).await.unwrap();
    let rehearsed = async || {
        let report = report(&scene.cli(&["doctor"]))?;
        let has_run = |it: &Value| it["success_time"].is_string() || it["problem"].is_string();
        let mut rehearsals = report["rehearsals"].as_array().into_iter().flatten();
        let is_ready = rehearsals.any(|it| it["name"] == "watchtower" && has_run(it));
        let finding = |check: &str| {
            let found = report["findings"].as_array()?.iter().find(|it| it["check"] == check)?;
            Some(found["finding"].as_str()?.to_owned())
        };
        let findings = Vec::from_iter(["bitcoind-relay", "watchtower-rehearsal"].into_iter().filter_map(finding));
        Ok(Probe::when(is_ready && findings.len() == count, findings, || format!("{report:#}")))
    };
    scene.wait_for(&format!("{count} findings about bitcoind's options"), PROMPT, rehearsed).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_of_too_many_withdrawals_names_a_bump_that_works() {
    let scene = Scene::start(builder(&[]).replicas(1)).await.unwrap();
    deposit(&scene, 10_000_000).await.unwrap();
    scene.mine(1).await.unwrap();
    let mut chain = Vec::new();
    for _ in 0..3 {
        let sent = scene.ok(&["wallet", "send", CUSTOMER, "100000sat"]);
        chain.push(scene.unconfirmed(sent["txid"].as_str().unwrap().parse().unwrap()).await.unwrap());
    }
    let proxy = Proxy::start(scene.bitcoind(), None).await;
    scene.stop_replicas().unwrap();
    scene.replicas()[0].use_bitcoinds(&proxy.table(scene.bitcoind())).unwrap();
    scene.start_replicas().await.unwrap();
    scene.synced().await.unwrap();
    // Before version 31, Bitcoin Core answers like this if each of 14 withdrawals has added a coin.
    let merged_coin = serialize_hex(&chain[0].input[0].previous_output);
    proxy.answer(move |method, params| {
        let details =
            "too many potential replacements, rejecting replacement; too many potential replacements (105 > 100)";
        let is_merge = method == "testmempoolaccept" && params.to_string().contains(&merged_coin);
        is_merge.then(|| Answer::Result(json!([{ "allowed": false, "reject-details": details }])))
    });

    let oldest = chain[0].compute_txid().to_string();
    let refused = scene.fails(&["wallet", "bump", &oldest, "--chain", "--fee-rate", "20"]);
    let command = refused.split('`').nth(1).unwrap_or_else(|| panic!("no remedy: {refused}"));
    let bumped = scene.ok(&command.split(' ').skip(1).collect::<Vec<_>>());
    let replacement: Txid = bumped["txid"].as_str().unwrap().parse().unwrap();
    scene.unconfirmed(replacement).await.unwrap();
    let entry = scene.bitcoind().rpc("getmempoolentry", &[json!(replacement)]).await.unwrap();
    let sat_per_vb = entry["fees"]["ancestor"].as_f64().unwrap() * 1e8 / entry["ancestorsize"].as_f64().unwrap();
    assert!(entry["ancestorcount"] == 3 && sat_per_vb > 19.9, "{entry}");
}
