//! A primary that loses its synchronous standby, and a standby that is promoted.

use std::time::Duration;

use holdfast_model::{Batch, Store};
use holdfast_postgres::server::set;
use holdfast_postgres::{Deadline, Failure, Purpose, Session, answered};
use holdfast_store::leader::Leadership;
use holdfast_store::postgres::{PgReader, PgStore, ServerFacts};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::server::{NODE, Pair, Proxy, Server, lead, until};

const SOON: Duration = Duration::from_secs(20);
/// Longer than a leader waits before it looks for another primary.
const A_WHILE: Duration = Duration::from_secs(5);

const ONE_WAITS: &str = "SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
const COMMIT_WAITS: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')";

/// A leader with one committed batch, and another that waits because the standby is gone.
async fn stuck(pair: &Pair) -> (Leadership, JoinHandle<PgStore>) {
    // All sessions of a replica share one configuration.
    let config = pair.config();
    let leadership = lead(&config, "first").await;
    let store = PgStore::open(&config, leadership.term, NODE).await.unwrap();
    store.commit(&Batch::default()).await.unwrap();
    pair.cut().await;
    let committing = tokio::spawn(async move {
        store.commit(&Batch::default()).await.unwrap();
        store
    });
    until(&pair.primary.admin().await, COMMIT_WAITS).await;
    (leadership, committing)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_and_standbys_move_to_the_promoted_server() {
    let pair = Pair::of(Server::quick().await).await;
    let (mut leadership, committing) = stuck(&pair).await;
    let config = pair.config();
    let second = tokio::spawn(async move { lead(&config, "second").await });
    let old = pair.primary.admin().await;
    until(&old, ONE_WAITS).await;

    // The old primary keeps running and accepts writes.
    pair.promote().await;
    let store = timeout(SOON, committing).await.unwrap().unwrap();
    store.commit(&Batch::default()).await.unwrap();
    let new = pair.standby.admin().await;
    until(&new, "SELECT term = 1 AND sequence = 3 FROM holdfast.last_batch").await;
    until(&new, ONE_WAITS).await;
    assert!(timeout(A_WHILE, leadership.lost()).await.is_err(), "the leader lost its lead during the move");

    drop((store, leadership));
    assert_eq!(timeout(SOON, second).await.unwrap().unwrap().term, 2);
    until(&new, "SELECT term = 2 FROM holdfast.leadership").await;
    until(&old, "SELECT term = 1 FROM holdfast.leadership").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_lost_synchronous_standby_is_a_pause() {
    let pair = Pair::of(Server::quick().await).await;
    let (mut leadership, mut committing) = stuck(&pair).await;
    assert!(timeout(A_WHILE, &mut committing).await.is_err(), "confirmed without the standby");
    let sessions = "SELECT count(*) < 10 FROM pg_stat_activity WHERE application_name LIKE 'holdfast%'";
    until(&pair.primary.admin().await, sessions).await;
    pair.mend().await;
    timeout(SOON, committing).await.unwrap().unwrap().commit(&Batch::default()).await.unwrap();
    assert!(timeout(Duration::from_secs(1), leadership.lost()).await.is_err(), "lost without a rival");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_that_waits_for_a_lost_standby_continues_when_that_is_promoted() {
    let pair = Pair::of(Server::quick().await).await;
    drop(lead(&pair.config(), "first").await);
    pair.cut().await;
    let config = pair.config();
    let second = tokio::spawn(async move { lead(&config, "second").await });
    until(&pair.primary.admin().await, COMMIT_WAITS).await;
    pair.promote().await;
    let leadership = timeout(SOON, second).await.unwrap().unwrap();
    assert_eq!(leadership.term, 2);
    until(&pair.standby.admin().await, "SELECT term = 2 FROM holdfast.leadership").await;
}

/// The frozen server enforces none of its timeouts, and closes no connection.
#[tokio::test(flavor = "multi_thread")]
async fn p7_a_standby_leads_after_the_primary_has_frozen_and_the_leader_has_died() {
    let pair = Pair::of(Server::quick().await).await;
    let first = lead(&pair.config(), "first").await;
    let (config, reader) = (pair.config(), PgReader::new(pair.config()));
    let second = tokio::spawn(async move { lead(&config, "second").await });
    until(&pair.primary.admin().await, ONE_WAITS).await;
    assert_eq!(reader.leadership(0).await.unwrap().term, 1);

    let _frozen = pair.primary.freeze();
    drop(first);
    let reading = tokio::spawn(async move { reader.leadership(0).await });
    pair.promote().await;
    assert_eq!(timeout(SOON, second).await.unwrap().unwrap().term, 2);
    timeout(SOON, reading).await.unwrap().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_ends_at_its_deadline_unless_commits_wait_for_the_standby() {
    const SHORT: Deadline = Deadline { usual: Duration::from_millis(100), limit: Duration::from_secs(3) };
    let server = Server::quick().await;
    let (config, admin) = (server.config(), server.admin().await);
    let session =
        Session::connect(&config, Purpose { name: "test", settings: "", reads_standby: false }).await.unwrap();
    let client = &session.client;
    let run = |sql: &'static str| answered(&config, SHORT, async move { Ok(client.batch_execute(sql).await?) });

    set(&admin, "synchronous_standby_names", "absent").await;
    until(&session.client, "SELECT current_setting('synchronous_standby_names') = 'absent'").await;
    let waiting = async {
        // The server's checkpointer tells the sessions to wait, a moment after the reload.
        loop {
            run("DROP TABLE IF EXISTS t; CREATE TABLE t ()").await.unwrap();
        }
    };
    assert!(timeout(A_WHILE, waiting).await.is_err());
    set(&admin, "synchronous_standby_names", "").await;
    run("").await.unwrap();

    let _frozen = server.freeze();
    assert!(matches!(timeout(SOON, run("")).await.unwrap(), Err(Failure::Away(why)) if why == "no answer in 3 s"));
}

#[tokio::test]
async fn p10_after_one_stalled_connection_an_idle_reader_does_not_wait_for_its_own() {
    /// Noticing a stall takes five seconds.
    const SOONER: Duration = Duration::from_millis(4900);
    let server = Server::quick().await;
    let proxy = Proxy::to(server.port).await;
    let idle = PgReader::of_primary(proxy.config(&server));
    idle.node().await.unwrap();
    let purpose = Purpose { name: "test", settings: "", reads_standby: false };
    let busy = Session::connect(&proxy.config(&server), purpose).await.unwrap();
    proxy.stall_all();
    timeout(2 * SOON, busy.client.batch_execute("SELECT")).await.unwrap().unwrap_err();
    timeout(SOONER, idle.node()).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_p10_a_path_that_drops_large_packets_moves_the_lead_only_to_a_better_path() {
    let server = Server::quick().await;
    let admin = server.admin().await;
    let proxy = Proxy::to(server.port).await;
    let config = proxy.config(&server);
    let mut first = lead(&config, "first").await;
    let second = tokio::spawn(async move { lead(&config, "second").await });
    until(&admin, ONE_WAITS).await;

    proxy.drop_large_requests();
    until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory')").await;
    let third = timeout(SOON, lead(&server.config(), "third")).await.unwrap();
    assert_eq!(third.term, 2, "a standby on the same path has taken over");
    timeout(SOON, first.lost()).await.unwrap();
    second.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_a_session_that_keeps_the_lock_beyond_its_timeout_is_found() {
    let server = Server::quick().await;
    let config = server.config();
    let _leader = lead(&config, "first").await;
    let found = async || ServerFacts::of(&config.servers[0], &config).await.unwrap().stuck_lock_holder;
    assert_eq!(found().await, None);

    // Without its timeout, a session looks to others as if its process were frozen.
    let stuck = Session::connect(&config, Purpose { name: "lock", settings: "", reads_standby: false }).await.unwrap();
    let pid: i32 = stuck.client.query_one("SELECT pg_backend_pid(), pg_advisory_lock(1)", &[]).await.unwrap().get(0);
    let is_old = format!("SELECT state_change < now() - interval '5 s' FROM pg_stat_activity WHERE pid = {pid}");
    until(&server.admin().await, &is_old).await;
    assert_eq!(found().await, Some(pid));
}

#[tokio::test(flavor = "multi_thread")]
async fn p10_a_query_of_the_leader_that_waits_for_a_locked_table_is_seen() {
    let server = Server::quick().await;
    let _leader = lead(&server.config(), "first").await;
    let observer = PgReader::new(server.config());
    let admin = server.admin().await;
    admin.batch_execute("BEGIN; LOCK holdfast.monitors").await.unwrap();
    assert!(!observer.activity("second").await.unwrap().leader_waits_for_table);

    let own = PgReader::of_primary(server.config());
    let query = tokio::spawn(async move { own.large_histories(0, 0).await });
    until(&server.admin().await, "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
    assert!(observer.activity("second").await.unwrap().leader_waits_for_table);
    admin.batch_execute("ROLLBACK").await.unwrap();
    query.await.unwrap().unwrap();
}
