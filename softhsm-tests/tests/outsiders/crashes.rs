//! Faults that kill each leader in turn. No input is known to do that, so the tests plant them in Postgres.
//!
//! `HOLDFAST_PEERS=n` sets how many peers the search for a cause must choose from.

use std::time::{Duration, Instant};

use anyhow::Result;
use bitcoin::Amount;
use futures::future::try_join_all;
use holdfast_local::{Client, Counterparty, Deployment, Outcome, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint};
use serde_json::json;

use super::{findings, has_metric};

const MINUTE: Duration = Duration::from_secs(60);

/// Postgres refuses each commit in which a row of the table meets the condition.
async fn plant(scene: &Scene, table: &str, condition: &str) -> Result<()> {
    let sql = format!(
        "CREATE OR REPLACE FUNCTION holdfast.planted() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN RAISE EXCEPTION 'planted'; END $$;
         CREATE TRIGGER planted BEFORE INSERT OR UPDATE ON holdfast.{table} FOR EACH ROW WHEN ({condition})
         EXECUTE FUNCTION holdfast.planted()"
    );
    Ok(scene.postgres().client().await?.batch_execute(&sql).await?)
}

async fn mend(scene: &Scene) -> Result<()> {
    Ok(scene.postgres().client().await?.batch_execute("DROP FUNCTION holdfast.planted CASCADE").await?)
}

/// Restarts the replicas that die, as a service manager would, until a leader has set something aside. Returns that.
async fn until_set_aside(scene: &Scene) -> Result<v1::QuarantineEntry> {
    let look = async || {
        for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
            replica.process().start()?;
        }
        for index in 0..scene.replicas().len() {
            let mut client: Client = scene.operator().replica(index);
            let asked =
                tokio::time::timeout(Duration::from_secs(1), client.get_quarantine(v1::GetQuarantineRequest {}));
            if let Ok(Ok(answer)) = asked.await
                && let Some(entry) = answer.into_inner().entries.pop()
            {
                return Ok(Probe::Ready(entry));
            }
        }
        Ok(Probe::when(false, v1::QuarantineEntry::default(), || "nothing is set aside".into()))
    };
    let entry = scene.wait_for("a quarantine", MINUTE, look).await?;
    for replica in scene.replicas().iter().filter(|replica| !replica.process().is_running()) {
        replica.start().await?;
    }
    Ok(entry)
}

async fn usable_with(scene: &Scene, peers: &[&Counterparty]) -> Result<()> {
    let look = async || {
        let channels = scene.channels().await?;
        let is_usable = |peer: &Counterparty| {
            channels.iter().any(|channel| channel.usable && channel.counterparty == peer.node_id().to_string())
                && peer.channels().iter().all(|channel| channel.is_usable)
        };
        let away = peers.iter().filter(|peer| !is_usable(peer)).count();
        Ok(Probe::when(away == 0, (), || format!("{away} peers are away")))
    };
    scene.wait_for("usable channels", MINUTE, look).await
}

/// Each peer opens a channel to us.
pub(super) async fn with_peers(count: usize) -> Result<Scene> {
    const TABLES: &str = "[channels]\nmax_opens_per_hour = 1000\n";
    let names: Vec<_> = (0..count).map(|number| format!("peer-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let builder = Deployment::builder().replicas(2).counterparties(&names).in_memory(&names).node_tables(TABLES);
    let builder = builder.settings(&format!("signer.rules.channel_places = {}", 2 * count));
    let scene = Scene::start(builder.durable(false)).await?;
    scene.fund_all(2, Amount::from_sat(20_000_000)).await?;
    let (node_id, address) = (scene.node_id().await?, scene.leader().await?.0.peer_address());
    for (number, peer) in scene.counterparties().iter().enumerate() {
        scene.connect_to(peer.node_id(), peer.address()).await?;
        peer.open_channel(node_id, &address, 500_000, false).await?;
        let funded = async || {
            let funding = peer.channels().first().and_then(|channel| channel.funding_txo);
            Ok(Probe::some(funding, || format!("{:?}", peer.events().last())))
        };
        scene.unconfirmed(scene.wait_for("a funding transaction", PROMPT, funded).await?.txid).await?;
        // LDK takes only so many peers with unconfirmed channels.
        if number % 20 == 19 {
            scene.mine(1).await?;
        }
    }
    scene.mine(6).await?;
    usable_with(&scene, &scene.counterparties().iter().collect::<Vec<_>>()).await?;
    Ok(scene)
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_peer_that_crashes_each_leader_is_set_aside_and_its_channel_stays_defended() {
    let count = std::env::var("HOLDFAST_PEERS").map_or(4, |count| count.parse().unwrap());
    let scene = with_peers(count).await.unwrap();
    let mut others: Vec<_> = scene.counterparties().iter().collect();
    let culprit = others.remove(count / 2);
    scene.receive(culprit, 100_000_000).await.unwrap();
    scene.hold_ours(culprit, 30_000).await.unwrap();
    let channel = scene.channel_with(culprit).await.unwrap();

    // The peer repeats its HTLC to each leader, because none can commit it.
    let invoice = scene.invoice(1_000_000, "fatal").await.unwrap();
    let has_hash = format!("position('\\x{}'::bytea IN NEW.bytes) > 0", invoice.payment_hash);
    for table in ["monitor_updates", "monitors", "manager_chunk"] {
        plant(&scene, table, &has_hash).await.unwrap();
    }
    let began = Instant::now();
    culprit.pay(&invoice.invoice).await.unwrap();
    let entry = until_set_aside(&scene).await.unwrap();
    let name = format!("peer:{}", culprit.node_id());
    assert_eq!((entry.name.as_str(), entry.crash.as_str()), (name.as_str(), "Postgres refused a commit"));
    usable_with(&scene, &others).await.unwrap();
    try_join_all(others.iter().take(10).map(|peer| scene.receive(peer, 1_000_000))).await.unwrap();
    println!("with {count} peers, payments flowed again after {:.1?}", began.elapsed());

    // It outlasts an ordinary takeover, which adds nothing to it.
    scene.take_over().await.unwrap();
    assert_eq!(scene.ok(&["quarantine", "list"])["entries"].as_array().unwrap().len(), 1);
    assert!(findings(&scene, "quarantine")[0].starts_with(&name));
    has_metric(&scene, &format!("holdfast_quarantined{{name=\"{name}\"}} 1")).await.unwrap();
    assert!(!scene.channel_with(culprit).await.unwrap().usable);

    // The peer's own commitment must not close the channel first.
    culprit.halt().await.unwrap();
    try_join_all(others.iter().skip(3).map(|peer| peer.halt())).await.unwrap();
    scene.mine(200).await.unwrap();
    let funding = outpoint(&channel.funding_outpoint).unwrap();
    // One of these blocks may have it already.
    let is_spent = async || {
        let output = scene.bitcoind().rpc("gettxout", &[json!(funding.txid), json!(funding.vout)]).await?;
        Ok(Probe::when(output.is_null(), (), || "the funding output is unspent".into()))
    };
    scene.wait_for("our commitment, for the expired HTLC", PROMPT, is_spent).await.unwrap();
    assert_eq!(scene.ok(&["quarantine", "release", &name])["entries"], json!([]));
    assert_eq!(findings(&scene, "quarantine"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_stored_payment_that_crashes_each_leader_is_set_aside_and_loses_no_row() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let invoice = scene.invoice(1_000_000, "fatal").await.unwrap();
    let is_paid = format!("NEW.payment_hash = '\\x{}' AND NEW.status = 'succeeded'", invoice.payment_hash);
    plant(&scene, "payments", &is_paid).await.unwrap();
    let hash = bob.pay(&invoice.invoice).await.unwrap();
    let name = until_set_aside(&scene).await.unwrap().name;
    assert_eq!(name, format!("payment:{}", invoice.payment_hash));
    usable_with(&scene, &[alice, bob]).await.unwrap();
    scene.receive(bob, 2_000_000).await.unwrap();

    mend(&scene).await.unwrap();
    scene.take_over().await.unwrap();
    scene.ok(&["quarantine", "release", &name]);
    assert!(matches!(bob.outcome(hash, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));
    assert_eq!(scene.whole_payment(&invoice.payment_hash).await.unwrap().status(), v1::PaymentStatus::Succeeded);
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_panic_names_its_payment_and_kills_name_nothing() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    for _ in 0..4 {
        scene.take_over().await.unwrap();
    }
    assert_eq!(scene.ok(&["quarantine", "list"]), json!({ "entries": [], "searching": false }));

    // The amount and the fee limit of a waiting payment overflow when they are added.
    scene.channels_usable(2).await.unwrap();
    let hash = hex::encode(scene.hold_ours(alice, 1000).await.unwrap().hash.0);
    scene.stop_replicas().unwrap();
    let damage = r#"UPDATE holdfast.kv SET value = convert_to((convert_from(value, 'UTF8')::jsonb
        || '{"amount_msat": 18446744073709551615, "stage": {"unapproved": {"order": ""}}}')::text, 'UTF8') WHERE key = $1
        AND primary_namespace = 'accepted-payments'"#;
    assert_eq!(scene.postgres().client().await.unwrap().execute(damage, &[&hash]).await.unwrap(), 1);
    let entry = until_set_aside(&scene).await.unwrap();
    assert_eq!(entry.name, format!("payment:{hash}"));
    assert!(entry.crash.starts_with("a panic at node/payments/src/"), "{entry:?}");
    usable_with(&scene, &[alice, bob]).await.unwrap();
    scene.pay(&alice.invoice(1_000_000, "another").await.unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_without_a_cause_the_leader_still_watches_the_chain_and_answers() {
    let scene = Scene::with_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let channel = scene.channel_with(alice).await.unwrap();
    // As three leaders would have left them that died while nothing from outside was under way.
    scene.stop_replicas().unwrap();
    let crashes =
        "INSERT INTO holdfast.kv SELECT 'crashes', '', ago::text, convert_to(json_build_object('term', term - ago,
        'unix_s', 0, 'cause', 'a panic', 'suspects', json_build_array())::text, 'UTF8')
        FROM holdfast.leadership, generate_series(0, 2) ago WHERE term >= ago";
    let client = scene.postgres().client().await.unwrap();
    client.batch_execute("UPDATE holdfast.leadership SET term = term + 2").await.unwrap();
    client.batch_execute(crashes).await.unwrap();
    assert_eq!(until_set_aside(&scene).await.unwrap().name, "all");
    assert_eq!(findings(&scene, "leader-crashes").len(), 1);
    assert!(scene.channels().await.unwrap().iter().all(|channel| !channel.usable));

    scene.force_close(&channel).await.unwrap();
    scene.unconfirmed_spender("our commitment", outpoint(&channel.funding_outpoint).unwrap()).await.unwrap();
    scene.mine(1).await.unwrap();
    scene.ok(&["quarantine", "release", "all"]);
    usable_with(&scene, &[bob]).await.unwrap();
    scene.receive(bob, 1_000_000).await.unwrap();
}
