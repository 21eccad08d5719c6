//! The node keeps inside the signers' bound, so that neither forwards nor slow payees make a withdrawal fail.

use anyhow::Result;
use bitcoin::Amount;
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning::routing::gossip::NodeId;

/// Its risk budget is smaller than the held withdrawals.
const BOUND_SAT: u64 = 300_000;

#[tokio::test(flavor = "multi_thread")]
async fn p9_the_node_announces_what_it_forwards_and_held_withdrawals_take_no_room() -> Result<()> {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob"]).without_anchors(&["bob"]);
    let scene = Scene::start(builder.bounded_by(BOUND_SAT).durable(false)).await?;
    let (alice, bob) = (scene.alice(), scene.bob());
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    scene.ok(&["channel", "open", &format!("{}@{}", alice.node_id(), alice.address()), "3000000sat", "--announce"]);
    scene.bury_funding(alice, |_| true).await?;
    scene.channels_usable(1).await?;

    let peer = format!("{}@{}", bob.node_id(), bob.address());
    let refusal = scene.fails(&["channel", "open", &peer, "200000sat"]);
    assert!(refusal.contains("no anchors") && refusal.contains("signer allow 200000sat"), "{refusal}");

    let ours = NodeId::from_pubkey(&scene.node_id().await?);
    let announced = async || {
        let graph = alice.node().network_graph();
        let channel = graph.list_channels().first().and_then(|id| graph.channel(*id));
        let policy = channel.and_then(|it| if it.node_one == ours { it.one_to_two } else { it.two_to_one });
        let msat = policy.map(|policy| policy.htlc_maximum_msat);
        Ok(Probe::when(msat == Some(60_000_000), (), || format!("{msat:?}")))
    };
    scene.wait_for("a policy with two fifths of the risk budget", PROMPT, announced).await?;

    for _ in 0..5 {
        scene.hold_ours(alice, 55_000).await?;
    }
    let (_, mut client) = scene.leader().await?;
    let request = scene.ordered(&alice.invoice(20_000_000, "prompt").await?).await?;
    assert_eq!(client.pay_invoice(request).await?.into_inner().status(), v1::PaymentStatus::Succeeded);

    let shown = scene.ok(&["signer", "limits", "show"]);
    let budget = shown["limits"].as_array().unwrap().iter().find(|limit| limit["name"] == "risk-budget").unwrap();
    assert_eq!(budget["limit_sat"], 150_001);
    Ok(())
}
