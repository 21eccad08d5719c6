//! Tests what is special about the guard in Postgres: several signers, lost connections, standbys and rights. Each test
//! starts its own servers. The tests that all stores have in common are in `tests/guard`.

mod failover;
pub mod fresh;
mod operators;

use std::{thread, time::Duration};

use holdfast_postgres::server::{Proxy, until};
use holdfast_signer::guard::{Commit, Copies, GuardStore, Name, Page, PostgresStore, schema};

use self::fresh::{guard, open, postgres, wait};

/// A commit that follows the one before. `signer` makes it different from that of another signer.
fn commit(number: u64, signer: u8) -> Commit {
    // Where a sealed page has the MAC of the page before, and its own. Here, the number stands for the whole MAC.
    let mac = |number: u64| [number.to_be_bytes(); 4].concat();
    let page = [&[signer][..], &number.to_be_bytes(), &mac(number - 1)[..], &mac(number)[..]].concat();
    Commit { after: number - 1, number, records: vec![(Name::Node, page.clone())], page }
}

/// The pages of the whole journal.
fn journal(store: &PostgresStore) -> Vec<Page> {
    store.journal(0, usize::MAX).unwrap()
}

#[test]
fn two_signers_race_and_exactly_one_wins_each_commit() {
    const COMMITS: u64 = 1000;
    let postgres = postgres();
    let signers = [(postgres.store(), b'a'), (postgres.store(), b'b')];
    let winners = (1..=COMMITS).map(|number| {
        let append = |(store, name): &(PostgresStore, u8)| store.append(&commit(number, *name)).unwrap();
        let won = thread::scope(|scope| {
            let other = scope.spawn(|| append(&signers[1]));
            [append(&signers[0]), other.join().unwrap()]
        });
        match won {
            [true, false] => (number, commit(number, b'a').page),
            [false, true] => (number, commit(number, b'b').page),
            _ => panic!("commit {number}: {won:?}"),
        }
    });
    let winners: Vec<Page> = winners.collect();
    let store = &signers[0].0;
    assert!(journal(store) == winners, "the journal has other pages than the winners'");
    let changes = store.read(COMMITS - 1).unwrap();
    assert_eq!(changes.newest, winners.last().cloned());
    assert_eq!(changes.records, [(Name::Node, winners.last().unwrap().1.clone())], "the record is the loser's");
}

#[test]
fn a_signer_locks_the_others_out_until_it_is_done_or_its_lease_ends() {
    const HAS_TRIED: &str = "SELECT EXISTS (SELECT FROM pg_stat_activity
        WHERE application_name = 'holdfast-guard' AND query_start > (SELECT at FROM locked) AND query LIKE '%fsync%')";
    let postgres = postgres();
    let (tower, busy, admin) = (postgres.store(), postgres.store(), wait(postgres.server.admin()));
    thread::scope(|scope| {
        let lock = tower.lock_out_others(Duration::from_secs(3600)).unwrap();
        wait(admin.batch_execute("CREATE TABLE locked AS SELECT now() AS at")).unwrap();
        let earlier = scope.spawn(|| busy.append(&commit(1, b'b')));
        // The check of the server's settings follows each attempt.
        wait(until(&admin, HAS_TRIED));
        assert_eq!(tower.append(&commit(1, b'a')), Ok(true));
        drop(lock);
        assert_eq!(earlier.join().unwrap(), Ok(false));
    });
    let _frozen = tower.lock_out_others(Duration::from_millis(200));
    assert_eq!(busy.append(&commit(2, b'b')), Ok(true));
}

#[test]
fn a_commit_whose_answer_is_lost_is_added_once() {
    let postgres = postgres();
    let proxy = wait(Proxy::to(postgres.server.port));
    let store = open(&guard(proxy.config(&postgres.server), Copies::One));
    for number in 1..=5 {
        proxy.cut_next_answer();
        assert_eq!(store.append(&commit(number, b'a')), Ok(true));
        assert!(proxy.has_cut());
    }
    assert_eq!(journal(&store).len(), 5);
}

/// Otherwise, whoever steals a signer's password could make it forget what it has signed.
#[test]
fn signers_can_only_append() {
    let postgres = postgres();
    postgres.store().append(&commit(1, b'a')).unwrap();
    wait(async {
        let admin = postgres.server.admin().await;
        admin.batch_execute("CREATE ROLE stranger LOGIN").await.unwrap();
        let refused = async |role: &str, sql: &str| {
            admin.batch_execute(&format!("SET ROLE {role}")).await.unwrap();
            let error = admin.batch_execute(sql).await.expect_err(sql);
            assert_eq!(error.code().map(|code| code.code()), Some("42501"), "{sql}: {error:?}");
        };
        for sql in [
            "INSERT INTO guard.journal (number, after, page) VALUES (2, 1, '')",
            "UPDATE guard.record SET body = ''",
            "DELETE FROM guard.journal",
            "TRUNCATE guard.record",
            "UPDATE guard.retention SET journal_mib = 1",
            "DROP TABLE guard.journal",
            "CREATE TABLE guard.another ()",
            "CREATE OR REPLACE FUNCTION guard.append(bigint, bigint, bytea, bytea[], bytea[]) RETURNS boolean
             LANGUAGE sql AS 'SELECT true'",
        ] {
            refused("holdfast_signer", sql).await;
        }
        refused("stranger", "SELECT * FROM guard.record").await;
        refused("stranger", "SELECT guard.append(1, 2, '', '{}', '{}')").await;
    });
}

/// Signers compare the newest pages with what they know, so those stay however old they are.
#[test]
fn pages_are_deleted_after_90_days_except_the_newest() {
    let postgres = postgres();
    let (store, admin) = (postgres.store(), wait(postgres.server.admin()));
    let number = 128 * 79;
    let page = hex::encode(commit(number - 1, b'a').page);
    let old = format!(
        "INSERT INTO guard.journal (number, after, page, at)
         SELECT n, n - 1, '\\x{page}', now() - interval '91 days' FROM generate_series(1, {number} - 1) AS n"
    );
    wait(admin.batch_execute(&old)).unwrap();
    let first = || store.journal(0, 1).unwrap()[0].0;
    assert_eq!((store.append(&commit(number, b'a')), first()), (Ok(true), number - 10_000));
    wait(admin.batch_execute("UPDATE guard.journal SET at = now() - interval '89 days'")).unwrap();
    for next in number + 1..=number + 128 {
        assert_eq!(store.append(&commit(next, b'a')), Ok(true));
    }
    assert_eq!(first(), number - 10_000);
}

#[test]
fn a_flood_stays_within_the_size_limit_and_an_upgrade_sets_none() {
    let postgres = postgres();
    let (store, admin) = (postgres.store(), wait(postgres.server.admin()));
    let run = |sql: &str| wait(admin.batch_execute(sql)).unwrap();
    let limit_after_upgrade = || -> Option<i32> {
        run(&schema("holdfast_signer"));
        wait(admin.query_one("SELECT journal_mib FROM guard.retention", &[])).unwrap().get(0)
    };
    let flood = |numbers: [u64; 3]| -> Vec<u64> {
        for mut large in numbers.map(|number| commit(number, b'a')) {
            large.page = [&large.page[..], &vec![0; 1 << 20], &large.page].concat();
            assert_eq!(store.append(&large), Ok(true));
        }
        journal(&store).into_iter().map(|(number, _)| number).collect()
    };
    assert_eq!(limit_after_upgrade(), Some(4096));
    assert_eq!(flood([1, 2, 3]), [1, 2, 3]);
    run("DROP TABLE guard.retention; ALTER TABLE guard.journal DROP total_bytes");
    assert_eq!(limit_after_upgrade(), None);
    assert_eq!(flood([4, 5, 6]), [1, 2, 3, 4, 5, 6]);
    run("UPDATE guard.retention SET journal_mib = 4");
    assert_eq!(flood([7, 8, 9]), [6, 7, 8, 9]);

    run("UPDATE guard.retention SET journal_mib = NULL");
    flood([10, 11, 12]);
    assert_eq!(flood([13, 14, 15]), Vec::from_iter(6..14), "one read must not fill the signer's memory");
}

#[test]
fn the_schema_can_be_applied_again() {
    let postgres = postgres();
    let store = postgres.store();
    store.append(&commit(1, b'a')).unwrap();
    wait(async { postgres.server.admin().await.batch_execute(&schema("holdfast_signer")).await.unwrap() });
    assert_eq!(store.append(&commit(2, b'a')), Ok(true));
    assert_eq!(journal(&store).len(), 2);
}
