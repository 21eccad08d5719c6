//! The guard's database is replaced by an old copy. The signers notice that, sign only transactions that recover our
//! funds, and recover with the newest copy. If that is lost, the node closes its channels.

use std::time::Instant;

use holdfast_local::{Outcome, Probe, web};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint, signers::Asker};

use super::pay_until_refused;

const BEHIND: &str = "guard-behind";
const LOST: &str = "lost-channel";
const AMOUNT_MSAT: u64 = 1_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn p6_an_old_copy_of_the_guard_costs_no_money() {
    let scene = Scene::with_two_signers().await.unwrap();
    let (alice, bob, guard) = (scene.alice(), scene.bob(), scene.guard());
    let asker = scene.asker().await.unwrap();
    let old = scene.explain(guard.back_up().await).unwrap();
    payments_flow(&scene).await;
    let invoice = scene.invoice(AMOUNT_MSAT, "paid while the guard is old").await.unwrap().invoice;

    // Both signers remember newer commits than the copy has.
    let newest = scene.explain(guard.restore(&old).await).unwrap();
    both_refuse(&scene, &asker).await;
    let bill = bob.invoice(AMOUNT_MSAT, "asked while the guard is old").await.unwrap();
    let pay = ["pay", &bill, "--idempotency-key", "in-doubt", "--label", "in-doubt"];
    assert_eq!(scene.cli(&pay).status.code(), Some(75));
    let listed = scene.ok(&["payment", "list", "--label", "in-doubt"]);
    assert_eq!(listed["payments"][0]["status"], "pending", "lost records may have paid it: {listed}");
    let hash = pay_until_refused(&scene, alice, &invoice).await.unwrap();
    assert_eq!(alice.outcomes(hash), [], "a payment ended although nothing could be recorded");

    // They recover by themselves when the newest copy is back, and the payment continues.
    scene.explain(guard.restore(&newest).await).unwrap();
    for signer in scene.signers() {
        scene.signs(&asker, signer).await.unwrap();
    }
    let outcome = scene.explain(alice.outcome(hash, PROMPT).await).unwrap();
    assert!(matches!(outcome, Outcome::Succeeded { .. }), "{outcome:?}");
    assert_eq!(scene.ok(&pay)["status"], "succeeded");
    payments_flow(&scene).await;
    scene.check_journal(&[BEHIND]).unwrap();

    // This time, the signers start with the old copy. Each has the mark of a newer commit on its own disk.
    stop_signers(&scene);
    scene.explain(guard.restore(&old).await).unwrap();
    for signer in scene.signers() {
        signer.process().start().unwrap();
    }
    both_refuse(&scene, &asker).await;

    // Bob closes his channel, and our share still reaches the wallet.
    let before = scene.balance().await.unwrap();
    let (with_alice, with_bob) = (scene.channel_with(alice).await.unwrap(), scene.channel_with(bob).await.unwrap());
    let node_id = scene.node_id().await.unwrap();
    bob.close_channel(bob.channels()[0].user_channel_id, node_id, true).await.unwrap();
    comes_home(&scene, &with_bob, &before).await;

    // The newest copy is lost for good, and the operator accepts that. Alice is unavailable for the moment.
    let before = scene.balance().await.unwrap();
    alice.halt().await.unwrap();
    stop_signers(&scene);
    let accepted = tokio::task::block_in_place(|| scene.signer().run(&["guard", "accept-loss", "--yes"]));
    println!("{}", scene.explain(accepted).unwrap());
    for signer in scene.signers() {
        scene.explain(signer.start().await).unwrap();
    }
    // The next leader closes the channel with alice by itself. A new one works at once.
    let closing = async || {
        let channel = scene.channel_with(alice).await?;
        let closes = channel.state() == v1::ChannelState::Closing && channel.close_reason.contains("lost its record");
        Ok(Probe::when(closes, (), || format!("{channel:?}")))
    };
    scene.wait_for("the channel to be closing", PROMPT, closing).await.unwrap();
    alice.resume().await.unwrap();
    confirm_the_peers_share(&scene).await;
    comes_home(&scene, &with_alice, &before).await;
    scene.open_channel_to(alice, 1_000_000).await.unwrap();
    scene.pay(&alice.invoice(100 * AMOUNT_MSAT, "through the new channel").await.unwrap()).await.unwrap();
    scene.balances().await.unwrap();
    scene.receive(alice, AMOUNT_MSAT).await.unwrap();
    scene.check_journal(&[BEHIND, LOST]).unwrap();
}

/// The signers do not know how to split the channel, so an operator runs the command in their refusal.
async fn confirm_the_peers_share(scene: &Scene) {
    let refused = async || {
        let refusal = scene.journal()?.into_iter().find(|entry| entry["rule"] == LOST);
        let why = refusal.and_then(|entry| entry["why"].as_str().map(str::to_owned));
        Ok(Probe::when(why.is_some(), why.unwrap_or_default(), || "no such refusal".into()))
    };
    let why = scene.wait_for("the signers to refuse the close", PROMPT, refused).await.unwrap();
    let command: Vec<_> = why.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    let allowed = scene.cli(&command);
    assert!(allowed.status.success(), "{allowed:?}");
}

async fn payments_flow(scene: &Scene) {
    let mut stream = scene.stream().await.unwrap();
    for _ in 0..5 {
        stream.settles_after(scene, Instant::now()).await.unwrap();
    }
    let (_, summary) = stream.finish(scene).await.unwrap();
    assert!(summary.succeeded > 0, "{summary:?}");
}

async fn both_refuse(scene: &Scene, asker: &Asker) {
    for signer in scene.signers() {
        scene.refused(asker, signer, BEHIND).await.unwrap();
        let page = web::get(&signer.health(), "/metrics").await.unwrap().body;
        assert_eq!(web::metric(&page, "holdfast_signer_guard_sound"), Some(0.0), "{}", signer.name());
    }
}

fn stop_signers(scene: &Scene) {
    scene.signers().iter().try_for_each(|signer| signer.stop()).unwrap();
}

/// Waits until a channel is closed, and mines until our share is in the wallet.
async fn comes_home(scene: &Scene, channel: &v1::Channel, before: &v1::GetBalanceResponse) {
    const FEES_SAT: i64 = 20_000;
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    scene.unconfirmed_spender("the closing transaction", funding).await.unwrap();
    scene.mine_until_recovered(2, before, FEES_SAT).await.unwrap();
}
