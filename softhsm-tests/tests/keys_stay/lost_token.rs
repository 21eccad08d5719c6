//! The signer's token is gone: the signer reports that, creates no new keys, and works again when the token is back.

use std::fs;

use anyhow::{Context, Result};
use bitcoin::Amount;
use holdfast_local::{Deployment, Probe, web};
use holdfast_softhsm_tests::{PROMPT, Scene, rest::text};

#[tokio::test(flavor = "multi_thread")]
async fn p8_a_missing_token_is_not_treated_as_empty() {
    let scene = Scene::with_channels().await.unwrap();
    let node_id = scene.node_id().await.unwrap();
    scene.signer().kill().unwrap();
    let tokens = scene.token().tokens();
    scene.token().pull().unwrap();
    fs::create_dir(tokens).unwrap();

    let signer = scene.signer().process();
    signer.start().unwrap();
    // It must end with an error, and neither become ready nor create keys.
    let refused = async || {
        let ready = web::get(&scene.signer().health(), "/readyz").await.is_ok_and(|answer| answer.status == 200);
        assert!(!ready, "the signer is ready without its token");
        Ok(Probe::when(!signer.is_running(), (), || "it is still running".into()))
    };
    scene.wait_for("the signer to end", PROMPT, refused).await.unwrap();
    assert!(!signer.exited().unwrap().unwrap().success());
    let said = signer.log_tail(5);
    assert!(said.contains("token"), "the log must name the token: {said}");
    assert_eq!(fs::read_dir(tokens).unwrap().count(), 0, "the signer must not create a token");

    fs::remove_dir(tokens).unwrap();
    scene.token().plug_in().unwrap();
    scene.signer().start().await.unwrap();
    assert_eq!(scene.node_id().await.unwrap(), node_id);
    scene.receive(scene.alice(), 1_000_000).await.unwrap();
}

/// The wallet's keys derive from the seed, which is in the signer's memory. So the emergency stop must work without the token.
#[tokio::test(flavor = "multi_thread")]
async fn a_pause_stops_withdrawals_and_a_pulled_token_does_not() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).counterparties(&["alice"]).durable(false)).await?;
    scene.fund_all(2, Amount::from_sat(1_000_000)).await?;
    let address = scene.alice().new_address().await?.to_string();
    let asker = scene.asker().await?;
    scene.signs(&asker, scene.signer()).await?;

    scene.token().pull()?;
    asker.ask(scene.signer()).await.expect_err("the node key is in the token");
    let sent = scene.ok(&["wallet", "send", &address, "50000sat", "--fee-rate", "2"]);
    scene.unconfirmed(text(&sent["txid"]).parse()?).await?;

    scene.ok(&["signer", "pause"]);
    let refusal = scene.fails(&["wallet", "send", &address, "60000sat", "--fee-rate", "2"]);
    assert!(refusal.contains("paused"), "{refusal}");
    assert_eq!(scene.bitcoind().mempool().await?.len(), 1);

    scene.token().plug_in()?;
    scene.ok(&["signer", "resume"]);
    scene.signs(&asker, scene.signer()).await
}

/// The demo and the other tests rely on this.
#[tokio::test(flavor = "multi_thread")]
async fn the_harness_kills_a_signer_only_after_its_login() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(0).durable(false)).await?;
    // There is no replica.
    scene.skip_last_ledger_check();
    let signer = scene.signer();
    signer.stop()?;
    let file = fs::read_dir(signer.token().tokens())?.next().context("no token")??.path().join("token.object");
    let before = fs::read(&file)?;

    signer.process().start()?;
    signer.kill()?;
    assert!(fs::read(&file)? != before, "a login raises the counter in {}", file.display());
    signer.start().await
}
