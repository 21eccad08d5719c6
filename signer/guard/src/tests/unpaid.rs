//! A receipt reads only the new batches of unpaid amounts, and still misses no invoice.

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use holdfast_signer_rules::{
    archive::{Batch, Link},
    channel::Digest,
    notes::Tally,
    orders::{self, Order, Purpose},
    receipts,
};

use super::month::{MSAT, hash, open};
use crate::{
    Archive, Changes, Commit, EmbeddedStore, Guard, GuardStore, Page, StoreError, archive::link_of, seal::Kind,
};

#[test]
fn a_new_batch_costs_no_read_of_its_section() {
    let scene = Scene::new();
    let mut newest = scene.first;
    for count in [1, 3, 0, 4] {
        newest = (0..count).fold(newest, |follows, _| scene.add(follows, &[other(follows.0)]));
        assert_eq!(scene.ask(newest), Ok(0));
    }
    assert_eq!(scene.store.reads.load(Ordering::Relaxed), 1);
}

#[test]
fn an_invoice_is_found_however_many_batches_follow_it() {
    for later in 0..7 {
        let scene = Scene::new();
        let with_invoice = scene.add(scene.first, &[scene.wanted()]);
        let newest = (0..later).fold(with_invoice, |follows, _| scene.add(follows, &[other(follows.0)]));
        assert_eq!([scene.ask(newest), scene.ask(newest)], [Ok(MSAT), Ok(MSAT)], "{later} follow");
    }
}

#[test]
fn p8_a_new_batch_that_is_missing_or_damaged_fails_until_it_is_back() {
    for is_newest in [true, false] {
        let scene = Scene::new();
        let lost = scene.seal(scene.first, &[scene.wanted()]);
        let newest = if is_newest { link_of(&lost) } else { scene.add(link_of(&lost), &[other(1)]) };
        assert!(matches!(scene.ask(newest), Err(StoreError::Damaged(_))));
        let mut damaged = lost.clone();
        damaged[20] ^= 1;
        scene.put(damaged);
        assert!(matches!(scene.ask(newest), Err(StoreError::Damaged(_))));
        scene.put(lost);
        assert_eq!(scene.ask(newest), Ok(MSAT));
    }
}

/// When two signers move the same section at once, both batches are authentic, and follow the same one.
#[test]
fn a_store_cannot_hide_an_invoice_behind_another_batch() {
    let scene = Scene::new();
    let newest = scene.add(scene.first, &[scene.wanted()]);
    *scene.store.always_found.lock().unwrap() = Some(scene.seal(scene.first, &[other(1)]));
    assert_eq!(scene.ask(newest), Ok(MSAT));
}

/// After a loss of records, the links begin anew, and the batches before still count.
#[test]
fn an_invoice_is_found_in_a_batch_that_the_new_links_leave_out() {
    let scene = Scene::new();
    scene.add(scene.first, &[scene.wanted()]);
    assert_eq!(scene.ask(scene.add(Link::default(), &[other(1)])), Ok(MSAT));
}

#[test]
fn a_filter_that_new_batches_have_filled_is_replaced_by_a_larger_one() {
    let scene = Scene::new();
    let newest = scene.add(scene.first, &Vec::from_iter((1..20_000).map(other)));
    assert_eq!([scene.ask(newest), scene.ask(newest), scene.ask(newest)], [Ok(0), Ok(0), Ok(0)]);
    assert_eq!(scene.store.reads.load(Ordering::Relaxed), 2);
}

fn other(number: u64) -> Purpose {
    Purpose::order(&number.to_be_bytes())
}

/// The guard has a filter for the section of `hash`, whose only batch is `first`.
struct Scene {
    store: Arc<Watched>,
    guard: Guard,
    hash: Digest,
    first: Link,
}

impl Scene {
    fn new() -> Self {
        let inner = EmbeddedStore::in_memory().unwrap();
        let store = Arc::new(Watched { inner, reads: AtomicUsize::new(0), always_found: Mutex::default() });
        let mut scene = Self { guard: open(&store, 1280), store, hash: hash(1), first: Link::default() };
        scene.first = scene.add(Link::default(), &[other(0)]);
        assert_eq!(scene.ask(scene.first), Ok(0));
        scene
    }

    fn wanted(&self) -> Purpose {
        Tally::unpaid(&self.hash).key()
    }

    fn ask(&self, newest: Link) -> Result<u64, StoreError> {
        self.guard.archived_invoice_msat(&self.hash, newest)
    }

    fn add(&self, follows: Link, keys: &[Purpose]) -> Link {
        self.put(self.seal(follows, keys))
    }

    fn seal(&self, follows: Link, keys: &[Purpose]) -> Vec<u8> {
        let note = Order { left_msat: MSAT, until_ms: u64::MAX, kind: orders::Kind::Income };
        let batch = Batch::Unpaid(keys.iter().map(|key| (*key, note)).collect());
        self.guard.sealer.seal(Kind::Batch(&receipts::section(&self.hash).key()), follows.0, &batch).unwrap()
    }

    fn put(&self, sealed: Vec<u8>) -> Link {
        let link = link_of(&sealed);
        self.store.add(&receipts::section(&self.hash).key(), &[sealed]).unwrap();
        link
    }
}

/// Counts the reads of whole sections, and can answer each search with the same batch.
struct Watched {
    inner: EmbeddedStore,
    reads: AtomicUsize,
    always_found: Mutex<Option<Vec<u8>>>,
}

impl Archive for Watched {
    fn add(&self, section: &[u8], batches: &[Vec<u8>]) -> Result<(), StoreError> {
        self.inner.archive().unwrap().add(section, batches)
    }

    fn read(&self, section: &[u8], each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), StoreError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.inner.archive().unwrap().read(section, each)
    }

    fn find(&self, section: &[u8], link: Link) -> Result<Option<Vec<u8>>, StoreError> {
        let found = self.inner.archive().unwrap().find(section, link)?;
        Ok(self.always_found.lock().unwrap().clone().or(found))
    }

    fn delete(&self, section: &[u8]) -> Result<(), StoreError> {
        self.inner.archive().unwrap().delete(section)
    }
}

impl GuardStore for Watched {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        self.inner.read(since)
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        self.inner.append(commit)
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.inner.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn archive(&self) -> Option<&dyn Archive> {
        Some(self)
    }
}
