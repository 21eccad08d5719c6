//! The conformance suite for all stores.

use std::{
    fs,
    ops::ControlFlow,
    sync::{Arc, Barrier},
    thread,
};

use holdfast_postgres::{PgConfig, server::Server};
use holdfast_signer::guard::{
    Commit, Copies, EmbeddedStore, GuardStore, Name, PostgresGuard, PostgresStore, StoreError, schema,
};
use tokio::runtime::Runtime;

use super::{
    asks::{Answer, Ask, broadcast, open, opened, release, sign},
    rollback,
    shared::Shared,
};

/// Where a store is. It can be opened again and again, as by one signer after another.
pub trait Place: Send + Sync {
    fn open(&self) -> Arc<dyn GuardStore>;
}

/// Gets a function that makes an empty store.
type Test = fn(&dyn Fn() -> Box<dyn Place>);

const SUITE: &[(&str, Test)] = &[
    ("only the next commit is added", only_the_next_commit_is_added),
    ("a commit of another history is not added", a_commit_of_another_history_is_not_added),
    ("a repeated commit changes nothing", a_repeated_commit_changes_nothing),
    ("changes and pages are read from any commit on", changes_and_pages_are_read_from_any_commit_on),
    ("of many commits at once one is added", of_many_commits_at_once_one_is_added),
    ("large commits are whole", large_commits_are_whole),
    ("a signer continues where the last one ended", a_signer_continues_where_the_last_one_ended),
    ("an old copy is refused", rollback::an_old_copy_is_refused),
    ("an old or missing record is refused", rollback::an_old_or_missing_record_is_refused),
    ("a missing page is reported", rollback::a_missing_page_is_reported),
    ("another node's guard is refused", rollback::another_nodes_guard_is_refused),
];

fn run(empty: &dyn Fn() -> Box<dyn Place>) {
    for (name, test) in SUITE {
        println!("{name}");
        test(empty);
    }
}

struct Folder(tempfile::TempDir);

impl Place for Folder {
    fn open(&self) -> Arc<dyn GuardStore> {
        let path = self.0.path().join("guard");
        Arc::new(if path.exists() { EmbeddedStore::open(&path) } else { EmbeddedStore::create(&path) }.unwrap())
    }
}

#[test]
fn p5_embedded_store() {
    run(&|| Box::new(Folder(tempfile::tempdir().unwrap())));
    the_archive_keeps_each_section_until_it_is_deleted(&Folder(tempfile::tempdir().unwrap()));
}

#[test]
fn the_archive_continues_after_a_torn_write_and_a_lost_file() {
    let folder = Folder(tempfile::tempdir().unwrap());
    let (store, batches) = (folder.open(), [1, 2, 3, 4].map(|number| page(0, number, b"batch")));
    store.archive().unwrap().add(b"a", &batches[..2]).unwrap();
    let mut files = fs::read_dir(folder.0.path().join("guard")).unwrap().map(|entry| entry.unwrap());
    let file = files.find(|entry| entry.file_name().to_str().unwrap().starts_with("archive-61-")).unwrap().path();
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 9]).unwrap();
    store.archive().unwrap().add(b"a", &batches[2..3]).unwrap();
    assert_eq!(archived(&*store, b"a"), [batches[0].clone(), batches[2].clone()]);

    fs::remove_file(&file).unwrap();
    store.archive().unwrap().add(b"a", &batches[3..]).unwrap();
    fs::write(&file, whole).unwrap();
    assert_eq!(archived(&*store, b"a"), [0, 1, 3].map(|at| batches[at].clone()), "a backup replaces nothing newer");
}

fn archived(store: &dyn GuardStore, section: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![];
    let mut each = |batch: &[u8]| {
        all.push(batch.to_vec());
        ControlFlow::Continue(())
    };
    store.archive().unwrap().read(section, &mut each).unwrap();
    all.sort();
    all.dedup();
    all
}

/// More than one file, one read and one deletion take.
fn the_archive_keeps_each_section_until_it_is_deleted(place: &dyn Place) {
    let (store, batches) = (place.open(), Vec::from_iter((1..=1100).map(|number| page(0, number, &[7; 5000]))));
    store.append(&commit(0, 1, &[Name::Node])).unwrap();
    let archive = store.archive().unwrap();
    batches.chunks(300).for_each(|some| archive.add(b"a", some).unwrap());
    (0..2).for_each(|_| archive.add(b"ab", &batches[..1]).unwrap());
    drop(store);
    let store = place.open();
    assert!(archived(&*store, b"a") == batches);
    store.archive().unwrap().delete(b"a").unwrap();
    assert_eq!((archived(&*store, b"a").len(), archived(&*store, b"ab").len()), (0, 1));
}

impl Place for Arc<Shared> {
    fn open(&self) -> Arc<dyn GuardStore> {
        self.reliable()
    }
}

/// So that tests with this store say something about the others.
#[test]
fn p5_shared_store_of_the_tests() {
    run(&|| Box::new(Shared::new()));
}

struct Database(PostgresGuard);

impl Place for Database {
    fn open(&self) -> Arc<dyn GuardStore> {
        Arc::new(PostgresStore::open(&self.0).or_else(|_| PostgresStore::create(&self.0)).unwrap())
    }
}

#[test]
fn p5_postgres_store() {
    let runtime = Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(&["autovacuum=off"]));
    let admin = runtime.block_on(server.admin());
    runtime.block_on(admin.batch_execute("CREATE ROLE holdfast_signer LOGIN")).unwrap();
    let count = std::cell::Cell::new(0);
    let empty = || -> Box<dyn Place> {
        count.set(count.get() + 1);
        let name = format!("guard_{}", count.get());
        runtime.block_on(async {
            admin.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
            server.admin_of(&name).await.batch_execute(&schema("holdfast_signer")).await.unwrap();
        });
        let servers = PgConfig { user: "holdfast_signer".into(), ..server.config_of(&name) };
        Box::new(Database(PostgresGuard { servers, copies: Copies::One }))
    };
    run(&empty);
    the_archive_keeps_each_section_until_it_is_deleted(&*empty());

    // As release 0.4 has prepared it.
    let store = empty().open();
    let owner = runtime.block_on(server.admin_of(&format!("guard_{}", count.get())));
    let without = "DROP TABLE guard.archive; DROP FUNCTION guard.add_to_archive, guard.delete_from_archive";
    runtime.block_on(owner.batch_execute(without)).unwrap();
    let add = || store.archive().unwrap().add(b"a", &[page(0, 1, b"batch")]);
    assert!(add().unwrap_err().to_string().contains("`holdfast-signer guard schema` again"));
    assert_eq!(archived(&*store, b"a").len(), 0);
    runtime.block_on(owner.batch_execute(&schema("holdfast_signer"))).unwrap();
    add().unwrap();
}

fn name(n: u8) -> Name {
    Name::Channel([n; 32])
}

/// Stores read the number of a commit from its records, as they are sealed.
fn record(number: u64, content: &[u8]) -> Vec<u8> {
    [&[3][..], &number.to_be_bytes(), content].concat()
}

/// A page that follows page `after`. As in a sealed page, its content begins with the MAC of the page before, and its
/// own MAC is at the end. Here, the number stands for the whole MAC.
fn page(after: u64, number: u64, content: &[u8]) -> Vec<u8> {
    let mac = |number: u64| [number.to_be_bytes(); 4].concat();
    record(number, &[&mac(after)[..], content, &mac(number)[..]].concat())
}

fn commit(after: u64, number: u64, names: &[Name]) -> Commit {
    let records = names.iter().map(|name| (*name, record(number, &name.key()))).collect();
    let page = page(after, number, &names.iter().flat_map(Name::key).collect::<Vec<_>>());
    Commit { after, number, page, records }
}

fn only_the_next_commit_is_added(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let store = place.open();
    assert_eq!(store.read(0), Ok(Default::default()));
    assert_eq!(store.journal(0, 10), Ok(vec![]));
    assert_eq!(store.append(&commit(3, 4, &[name(1)])), Ok(false));
    assert_eq!(store.read(0), Ok(Default::default()), "all or nothing");
    assert_eq!(store.append(&commit(0, 1, &[Name::Node, name(1)])), Ok(true));
    for after in [0, 2] {
        assert_eq!(store.append(&commit(after, after + 1, &[name(2)])), Ok(false), "after {after}");
    }
    // An accepted loss skips commit numbers.
    assert_eq!(store.append(&commit(1, 1 << 33, &[name(2)])), Ok(true));
    drop(store);
    let store = place.open();
    let mut found = store.read(0).unwrap();
    found.records.sort();
    let expected = [(Name::Node, 1), (name(1), 1), (name(2), 1 << 33)];
    assert_eq!(found.records, expected.map(|(name, number)| (name, record(number, &name.key()))));
    assert_eq!(found.newest, Some((1 << 33, commit(1, 1 << 33, &[name(2)]).page)));
}

/// The store was restored, and has other commits with the same numbers.
fn a_commit_of_another_history_is_not_added(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let store = place.open();
    assert_eq!(store.append(&commit(0, 1, &[name(1)])), Ok(true));
    let of_another = Commit { page: page(7, 2, b""), ..commit(1, 2, &[name(2)]) };
    assert_eq!(store.append(&of_another), Ok(false));
    assert_eq!(store.read(0).unwrap().records.len(), 1, "all or nothing");
    assert_eq!(store.append(&commit(1, 2, &[name(2)])), Ok(true));
}

/// A signer repeats a commit if it got no answer.
fn a_repeated_commit_changes_nothing(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let store = place.open();
    let first = commit(0, 1, &[name(1)]);
    for _ in 0..3 {
        assert_eq!(store.append(&first), Ok(true));
    }
    let other = Commit { page: record(1, b"other"), ..first.clone() };
    assert_eq!(store.append(&other), Ok(false), "the number is the same, but not the commit");
    assert_eq!(store.append(&commit(1, 2, &[name(1)])), Ok(true));
    assert_eq!(store.append(&first), Ok(false), "it arrives again later");
    assert_eq!(store.read(0).unwrap().records, [(name(1), record(2, &name(1).key()))]);
    assert_eq!(store.journal(0, 10).unwrap().len(), 2);
}

fn changes_and_pages_are_read_from_any_commit_on(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let store = place.open();
    let nth = |number: u64| commit(number - 1, number, &[name(number as u8 % 7)]);
    for number in 1..=20 {
        assert_eq!(store.append(&nth(number)), Ok(true));
    }
    for since in 0..=20 {
        let changes = store.read(since).unwrap();
        assert_eq!(changes.newest.as_ref().map(|(number, _)| *number), Some(20));
        assert_eq!(changes.since, (since > 0).then(|| nth(since).page));
        assert_eq!(changes.records.len() as u64, (20 - since).min(7), "since {since}");
        let pages: Vec<_> = store.journal(since, 6).unwrap().into_iter().map(|(number, _)| number).collect();
        assert_eq!(pages, (since + 1..=20).take(6).collect::<Vec<_>>());
    }
}

fn of_many_commits_at_once_one_is_added(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let store = place.open();
    for number in 1..=10 {
        let barrier = Barrier::new(8);
        let added: Vec<_> = thread::scope(|scope| {
            let add = |n: u8| {
                let (store, barrier) = (&store, &barrier);
                move || {
                    let commit =
                        Commit { page: page(number - 1, number, &[n]), ..commit(number - 1, number, &[name(n)]) };
                    barrier.wait();
                    store.append(&commit).unwrap()
                }
            };
            let threads: Vec<_> = (0..8).map(|n| scope.spawn(add(n))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(added.iter().filter(|added| **added).count(), 1, "commit {number}");
        let winner = added.iter().position(|added| *added).unwrap() as u8;
        assert_eq!(store.read(number - 1).unwrap().records, [(name(winner), record(number, &name(winner).key()))]);
    }
}

fn large_commits_are_whole(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    let mut records: Vec<_> = (0..2000u16)
        .map(|n| (Name::Channel([n.to_be_bytes(); 16].concat().try_into().unwrap()), record(1, &[n as u8; 500])))
        .collect();
    records[7].1 = record(1, &vec![9; 2 << 20]);
    let commit = Commit { after: 0, number: 1, page: record(1, &vec![8; 1 << 20]), records };
    assert_eq!(place.open().append(&commit), Ok(true));
    let mut found = place.open().read(0).unwrap();
    found.records.sort();
    assert!(found.records == commit.records && found.newest == Some((1, commit.page)));
}

fn a_signer_continues_where_the_last_one_ended(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    for ask in opened(0) {
        assert_eq!(ask.to(&open(place.open()), 0), Some(Answer::Done), "{ask:?}");
    }
    let guard = open(place.open());
    let answers = [sign(0, 0), sign(0, 1), release(0), broadcast(0, 0)].map(|step| Ask::step(0, step).to(&guard, 0));
    let refused = |rule: &str| Some(Answer::Refused(rule.into()));
    let done = Some(Answer::Done);
    assert_eq!(answers, [done.clone(), refused("commitment-repeat"), done, refused("holder-revoked")]);
    assert_eq!((guard.node().term.newest, guard.channel_count()), (1, 1));
    let mut entries = 0;
    assert_eq!(guard.journal(0, |_| entries += 1).map(|summary| summary.entries), Ok(7));
    assert_eq!(entries, 7);
}

/// For tests that open another kind of store on purpose.
pub fn damaged<T>(result: Result<T, StoreError>) -> String {
    match result.err() {
        Some(StoreError::Damaged(why)) => why,
        other => panic!("{other:?}"),
    }
}
