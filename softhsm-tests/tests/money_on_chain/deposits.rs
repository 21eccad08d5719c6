//! Each step of a deposit causes one event, whichever replica leads: seen, mined, confirmed, and undone by a
//! reorganisation.

use bitcoin::{Address, Amount};
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene};
use serde_json::Value;

/// The configuration's default.
const CONFIRMATIONS: u32 = 6;

#[tokio::test(flavor = "multi_thread")]
async fn p2_p3_each_step_of_a_deposit_causes_one_event_through_takeovers_and_a_reorganisation() {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    let (_, mut client) = scene.leader().await.unwrap();
    let address = client.new_address(v1::NewAddressRequest::default()).await.unwrap().into_inner().address;
    let label = v1::SetLabelRequest { reference: address.clone(), label: "customer 7".into() };
    client.set_label(label).await.unwrap();
    let to: Address = address.parse::<Address<_>>().unwrap().require_network(bitcoin::Network::Regtest).unwrap();

    let txid = scene.bitcoind().pay(&[(to, Amount::from_sat(123_456))]).await.unwrap();
    let mut story = vec!["seen 0".to_owned()];
    tells(&scene, &story).await;
    // It cannot be spent yet: its sender can still replace it.
    let seen = scene.balance().await.unwrap();
    assert_eq!(
        [seen.onchain_pending_sat, seen.onchain_incoming_sat, seen.onchain_spendable_sat],
        [123_456, 123_456, 0]
    );
    scene.take_over().await.unwrap();
    scene.mine(1).await.unwrap();
    story.push("mined 1".into());
    tells(&scene, &story).await;
    scene.take_over().await.unwrap();
    scene.mine(CONFIRMATIONS - 1).await.unwrap();
    story.push(format!("confirmed {CONFIRMATIONS}"));
    tells(&scene, &story).await;

    scene.bitcoind().reorganise(CONFIRMATIONS).await.unwrap();
    scene.synced().await.unwrap();
    story.push("taken-back 0".into());
    tells(&scene, &story).await;
    scene.take_over().await.unwrap();
    scene.mine(1).await.unwrap();
    story.push("mined 1".into());
    scene.mine(CONFIRMATIONS - 1).await.unwrap();
    story.push(format!("confirmed {CONFIRMATIONS}"));
    let told = tells(&scene, &story).await;
    scene.take_over().await.unwrap();
    scene.mine(2).await.unwrap();
    assert_eq!(tells(&scene, &story).await, told, "no event may be repeated");

    for event in &told {
        let of = &event["subject"];
        assert!(of["outpoint"].as_str().unwrap().starts_with(&txid.to_string()), "{event}");
        let (to, sat, label) = (&of["address"], &of["amount_sat"], &of["label"]);
        assert_eq!((to, sat, label), (&address.clone().into(), &123_456.into(), &"customer 7".into()));
        assert_eq!(of["block_hash"].is_null(), of["confirmations"] == 0, "{event}");
    }
    super::double_spends::nothing_counts_on_a_deposit_that_its_sender_took_back(&scene).await.unwrap();
}

/// Waits until the event log has exactly the events in `story`.
async fn tells(scene: &Scene, story: &[String]) -> Vec<Value> {
    let database = scene.postgres().client().await.unwrap();
    let are_stored = async || {
        let stored = database.query("SELECT FROM holdfast.events WHERE topic = 'deposit'", &[]).await?.len();
        Ok(Probe::when(stored >= story.len(), stored, || format!("{stored} of {story:?}")))
    };
    let events = deposits(scene, scene.wait_for("the deposit's events", PROMPT, are_stored).await.unwrap());
    assert_eq!(events.iter().map(short).collect::<Vec<_>>(), story);
    events
}

fn short(event: &Value) -> String {
    format!("{} {}", event["event"].as_str().unwrap(), event["subject"]["confirmations"])
}

/// The oldest `count` events of deposits.
fn deposits(scene: &Scene, count: usize) -> Vec<Value> {
    let output = scene.cli(&["watch", "--from", "oldest", "--topic", "deposit", "--count", &count.to_string()]);
    assert!(output.status.success(), "{output:?}");
    let lines = String::from_utf8(output.stdout).unwrap();
    let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.filter(|line| !line["event"].is_null()).collect()
}
