//! balanceofsatoshis, which probes and then sends along its own routes. These commands talk only to their node.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bitcoin::Amount;
use holdfast_local::Probe;
use holdfast_proto::node::v1::{PaymentDirection, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene, rest::Rest};
use serde_json::json;

use crate::gateways::{installed, tracking::hash};

#[tokio::test(flavor = "multi_thread")]
async fn bos_pays_and_rebalances_through_takeovers() -> Result<()> {
    let program = format!("{}/node_modules/balanceofsatoshis/bos", installed("npm.sh", "balanceofsatoshis"));
    let scene = Scene::empty().await?;
    let (alice, bob, gateway) = (scene.alice(), scene.bob(), scene.start_gateway("gateway", "").await?);
    // It probes with up to 400,000 sat, and the peers take a tenth of a channel at once.
    scene.fund_all(2, Amount::from_sat(10_000_000)).await?;
    scene.open_channel_to(alice, 8_000_000).await?;
    scene.open_channel_from(bob, 8_000_000).await?;
    scene.open_channel_between(alice, bob, 8_000_000).await?;
    let (home, rest) = (scene.folder().join("bos"), Rest::with_role(&gateway, "read", &[])?);
    let cert = hex::encode(fs::read(gateway.certificate())?);
    let login = json!({ "socket": super::by_name(&gateway), "cert": cert, "macaroon": gateway.token("spend", &[])? });
    fs::create_dir_all(home.join("holdfast"))?;
    fs::write(home.join("holdfast/credentials.json"), login.to_string())?;

    // Kills the leader once the command has begun so many payments, probes included.
    let run = async |arguments: &[&str], payments: usize| {
        let are_back = async || Ok(Probe::when(scene.channels().await?.iter().all(|it| it.usable), (), String::new));
        scene.wait_for("our peers", 3 * PROMPT, are_back).await?;
        let has_route = async || {
            let (status, answer) =
                rest.call(&format!("GET /v1/graph/routes/{}/500000", bob.node_id()), json!(null)).await?;
            Ok(Probe::when(status == 200, (), || answer.to_string()))
        };
        scene.wait_for("gossip of the channel from alice to bob", 3 * PROMPT, has_route).await?;
        let (mut command, enough) = (Command::new("timeout"), scene.payments().await?.len() + payments);
        command.args(["180", "node", &program]).args(arguments).args(["--node", "holdfast", "--no-color"]);
        command.env("BOS_DATA_PATH", &home).env("no_grpc_proxy", "127.0.0.1,localhost");
        let running = tokio::task::spawn_blocking(move || command.output());
        let has_begun =
            async || Ok(Probe::when(scene.payments().await?.len() >= enough || running.is_finished(), (), String::new));
        scene.wait_for("its payments to begin", 3 * PROMPT, has_begun).await?;
        scene.take_over().await?;
        let output = running.await??;
        let said = String::from_utf8([output.stdout, output.stderr].concat())?;
        println!("bos {}: {said}", arguments[0]);
        ensure!(output.status.success(), "bos has failed");
        scene.in_flight(0).await.map(|_| said)
    };

    let (from, to) = (alice.node_id().to_string(), bob.node_id().to_string());
    for round in 0..super::kills()?.max(1) {
        let invoice = bob.invoice(3_000_000, "through alice").await?;
        let said = run(&["pay", &invoice, "--out", &from], 1 + round % 2).await?;
        assert_eq!(
            (said.contains("preimage"), bob.await_received_msat(hash(&invoice), PROMPT).await?),
            (true, vec![3_000_000])
        );
    }

    // The replica knows the preimage, so a rebalance borrows from the allowance.
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "200000sat"]);
    let before = scene.channel_with(bob).await?.local_msat;
    let said = run(&["rebalance", "--out", &from, "--in", &to, "--amount", "150000"], 2).await?;
    let payments = scene.collected_payments().await?;
    let moved_msat = scene.channel_with(bob).await?.local_msat - before;
    let sides = payments.iter().filter(|it| it.status() == PaymentStatus::Succeeded && it.amount_msat() == moved_msat);
    assert_eq!(
        sides.map(|it| it.direction()).collect::<Vec<_>>(),
        [PaymentDirection::Outbound, PaymentDirection::Inbound]
    );
    assert!(said.contains("rebalanced") && moved_msat >= 50_000_000, "{moved_msat}");
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "0sat"]);
    scene.ledger_is_equal().await.map(drop)
}
