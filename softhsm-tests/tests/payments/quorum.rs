//! Two of three people approve large payments, one of them with a token. The gateway alone pays small ones.

use std::fs;

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_proto::node::v1::{self, EventKind};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    cli::answer,
    rest::{Rest, text},
};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn p4_a_large_withdrawal_needs_two_of_three_approvals_and_outlasts_a_takeover() -> Result<()> {
    let scene =
        Scene::start(Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false).bounded()).await?;
    let alice = scene.alice();
    scene.fund_all(2, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_to(alice, 2_000_000).await?;
    let gateway = set_up(&scene).await?;
    let shop = Rest::with_role(&gateway, "spend", &[])?;
    let pay = async |sat: u64| {
        let request = json!({ "payment_request": alice.invoice(sat * 1000, "").await?, "timeout_seconds": 5 });
        shop.open("POST /v2/router/send", request).await
    };
    let mut small = pay(5_000).await?;

    let addresses = [alice.new_address().await?.to_string(), alice.new_address().await?.to_string()];
    let [first, second] = addresses.each_ref().map(|address| format!("{address}=2000000sat"));
    let mut withdrawal = scene.begin(&["wallet", "send-many", &first, &second])?;
    let order = waiting(&scene, 4_000_000).await?;
    assert!(addresses.iter().all(|address| order["items"].to_string().contains(address)), "{order}");
    let (mut large, mut unwanted) = (pay(150_000).await?, pay(160_000).await?);
    assert_eq!(large.result().await?["status"], "IN_FLIGHT");
    let payment = waiting(&scene, 150_000).await?;
    assert!(text(&payment["items"][0]["subject"]).starts_with(&format!("150000sat to node {}", alice.node_id())));
    let vote = |name, verb, order: &Value| run_as(&scene, name, &["order", verb, text(&order["id"]), "--yes"]);
    vote("ann", "approve", &order)?;
    vote("ann", "approve", &payment)?;

    scene.take_over().await?;
    assert_eq!(waiting(&scene, 4_000_000).await?["approved_by"], json!(["ann"]));
    assert!(withdrawal.try_wait()?.is_none());
    event(&scene, EventKind::OrderWaiting, &order).await?;
    vote("cem", "approve", &order)?;
    vote("ben", "approve", &payment)?;
    vote("ben", "reject", &waiting(&scene, 160_000).await?)?;
    let sent = answer(withdrawal)?;
    assert_eq!(sent["amount_sat"], 4_000_000);
    assert_eq!(sent["txid"], scene.unconfirmed_transaction("the withdrawal").await?.compute_txid().to_string());
    for (updates, end) in [(&mut small, "SUCCEEDED"), (&mut large, "SUCCEEDED"), (&mut unwanted, "FAILED")] {
        let mut update = updates.result().await?;
        while update["status"] == "IN_FLIGHT" {
            update = updates.result().await?;
        }
        assert_eq!(update["status"], end, "{update}");
    }
    event(&scene, EventKind::OrderEnded, &order).await?;

    scene.ok(&["signer", "pause"]);
    assert!(scene.fails(&["signer", "resume"]).contains("holdfast order approve"));
    let resume = waiting(&scene, 0).await?;
    vote("ann", "approve", &resume)?;
    vote("ben", "approve", &resume)?;
    assert_eq!(scene.ok(&["signer", "status"])["paused_by"], Value::Null);

    // The keys are lost.
    scene.signer().stop()?;
    scene.signer().run(&["guard", "drop-policy", "--yes"])?;
    let journal = scene.signer().run(&["journal", "export"])?;
    assert!(["approvers/shop", "approvers/ann+cem", "drop-policy"].iter().all(|word| journal.contains(word)));
    scene.signer().start().await?;
    scene.ok(&["signer", "resume"]);
    Ok(())
}

/// Makes the keys and the policy.
async fn set_up(scene: &Scene) -> Result<Gateway> {
    let mut policy = "[quorum]\napprovals = 2\nof = ['ann', 'ben', 'cem']\n\
                      [[tier]]\napprovals = 1\nof = ['shop']\ndaily_sat = 20000\n[approvers]\n"
        .to_owned();
    for name in ["ann", "ben", "cem", "shop"] {
        policy += &format!("{name} = {}\n", run_as(scene, name, &["policy", "key", "--new"])?["key"]);
        assert!(run_as(scene, name, &["policy", "key", "--new"]).is_err(), "it has replaced the key of {name}");
    }
    let file = scene.folder().join("policy.toml").display().to_string();
    fs::write(&file, policy)?;
    let set = scene.ok(&["policy", "set", &file]);
    fs::write(&file, scene.holdfast(&["policy", "show"]).output()?.stdout)?;
    assert_eq!(scene.ok(&["policy", "set", &file]), set);

    let gateway = scene.start_gateway("shop", "").await?;
    gateway.stop()?;
    fs::write(
        gateway.configuration(),
        format!("approval_key = 'shop.approval'\n{}", fs::read_to_string(gateway.configuration())?),
    )?;
    gateway.start().await?;
    Ok(gateway)
}

fn run_as(scene: &Scene, name: &str, arguments: &[&str]) -> Result<Value> {
    let (mut command, token) = (scene.holdfast(arguments), scene.token());
    if name == "cem" {
        let set = |key| format!("HOLDFAST_CLI__APPROVAL_TOKEN__{key}");
        command.env("SOFTHSM2_CONF", token.configuration()).env(set("MODULE"), token.module());
        command.env(set("PIN_FILE"), token.pin_file()).env(set("TOKEN_LABEL"), "holdfast").env(set("KEY_LABEL"), name);
    } else {
        command.arg("--approval-key").arg(scene.folder().join(format!("{name}.approval")));
    }
    answer(command.arg("--json").spawn()?)
}

/// The order for this amount and a fee limit of at most 5 %.
async fn waiting(scene: &Scene, sat: u64) -> Result<Value> {
    let is_listed = async || {
        let list = scene.ok(&["order", "list"]);
        let fits =
            |order: &&Value| order["total_sat"].as_u64().is_some_and(|total| (sat..=sat + sat / 20).contains(&total));
        let found = list["orders"].as_array().into_iter().flatten().find(fits).cloned();
        Ok(found.map_or_else(|| Probe::Waiting(list.to_string()), Probe::Ready))
    };
    scene.wait_for("an order to wait", PROMPT, is_listed).await
}

async fn event(scene: &Scene, kind: EventKind, order: &Value) -> Result<()> {
    let request = v1::WatchEventsRequest { from_oldest: true, topics: vec![v1::EventTopic::Order.into()], after: None };
    let mut events = scene.leader().await?.1.watch_events(request).await?.into_inner();
    let subject = Some(v1::event::Subject::Order(v1::OrderEvent { order_id: text(&order["id"]).to_owned() }));
    let comes = async {
        while let Some(next) = events.message().await? {
            if next.event.is_some_and(|it| it.kind() == kind && it.subject == subject) {
                return Ok(());
            }
        }
        anyhow::bail!("the stream has ended without {kind:?}")
    };
    tokio::time::timeout(PROMPT, comes).await?
}
