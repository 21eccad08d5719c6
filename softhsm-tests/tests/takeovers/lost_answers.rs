//! The leader dies while a command waits for its answer: just before and just after each commit that the command
//! causes. The command gets its answer from the next leader, and nothing is done twice.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use bitcoin::{Amount, OutPoint};
use holdfast_local::{Deployment, Probe};
use holdfast_proto::node::v1::PaymentDirection;
use holdfast_softhsm_tests::{PROMPT, Scene, cli::answer, onchain::mempool};
use serde_json::Value;

/// A commit, identified by a row that it writes.
#[derive(Clone, Copy, Debug)]
struct Moment {
    table: &'static str,
    row: &'static str,
}

/// The commit that accepts the command, with its idempotency key.
const ACCEPTED: Moment = Moment { table: "payment_keys", row: "true" };
const SETTLED: Moment = Moment { table: "payments", row: "NEW.direction = 'outbound' AND NEW.status = 'succeeded'" };
const FUNDING_OFFERED: Moment = Moment {
    table: "kv",
    row: r#"NEW.primary_namespace = 'fundings' AND position('"txid":"'::bytea IN NEW.value) > 0"#,
};
const FUNDING_SENT: Moment = Moment { table: "onchain_broadcasts", row: "true" };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    Lost,
    Kept,
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_p3_a_command_gets_its_lost_answer_from_the_next_leader() {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    scene.fund_all(8, Amount::from_sat(1_000_000)).await.unwrap();
    scene.open_channel_to(scene.alice(), 500_000).await.unwrap();
    let peer = format!("{}@{}", scene.alice().node_id(), scene.alice().address());
    let mut funded: BTreeSet<String> = funding_outpoints(&scene).await;

    for commit in [Commit::Lost, Commit::Kept] {
        let label = format!("{commit:?}");
        let made =
            answer_of(&scene, ACCEPTED, commit, &["invoice", "create", "5sat", "--label", &label]).await.unwrap();
        let payments = scene.payments().await.unwrap();
        let ours =
            |p: &&holdfast_proto::node::v1::Payment| p.direction() == PaymentDirection::Inbound && p.label == label;
        let invoices: Vec<_> = payments.iter().filter(ours).map(|p| p.invoice.as_str()).collect();
        assert_eq!(
            invoices,
            [made["invoice"].as_str().unwrap()],
            "the node must have one invoice, the one of the answer"
        );

        for moment in [ACCEPTED, SETTLED] {
            let invoice = scene.alice().invoice(1_000_000, "once").await.unwrap();
            let paid = answer_of(&scene, moment, commit, &["pay", &invoice]).await.unwrap();
            assert_eq!(paid["status"], "succeeded", "{moment:?}: {paid}");
            let hash = paid["payment_hash"].as_str().unwrap();
            let hash = ldk_node::lightning_types::payment::PaymentHash(hex::decode(hash).unwrap().try_into().unwrap());
            assert_eq!(scene.alice().await_received_msat(hash, PROMPT).await.unwrap(), [1_000_000]);
        }

        for moment in [ACCEPTED, FUNDING_OFFERED, FUNDING_SENT] {
            let opened = answer_of(&scene, moment, commit, &["channel", "open", &peer, "100000sat"]).await.unwrap();
            let outpoint = opened["funding_outpoint"].as_str().unwrap_or_else(|| panic!("{moment:?}: {opened}"));
            assert!(funded.insert(outpoint.to_owned()), "{moment:?}: the answer names an old channel");
            assert_eq!(
                funding_outpoints(&scene).await,
                funded,
                "{moment:?}: there must be one new channel, the one of the answer"
            );
            scene.unconfirmed(outpoint.parse::<OutPoint>().unwrap().txid).await.unwrap();
        }
        assert_eq!(mempool(scene.bitcoind()).await.unwrap().len(), 3, "each channel must be funded once");
        // LDK accepts at most four unconfirmed channels from a peer.
        scene.mine(6).await.unwrap();
        scene.channels_usable(funded.len()).await.unwrap();
    }
}

/// Runs a command, kills the leader at this commit, and returns the command's answer.
async fn answer_of(scene: &Scene, moment: Moment, commit: Commit, line: &[&str]) -> Result<Value> {
    let postgres = scene.postgres().client().await?;
    let Moment { table, row } = moment;
    postgres
        .batch_execute(&format!(
            "CREATE OR REPLACE FUNCTION holdfast.wait() RETURNS trigger LANGUAGE plpgsql AS
                 $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END $$;
             CREATE TRIGGER wait BEFORE INSERT ON holdfast.{table} FOR EACH ROW WHEN ({row})
                 EXECUTE FUNCTION holdfast.wait();
             SELECT pg_advisory_lock(1)"
        ))
        .await?;
    let waiting = scene.begin(line)?;
    let held = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ShareLock' AND NOT granted";
    scene
        .wait_for(&format!("the commit of {moment:?}"), PROMPT, async || {
            let held: i64 = postgres.query_one(held, &[]).await?.try_get(0)?;
            Ok(Probe::when(held > 0, (), || "no commit is waiting".into()))
        })
        .await?;
    let (leader, _) = scene.leader().await?;
    let term =
        async || anyhow::Ok(postgres.query_one("SELECT term FROM holdfast.leadership", &[]).await?.get::<_, i64>(0));
    let old = term().await?;
    leader.kill()?;
    if commit == Commit::Lost {
        // The next leader ends the old one's database sessions before it raises the term.
        let raised = async || Ok(Probe::when(term().await? > old, (), || format!("the term is still {old}")));
        scene.wait_for("the next term", PROMPT, raised).await?;
    }
    postgres.batch_execute("SELECT pg_advisory_unlock(1)").await?;
    postgres.batch_execute(&format!("DROP TRIGGER wait ON holdfast.{table}")).await?;
    let answer = scene.explain(answer(waiting).with_context(|| format!("{line:?}, {commit:?}, {moment:?}")));
    leader.start().await?;
    answer
}

async fn funding_outpoints(scene: &Scene) -> BTreeSet<String> {
    scene.channels().await.unwrap().into_iter().map(|channel| channel.funding_outpoint).collect()
}
