//! Ride The Lightning, a dashboard, in headless Chromium. No page shows an error while the leader is killed.

use std::{env, fs};

use anyhow::{Context, Result};
use holdfast_local::{
    Probe,
    ports::Port,
    process::{Launch, Process},
};
use holdfast_proto::node::v1::PaymentStatus;
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, text},
    secret,
};
use serde_json::{Value, json};

use crate::gateways::{installed, tracking::hash};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateways/clients/rtl.js");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Ride The Lightning and Chromium: make gateway-test"]
async fn ride_the_lightning_works_through_takeovers() -> Result<()> {
    let program = env::var("HOLDFAST_RTL").context("name Ride The Lightning's rtl.js in HOLDFAST_RTL")?;
    let packages = installed("npm.sh", "playwright");
    let scene = Scene::start(Scene::builder().admin_gateways()).await?.open_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (home, port, control) = (scene.folder().join("rtl").display().to_string(), Port::lease()?, Port::lease()?);
    fs::create_dir(&home)?;
    fs::write(format!("{home}/admin.macaroon"), hex::decode(gateway.token("admin", &[])?)?)?;
    let settings = json!({
        "userPersona": "OPERATOR", "channelBackupPath": home, "lnServerUrl": format!("https://{}", gateway.address()),
        "fiatConversion": false, "blockExplorerUrl": format!("http://{}", control.address()),
    });
    let node = json!({ "index": 1, "lnImplementation": "LND", "authentication": { "macaroonPath": home }, "settings": settings });
    let password = hex::encode(secret().0);
    let config = json!({
        "multiPass": password, "host": "127.0.0.1", "port": port.number(), "defaultNodeIndex": 1, "dbDirectoryPath": home,
        "SSO": { "rtlSSO": 0 }, "nodes": [node],
    });
    fs::write(format!("{home}/RTL-Config.json"), config.to_string())?;
    let server = Launch::new("node", [program]).env("RTL_CONFIG_PATH", &home);
    let browser = Launch::new("node", [SCRIPT, &port.number().to_string(), &control.number().to_string()])
        .env("NODE_PATH", format!("{packages}/node_modules"));
    let (server, browser) = (Process::new("rtl", server, scene.logs()), Process::new("browser", browser, scene.logs()));
    for (process, port) in [(&server, &port), (&browser, &control)] {
        process.start()?;
        let listens = async || Ok(tokio::net::TcpStream::connect(port.address()).await.map(|_| Probe::Ready(()))?);
        process.ready(3 * PROMPT, listens).await?;
    }
    let rest = Rest::unpooled(&control.address().to_string())?;
    let user = async |step: &str, argument: &str| rest.ok(&format!("POST /{step}"), json!(argument)).await;
    user("login", &password).await?;

    for step in ["pay", "invoice", "backup", "address"].into_iter().cycle().take(super::kills()?.max(4)) {
        let invoice = scene.alice().invoice(400_000, "a withdrawal").await?;
        user(step, &invoice).await?;
        user("click", "").await?;
        scene.take_over().await?;
        let answer = user("answer", "").await?;
        match step {
            "pay" => {
                let is_paid = async || {
                    Ok(Probe::when(scene.alice().received_msat(hash(&invoice)) == [400_000], (), || answer.to_string()))
                };
                scene.wait_for("alice to be paid once", PROMPT, is_paid).await?;
            }
            "invoice" => super::arrives(&scene, text(&answer["payment_request"]), PaymentStatus::Succeeded).await?,
            "address" => assert!(scene.ok(&["wallet", "addresses"]).to_string().contains(text(&answer["address"]))),
            _ => {
                let file: Value = serde_json::from_slice(&fs::read(format!("{home}/channel-all.bak"))?)?;
                assert_eq!(file["multi_chan_backup"]["chan_points"].as_array().map(Vec::len), Some(2));
                user("verifyBackup", "").await?;
            }
        }
    }
    assert_eq!(user("tour", "").await?, json!([]), "these requests have failed");
    Ok(())
}
