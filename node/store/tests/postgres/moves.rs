//! The database moves to another cluster, as with `pg_upgrade` or logical replication.

use std::time::Duration;

use holdfast_model::{Batch, Direction, Effect, PaymentStatus, Store, Versions};
use holdfast_postgres::server::set;
use holdfast_postgres::{Failure, Purpose, Session};
use holdfast_store::postgres::{PgConfig, PgFollower, PgReader, Refusal, ServerFacts};
use tokio::time::timeout;
use tokio_postgres::Client;

use crate::events::batch;
use crate::ledger::part;
use crate::server::{Server, lead, open, until};
use crate::store::payment;

const SOON: Duration = Duration::from_secs(20);
const TEST: Purpose = Purpose { name: "test", settings: "", reads_standby: false };

fn paid(hash: u8) -> Batch {
    batch([
        Effect::Payment(payment(hash, Direction::Inbound, PaymentStatus::Succeeded)),
        Effect::PaymentPart(part([hash; 32], [hash; 32], Direction::Inbound, "aa", 1000)),
    ])
}

async fn set_read_only(server: &Server, value: &str) {
    let admin = server.admin().await;
    set(&admin, "default_transaction_read_only", value).await;
    until(&admin, &format!("SELECT current_setting('transaction_read_only') = '{value}'")).await;
}

async fn assert_refused(config: &PgConfig, says: &str) {
    let failure = Session::connect(config, TEST).await.err();
    assert!(matches!(&failure, Some(Failure::Away(why)) if why.contains(says)), "{failure:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_replicas_follow_to_another_cluster_once_it_has_all_commits_and_the_old_one_takes_no_writes() {
    let old = Server::standby_of(&Server::quick().await).await;
    let new = Server::unrelated_to(&old).await;
    old.admin().await.batch_execute("SELECT pg_promote()").await.unwrap();
    let hide = "CREATE ROLE limited LOGIN; REVOKE ALL ON FUNCTION pg_control_system FROM PUBLIC";
    for server in [&old, &new] {
        server.admin().await.batch_execute(hide).await.unwrap();
    }
    // A process that has used the old server, and lists the new one first.
    let process = async |user: &str| {
        let mut config = PgConfig { user: user.into(), ..old.config() };
        assert_eq!(Session::connect(&config, TEST).await.unwrap().timeline, Some(2));
        config.servers.insert(0, new.config().servers.remove(0));
        config
    };
    let leader = process("holdfast").await;
    let standby = process("holdfast").await;
    let limited = process("limited").await;
    let (_leadership, store) = open(&leader).await;

    set_read_only(&old, "on").await;
    assert_refused(&leader, "cannot show its newest commit").await;
    set_read_only(&old, "off").await;

    old.copy_rows_to(&new);
    let session = Session::connect(&leader, TEST).await.unwrap();
    assert_eq!(session.timeline, Some(2), "it has left a server that accepts writes");
    store.commit(&paid(1)).await.unwrap();
    PgFollower::new(standby.clone()).changes(&Versions::default()).await.unwrap();

    set_read_only(&old, "on").await;
    for config in [&leader, &standby] {
        assert_refused(config, "lacks our newest commits").await;
        assert_eq!(ServerFacts::of(&config.servers[0], config).await.unwrap().refusal, Some(Refusal::OtherCluster));
    }

    old.copy_rows_to(&new);
    timeout(SOON, store.commit(&paid(2))).await.unwrap().unwrap();
    until(&new.admin().await, "SELECT count(DISTINCT settle_sequence) = 2 FROM holdfast.payments").await;
    assert!(session.client.batch_execute("SELECT pg_sleep(20)").await.is_err(), "an old session is left");
    // Without the identifier, only timelines can be compared.
    assert_refused(&limited, "is an old primary on timeline 1").await;

    assert_eq!(Session::connect(&standby, TEST).await.unwrap().timeline, Some(1));
    set_read_only(&old, "off").await;
    assert_eq!(holdfast_postgres::look(&standby).await.unwrap(), Some(1), "the old cluster's timeline still counts");
}

async fn next(admin: &Client, sequence: &str) -> i64 {
    admin.query_one(&format!("SELECT nextval('{sequence}')"), &[]).await.unwrap().get(0)
}

/// A new sequence fails this test until it has a row here, and a line in `sequences.sql`.
#[tokio::test(flavor = "multi_thread")]
async fn every_sequence_in_the_catalogue_continues_after_a_reset() {
    let server = Server::quick().await;
    let config = server.config();
    let admin = server.admin().await;
    let (leadership, store) = open(&config).await;
    let catalogue = admin.query("SELECT oid::regclass::text FROM pg_class WHERE relkind = 'S'", &[]).await.unwrap();
    let sequences: Vec<String> = catalogue.iter().map(|row| row.get(0)).collect();
    let high = "SELECT setval(oid, 1000000) FROM pg_class WHERE relkind = 'S'";
    admin.batch_execute(high).await.unwrap();
    store.commit(&paid(1)).await.unwrap();
    store.commit(&paid(2)).await.unwrap();
    let rows =
        "INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel) VALUES (sha256(''), 'a', 'b');
        INSERT INTO holdfast.offers (offer_id, offer, description) VALUES (sha256('a'), '', ''), (sha256('b'), '', '');
        INSERT INTO holdfast.deposits (outpoint, address, amount_sat, standing, confirmations)
            VALUES ('ab:0', '', 1, 'unconfirmed', 0);
        INSERT INTO holdfast.imports (node_id) VALUES ('')";
    admin.batch_execute(rows).await.unwrap();
    let mut unused = Vec::new();
    for sequence in &sequences {
        unused.push(next(&admin, sequence).await);
    }

    // The writes beside the batches check the sequences too.
    let write = async || PgReader::of_primary(config.clone()).end_receipt_demand(1).await.unwrap();
    write().await;
    for (sequence, unused) in sequences.iter().zip(&unused) {
        assert_eq!(next(&admin, sequence).await, unused + 1, "{sequence} has moved without need");
    }
    for (sequence, unused) in sequences.iter().zip(&unused) {
        admin.batch_execute(&format!("ALTER SEQUENCE {sequence} RESTART")).await.unwrap();
        write().await;
        assert!(next(&admin, sequence).await >= *unused, "{sequence} repeats a number");
    }

    // Clients have also seen the numbers of pruned events and of an earlier node.
    drop((store, leadership));
    let moved = "UPDATE holdfast.events_pruned SET through = 70000000;
        INSERT INTO holdfast.imports (node_id, last_inbound, last_settle_index, finished_at) VALUES ('', 70000000, 70000000, now());
        SELECT setval(oid, 1) FROM pg_class WHERE relkind = 'S'";
    admin.batch_execute(moved).await.unwrap();
    let _leadership = lead(&config, "second").await;
    for (sequence, unused) in sequences.iter().zip(&unused) {
        assert!(next(&admin, sequence).await >= *unused, "{sequence} repeats a number after a takeover");
    }
    for sequence in ["events_sequence_seq", "payments_sequence_seq", "settle_sequence"] {
        assert!(next(&admin, &format!("holdfast.{sequence}")).await > 70_000_000, "{sequence}");
    }
}
