//! The parts that Holdfast needs work without it: two counterparties pay each other, and Postgres keeps its data.

use std::time::Duration;

use bitcoin::Amount;
use holdfast_local::{Deployment, Outcome, Probe};

#[tokio::test(flavor = "multi_thread")]
async fn counterparties_pay_each_other_without_holdfast() {
    let builder = Deployment::builder().counterparties(&["alice", "bob"]).durable(false);
    let deployment = builder.infrastructure().await.unwrap();
    let one = deployment.postgres().client().await.unwrap().query_one("SELECT 1", &[]).await.unwrap();
    assert_eq!(one.get::<_, i32>(0), 1);

    let (alice, bob) = (deployment.counterparty("alice"), deployment.counterparty("bob"));
    let coins = [alice, bob].map(|node| async { (node.new_address().await.unwrap(), Amount::from_sat(5_000_000)) });
    let coins = futures::future::join_all(coins).await;
    deployment.bitcoind().pay(&coins).await.unwrap();
    deployment.mine(1).await.unwrap();

    let id = alice.open_channel(bob.node_id(), &bob.address(), 1_000_000, true).await.unwrap();
    deployment.bury_funding(alice, |channel| channel.user_channel_id == id).await.unwrap();
    let usable = async || Ok(Probe::when(alice.channels()[0].is_usable, (), || format!("{:?}", alice.channels()[0])));
    deployment.wait_for("the channel", Duration::from_secs(30), usable).await.unwrap();

    let invoice = bob.invoice(123_456, "tea").await.unwrap();
    let hash = alice.pay(&invoice).await.unwrap();
    let outcome = alice.outcome(hash, Duration::from_secs(30)).await.unwrap();
    assert_eq!(outcome, Outcome::Succeeded { fee_msat: 0 });
    assert_eq!(bob.await_received_msat(hash, Duration::from_secs(30)).await.unwrap(), [123_456]);
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_keeps_commits_after_a_kill() {
    let deployment = Deployment::builder().infrastructure().await.unwrap();
    let postgres = deployment.postgres();
    postgres.client().await.unwrap().batch_execute("CREATE TABLE kept AS SELECT 7 AS seven").await.unwrap();
    postgres.kill().unwrap();
    assert!(postgres.client().await.is_err());
    postgres.start().await.unwrap();
    let row = postgres.client().await.unwrap().query_one("SELECT seven FROM kept", &[]).await.unwrap();
    assert_eq!(row.get::<_, i32>(0), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guards_standby_has_every_commit_and_the_servers_can_change_roles() {
    let builder = Deployment::builder().signers(2).guard_standby().durable(false);
    let deployment = builder.infrastructure().await.unwrap();
    let (mut primary, mut standby) = (deployment.guard(), deployment.guard_standby());
    primary.administer("CREATE TABLE kept (number int)").await.unwrap();
    for number in 0..2 {
        primary.administer(&format!("INSERT INTO kept VALUES ({number})")).await.unwrap();
        primary.kill().unwrap();
        standby.promote().await.unwrap();
        primary.follow(standby).await.unwrap();
        (primary, standby) = (standby, primary);
        // A commit waits for the standby, so this one shows that it follows.
        primary.administer("INSERT INTO kept SELECT 10 + max(number) FROM kept").await.unwrap();
        primary
            .administer(&format!("DO $$ BEGIN ASSERT {} = (SELECT count(*) FROM kept); END $$", 2 * (number + 1)))
            .await
            .unwrap();
    }
}
