//! Operators revoke a replica's certificate and pause signing. Both bind all signers at once. A pause stops payments,
//! but the funds of closed channels still reach the wallet.

use std::time::Instant;

use anyhow::Result;
use holdfast_local::{Outcome, Probe, Replica, Signer, web};
use holdfast_proto::{
    identity::Role,
    node::v1::{self, node_client::NodeClient},
    tls::{self, Credentials},
};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};
use tonic::Code;

use super::pay_until_refused;

const AMOUNT_MSAT: u64 = 1_000_000;
/// More than the `to_self_delay` of either side.
const TO_SELF_DELAY: u32 = 150;

#[tokio::test(flavor = "multi_thread")]
async fn p6_operators_shut_out_a_replica_and_pause_signing() {
    let scene = Scene::with_two_signers().await.unwrap();
    let [one, other] = scene.signers() else { panic!("two signers") };
    a_revoked_leader_is_replaced(&scene, one, other).await;

    let asker = scene.asker().await.unwrap();
    let invoice = scene.invoice(AMOUNT_MSAT, "paid during the pause").await.unwrap().invoice;
    order(&scene, one, &["pause"]).unwrap();
    for signer in [other, one] {
        scene.refused(&asker, signer, "paused").await.unwrap();
        let page = web::get(&signer.health(), "/metrics").await.unwrap().body;
        assert_eq!(web::metric(&page, "holdfast_signer_paused"), Some(1.0), "{}", signer.name());
    }
    other.kill().unwrap();
    other.start().await.unwrap();
    scene.refused(&asker, other, "paused").await.unwrap();

    // A channel that we close pays out, although our wallet has to sign for its fee.
    let (alice, bob) = (scene.alice(), scene.bob());
    let before = scene.balance().await.unwrap();
    let with_bob = scene.channel_with(bob).await.unwrap();
    scene.force_close(&with_bob).await.unwrap();
    comes_home(&scene, &with_bob, &before).await.unwrap();

    // A payment waits. Meanwhile the node still follows the chain, or it could not punish a cheating peer.
    let hash = pay_until_refused(&scene, alice, &invoice).await.unwrap();
    scene.mine(1).await.unwrap();
    assert_eq!(alice.outcomes(hash), [], "a payment ended during the pause");

    let resumed = scene.cli(&["signer", "resume"]);
    assert!(resumed.status.success(), "{resumed:?}");
    for signer in [one, other] {
        scene.signs(&asker, signer).await.unwrap();
    }
    let outcome = scene.explain(alice.outcome(hash, PROMPT).await).unwrap();
    assert!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
    scene.receive(alice, AMOUNT_MSAT).await.unwrap();
    scene.pay(&alice.invoice(AMOUNT_MSAT, "after the pause").await.unwrap()).await.unwrap();
    scene.check_journal(&["paused", "identity", "term"]).unwrap();
    let journal = scene.journal().unwrap();
    for call in ["set-revoked", "set-pause"] {
        assert_eq!(journal.iter().filter(|entry| entry["call"] == call).count(), 2, "{call} in the journal");
    }
}

/// The signers refuse it from the next request on, so the other replica takes over.
async fn a_revoked_leader_is_replaced(scene: &Scene, one: &Signer, other: &Signer) {
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(scene, Instant::now()).await.unwrap();
    let (leader, _) = scene.leader().await.unwrap();
    let leaders = scene.asker().await.unwrap();
    let identity = leader.identity().identity.as_ref().unwrap().to_string();

    order(scene, one, &["revoke", &identity]).unwrap();
    for signer in [other, one] {
        scene.refused(&leaders, signer, "identity").await.unwrap();
    }
    let ended = async || Ok(Probe::when(!leader.process().is_running(), (), || "it still runs".into()));
    scene.wait_for("the revoked leader to end", PROMPT, ended).await.unwrap();
    stream.settles_after(scene, Instant::now()).await.unwrap();
    stream.finish(scene).await.unwrap();
    assert_ne!(scene.info().await.unwrap().replica, leader.name());
    the_other_replica_refuses(scene, leader).await.unwrap();

    order(scene, other, &["revoke", &identity, "--undo"]).unwrap();
    leader.start().await.unwrap();
}

/// Replicas hear from the signers which certificates are revoked.
async fn the_other_replica_refuses(scene: &Scene, revoked: &Replica) -> Result<()> {
    let identity = revoked.identity();
    let credentials = Credentials::load(&identity.certificate, &identity.key, &identity.ca)?;
    let (leader, _) = scene.leader().await?;
    let mut client = NodeClient::new(tls::connect(&leader.api(), &credentials, Role::Replica, PROMPT).await?);
    scene
        .wait_for("the leader to refuse a revoked certificate", PROMPT, async || {
            let code = client.get_leader(v1::GetLeaderRequest {}).await.err().map(|status| status.code());
            Ok(Probe::when(code == Some(Code::PermissionDenied), (), || format!("{code:?}")))
        })
        .await
}

/// An operator's command to one signer.
fn order(scene: &Scene, signer: &Signer, command: &[&str]) -> Result<String> {
    scene.explain(tokio::task::block_in_place(|| scene.order_signer(signer, command)))
}

/// Mines until the balance of the closed channel is in the wallet.
async fn comes_home(scene: &Scene, channel: &v1::Channel, before: &v1::GetBalanceResponse) -> Result<()> {
    const FEES_SAT: i64 = 30_000;
    scene.unconfirmed_spender("our commitment", outpoint(&channel.funding_outpoint)?).await?;
    scene.mine(6).await?;
    scene.mine(TO_SELF_DELAY).await?;
    scene.mine_until_recovered(1, before, FEES_SAT).await
}
