//! Commits wait for the synchronous standby, and survive when it takes over.

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use holdfast_postgres::server::{Pair, Proxy, Server, set, until};
use holdfast_signer::guard::{Copies, GuardStore, PostgresStore, StoreError};

use super::{
    commit,
    fresh::{guard, open, postgres, prepare, wait},
    journal,
};

const COMMIT_WAITS: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')";

fn pair() -> Pair {
    wait(async {
        let primary = Server::start(&["autovacuum=off"]).await;
        prepare(&primary).await;
        Pair::of(primary).await
    })
}

fn soon(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "never happened: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn end_of<T>(thread: JoinHandle<T>) -> T {
    soon("the end of a call", || thread.is_finished());
    thread.join().unwrap()
}

/// Repeats a commit until there is an answer, as a signer does.
fn append(store: &PostgresStore, number: u64) -> bool {
    iter::repeat_with(|| store.append(&commit(number, b'a'))).find_map(Result::ok).unwrap()
}

/// The old primary keeps running, and accepts connections.
#[test]
fn no_acknowledged_commit_is_lost_when_the_standby_takes_over() {
    const COMMITS: u64 = 300;
    let pair = pair();
    // The promoted server has no standby.
    let store = open(&guard(pair.config(), Copies::One));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let newest = acknowledged.clone();
    let appending = thread::spawn(move || {
        for number in 1..=COMMITS {
            assert!(append(&store, number), "commit {number} was lost, or added twice");
            newest.store(number, Ordering::SeqCst);
        }
    });
    soon("a third of the commits", || acknowledged.load(Ordering::SeqCst) >= COMMITS / 3);
    wait(async {
        pair.cut().await;
        until(&pair.primary.admin().await, COMMIT_WAITS).await;
        pair.promote().await;
    });
    end_of(appending);
    let all: Vec<_> = (1..=COMMITS).map(|number| (number, commit(number, b'a').page)).collect();
    assert!(journal(&open(&guard(pair.standby.config(), Copies::One))) == all);
    assert!(journal(&open(&guard(pair.primary.config(), Copies::One))).len() < all.len(), "the old primary is in use");
}

/// If somebody cancels the wait for the standby, Postgres answers "committed" with a warning, and shows the commit.
#[test]
fn a_commit_that_the_standby_may_lack_counts_for_nobody() {
    let pair = pair();
    let signer = || open(&guard(pair.config(), Copies::Standby));
    let (first, second) = (signer(), signer());
    assert_eq!(first.append(&commit(1, b'a')), Ok(true));
    let admin = wait(pair.primary.admin());
    wait(pair.cut());
    let appending = thread::spawn(move || append(&first, 2));
    for _ in 0..3 {
        wait(until(&admin, COMMIT_WAITS));
        let cancel = "SELECT pid, pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        let pid: i32 = wait(admin.query_one(cancel, &[])).unwrap().get(0);
        let waits = format!("SELECT FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'SyncRep'");
        wait(until(&admin, &format!("SELECT NOT EXISTS ({waits})")));
    }
    wait(until(&admin, "SELECT max(number) = 2 FROM guard.journal"));
    let reading = thread::spawn(move || second.read(1).unwrap());
    wait(until(&admin, "SELECT count(*) = 2 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"));
    assert!(!appending.is_finished(), "acknowledged without the standby");
    assert!(!reading.is_finished(), "shown to another signer without the standby");
    wait(pair.mend());
    assert!(end_of(appending));
    assert_eq!(end_of(reading).newest, Some((2, commit(2, b'a').page)));
}

#[test]
fn a_repeated_commit_waits_for_the_first_attempt() {
    let pair = pair();
    let proxy = wait(Proxy::to(pair.primary.port));
    let store = Arc::new(open(&guard(proxy.config(&pair.primary), Copies::Standby)));
    assert_eq!(store.append(&commit(1, b'a')), Ok(true));
    let admin = wait(pair.primary.admin());
    wait(pair.cut());
    let signer = store.clone();
    let appending = thread::spawn(move || signer.append(&commit(2, b'a')));
    wait(until(&admin, COMMIT_WAITS));
    proxy.cut_all();
    wait(until(&admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid')"));
    assert!(!appending.is_finished());
    wait(pair.mend());
    assert_eq!(end_of(appending), Ok(true));
    assert_eq!(journal(&store).len(), 2);
}

#[test]
fn a_server_that_may_lose_commits_is_refused() {
    let postgres = postgres();
    let guard = |copies| guard(postgres.server.config(), copies);
    let refused = |copies, why: &str| match PostgresStore::create(&guard(copies)) {
        Err(StoreError::Unavailable(error)) => assert!(error.contains(why), "{error}"),
        _ => panic!("not refused: {why}"),
    };
    let admin = wait(postgres.server.admin());
    let setting = |name: &str, value: &str| {
        wait(set(&admin, name, value));
        wait(until(&admin, &format!("SELECT current_setting('{name}') = '{value}'")));
    };
    refused(Copies::Standby, "guard.postgres.copies");
    setting("fsync", "off");
    refused(Copies::One, "set its fsync to on");
    setting("fsync", "on");

    // An operator gives up waiting for the standby, which releases the commit.
    setting("synchronous_standby_names", "*");
    let store = open(&guard(Copies::Standby));
    let appending = thread::spawn(move || (1..).find_map(|number| store.append(&commit(number, b'a')).err()).unwrap());
    wait(until(&admin, COMMIT_WAITS));
    setting("synchronous_standby_names", "");
    let StoreError::Unavailable(error) = end_of(appending) else { panic!("damaged") };
    assert!(error.contains("no synchronous standby"), "{error}");
}

#[test]
fn p7_signers_follow_the_guard_to_another_cluster_only_if_that_has_their_newest_commit() {
    let mut old = postgres().server;
    let new = wait(Server::unrelated_to(&old));
    wait(prepare(&new));
    let [writer, reader] = [(); 2].map(|()| {
        let mut config = old.config();
        wait(holdfast_postgres::look(&config)).unwrap();
        config.servers.extend(new.config().servers);
        open(&guard(config, Copies::One))
    });
    assert!(append(&writer, 1));
    old.copy_rows_to(&new);
    assert!(append(&writer, 2));
    reader.read(0).unwrap();
    old.crash();
    for store in [&writer, &reader] {
        let refusal = store.journal(0, 1).unwrap_err().to_string();
        assert!(refusal.contains("lacks our newest commits"), "{refusal}");
    }

    assert!(append(&open(&guard(new.config(), Copies::One)), 2));
    assert_eq!(writer.append(&commit(3, b'a')), Ok(true));
    assert_eq!(journal(&reader).len(), 3);
}
