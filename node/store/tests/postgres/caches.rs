//! Large values that a leader stores beside its batches.

use std::time::{Duration, Instant};

use holdfast_model::{Batch, Caches, Store};
use holdfast_store::postgres::PgCaches;

use crate::server::{Server, lead, open, until};
use crate::store::put;

fn noise(bytes: usize, salt: u64) -> Vec<u8> {
    let (mut noise, mut state) = (Vec::with_capacity(bytes + 16), u128::from(salt));
    while noise.len() < bytes {
        state = (state ^ (state >> 64)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).wrapping_add(1);
        noise.extend_from_slice(&state.to_le_bytes());
    }
    noise.truncate(bytes);
    noise
}

/// About the size of the main network's graph.
const GRAPH: usize = 60_000_000;

#[tokio::test(flavor = "multi_thread")]
async fn payments_do_not_wait_while_a_large_graph_is_stored() {
    let server = Server::quick().await;
    let (leadership, store) = open(&server.config()).await;
    let mut caches = PgCaches::new(server.config(), leadership.term);
    let mut graph = noise(GRAPH, 0);
    let begin = Instant::now();
    let storing = tokio::spawn({
        let graph = graph.clone();
        async move { caches.store("graph", graph).await.map(|()| caches) }
    });
    let (mut commits, mut longest) = (0, Duration::ZERO);
    while !storing.is_finished() {
        let begin = Instant::now();
        store.commit(&Batch { kv: vec![put("a", b"1")], ..Batch::default() }).await.unwrap();
        longest = longest.max(begin.elapsed());
        commits += 1;
    }
    let mut caches = storing.await.unwrap().unwrap();
    println!("stored in {:?}; {commits} commits meanwhile, the longest took {longest:?}", begin.elapsed());
    assert!(commits > 10 && longest < Duration::from_secs(1), "{commits} commits, the longest took {longest:?}");

    let begin = Instant::now();
    assert!(caches.load("graph").await.as_ref() == Some(&graph), "another graph");
    println!("loaded in {:?}", begin.elapsed());
    let admin = server.admin().await;
    let now: i64 = admin.query_one("SELECT pg_current_xact_id()::text::bigint", &[]).await.unwrap().get(0);
    graph[GRAPH / 2] ^= 1;
    caches.store("graph", graph.clone()).await.unwrap();
    let count = "SELECT count(*), count(*) FILTER (WHERE xmin::text::bigint > $1) FROM holdfast.cache_chunks";
    let row = admin.query_one(count, &[&now]).await.unwrap();
    let (all, fresh): (i64, i64) = (row.get(0), row.get(1));
    assert!(all > 30_000 && fresh < 10, "{fresh} of {all} chunks were written for one changed byte");
    assert!(caches.load("graph").await == Some(graph), "another graph");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_written_graph_is_ignored() {
    let server = Server::quick().await;
    let (leadership, _store) = open(&server.config()).await;
    let admin = server.admin().await;
    let (old, new) = (noise(3_000_000, 0), noise(3_000_000, 1 << 32));
    let mut caches = PgCaches::new(server.config(), leadership.term);
    assert_eq!(caches.load("graph").await, None);
    caches.store("graph", old.clone()).await.unwrap();
    caches.store("scorer", new[..100_000].to_vec()).await.unwrap();

    // The leader dies just before the last statement.
    let count = "SELECT count(*) FROM holdfast.cache_chunks WHERE name = 'graph'";
    let before: i64 = admin.query_one(count, &[]).await.unwrap().get(0);
    let mut other = server.admin().await;
    let in_its_way = other.transaction().await.unwrap();
    in_its_way.execute("SELECT FROM holdfast.caches WHERE name = 'graph' FOR UPDATE", &[]).await.unwrap();
    let storing = tokio::spawn({
        let new = new.clone();
        async move { caches.store("graph", new).await }
    });
    let waits = "FROM pg_stat_activity WHERE application_name = 'holdfast-write' AND wait_event_type = 'Lock'";
    until(&admin, &format!("SELECT EXISTS (SELECT {waits})")).await;
    admin.execute(&format!("SELECT pg_terminate_backend(pid, 5000) {waits}"), &[]).await.unwrap();
    storing.await.unwrap().unwrap_err();
    in_its_way.commit().await.unwrap();
    let half: i64 = admin.query_one(count, &[]).await.unwrap().get(0);
    assert!(half > before * 3 / 2, "{before} chunks, then {half}");
    let mut caches = PgCaches::new(server.config(), leadership.term);
    assert!(caches.load("graph").await == Some(old), "not the graph that was there before");

    // The next leader removes the leftovers.
    caches.store("graph", new.clone()).await.unwrap();
    assert!(caches.load("graph").await.as_ref() == Some(&new));
    let after: i64 = admin.query_one(count, &[]).await.unwrap().get(0);
    assert!((after - before).abs() < before / 5, "{before} chunks, then {after}");
    assert!(caches.load("scorer").await.as_deref() == Some(&new[..100_000]));

    let lost = "DELETE FROM holdfast.cache_chunks WHERE ctid = (SELECT max(ctid) FROM holdfast.cache_chunks WHERE name = 'graph')";
    admin.execute(lost, &[]).await.unwrap();
    assert_eq!(caches.load("graph").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn p3_an_old_term_stores_no_cache() {
    let server = Server::quick().await;
    let first = lead(&server.config(), "first").await;
    let mut old = PgCaches::new(server.config(), first.term);
    old.store("graph", vec![1; 5000]).await.unwrap();
    drop(first);
    let second = lead(&server.config(), "second").await;
    for _ in 0..2 {
        assert!(old.store("graph", vec![2; 5000]).await.is_err());
    }
    assert_eq!(PgCaches::new(server.config(), second.term).load("graph").await, Some(vec![1; 5000]));
}

/// Before schema 11, the graph was in the key-value table.
#[tokio::test(flavor = "multi_thread")]
async fn the_graph_of_an_older_release_is_loaded() {
    let server = Server::quick().await;
    let (leadership, store) = open(&server.config()).await;
    let admin = server.admin().await;
    admin.execute("INSERT INTO holdfast.kv VALUES ('gossip', '', 'graph', 'old')", &[]).await.unwrap();
    let mut caches = PgCaches::new(server.config(), leadership.term);
    assert_eq!(caches.load("graph").await.as_deref(), Some(&b"old"[..]));
    assert!(store.load().await.unwrap().kv.is_empty());
    caches.store("graph", b"new".to_vec()).await.unwrap();
    assert_eq!(caches.load("graph").await.as_deref(), Some(&b"new"[..]));
    assert_eq!(admin.query_one("SELECT count(*) FROM holdfast.kv", &[]).await.unwrap().get::<_, i64>(0), 0);
}
