//! The rules decide about an archived payment as about one in memory, or not at all.

use std::{ops::ControlFlow, sync::Arc};

use holdfast_proto::{error::Error, signer::v1::OrderState};
use holdfast_signer_rules::{
    archive::{
        Link, Section,
        catalog::{self, BatchLocation},
    },
    channel::Digest,
    notes::Tally,
    orders::{Kind, Order, Purpose},
    receipts::{self, Arrival},
    revocation,
    spending::{
        Books,
        approval::DAY_MS,
        life::{self, Admitted, Lives, outcome},
    },
};
use zeroize::Zeroizing;

use super::month::{MSAT, START_MS, archive, decide, hash, open, order, withdraw};
use crate::{Archive, Changes, Commit, EmbeddedStore, Guard, GuardStore, Page, StoreError, accept_loss, inspect};

/// With this quota, a single note is worth a move.
const RECORDS_MB: u32 = 20;

#[test]
fn p9_an_archived_order_pays_once_whichever_signer_is_asked() {
    let Scene { store, guard, paid, failed } = Scene::new();
    let other = open(&store, RECORDS_MB);
    assert!(decide(&other, |books| Ok(order(books, paid).is_admitted(books))).unwrap());
    decide(&other, |books| order(books, paid).admit(books, Admitted::default())).unwrap();
    assert_eq!(state(&other, paid).unwrap(), (OrderState::CarriedOut, 0));

    assert_eq!(state(&other, failed).unwrap(), (OrderState::Unpaid, MSAT));
    decide(&guard, |books| withdraw(books, failed, true)).unwrap();
    assert_eq!(state(&other, failed).unwrap(), (OrderState::CarriedOut, 0));
}

#[test]
fn p9_a_revocation_voids_only_its_operators_archived_orders() {
    let Scene { guard, failed, .. } = Scene::new();
    let author = guard.look(|draft| order(draft, failed).by.to_string());
    for (operator, room_msat) in [("another", MSAT), (author.as_str(), 0)] {
        let revoked = decide(&guard, |books| {
            revocation::take_back(books, operator, &[]);
            Ok(())
        });
        revoked.unwrap();
        assert_eq!(state(&guard, failed).unwrap(), (OrderState::Unpaid, room_msat));
    }
}

#[test]
fn p8_a_loss_of_records_voids_archived_orders() {
    let Scene { store, guard, paid, failed } = Scene::new();
    drop(guard);
    accept_loss(&*store, &Zeroizing::new([7; 32]), &[]).unwrap();
    let guard = open(&store, RECORDS_MB);
    assert_eq!(state(&guard, paid).unwrap(), (OrderState::CarriedOut, 0));
    assert_eq!(state(&guard, failed).unwrap(), (OrderState::Uncertain, 0));
}

#[test]
fn p8_a_missing_batch_stops_only_the_payments_in_it() {
    let Scene { store, guard, paid, .. } = Scene::new();
    for section in guard.look(|draft| Section::all(draft)).keys() {
        store.archive().unwrap().delete(&section.key()).unwrap();
    }
    assert!(matches!(decide(&guard, |books| withdraw(books, paid, true)), Err(Error::Unavailable { .. })));
    assert!(matches!(state(&guard, paid), Err(Error::Unavailable { .. })));
    let neighbour = (1 << 32..u64::MAX).map(hash).find(|hash| Purpose::payment(hash).bucket() == 0).unwrap();
    decide(&guard, |books| withdraw(books, neighbour, true)).unwrap();

    drop(guard);
    let key = Zeroizing::new([7; 32]);
    assert!(matches!(inspect(&*store, &key), Err(StoreError::Damaged(_))));
    accept_loss(&*store, &key, &[]).unwrap();
    inspect(&*store, &key).unwrap();
}

#[test]
fn p9_a_section_is_deleted_only_after_its_last_day() {
    let Scene { store, guard, paid, .. } = Scene::new();
    let sections = guard.look(|draft| Section::all(draft));
    for (days, expected) in [(1, OrderState::CarriedOut), (2, OrderState::Unknown)] {
        guard.set_clock(move || START_MS + days * DAY_MS);
        archive(&guard);
        assert_eq!(state(&guard, paid).unwrap(), (expected, 0));
    }
    for section in sections.keys() {
        let mut fail = |_: &[u8]| -> ControlFlow<()> { panic!("{section:?} is left") };
        store.archive().unwrap().read(&section.key(), &mut fail).unwrap();
    }
}

#[test]
fn a_part_that_arrives_during_a_move_counts() {
    let guard = open(&Arc::new(EmbeddedStore::in_memory().unwrap()), RECORDS_MB);
    let arrival = decide(&guard, |books| {
        receipts::record(books, &hash(1), MSAT);
        let bucket = (0..Purpose::BUCKETS).find(|bucket| !catalog::due(books, *bucket).is_empty()).unwrap();
        let (last_day, entries) = catalog::due(books, bucket).pop_first().unwrap();
        receipts::record(books, &hash(1), MSAT);
        catalog::moved(books, bucket, BatchLocation { last_day, link: Link(1), precedes_loss: false }, &entries);
        Ok(receipts::arrival(books, &hash(1)))
    });
    assert_eq!(arrival.unwrap(), Arrival::Ours { msat: 2 * MSAT });
}

#[test]
fn archived_notes_with_the_same_tag_stay_apart() {
    let guard = open(&Arc::new(EmbeddedStore::in_memory().unwrap()), RECORDS_MB);
    let keys = [1, 2, 3].map(|byte| Purpose::from_id(std::array::from_fn(|at| if at == 10 { byte } else { 0 })));
    let set = |key: Purpose, msat: Option<u64>| {
        let note = msat.map(|left_msat| Order { left_msat, until_ms: START_MS + DAY_MS, kind: Kind::Past });
        let written = decide(&guard, |books| {
            books.set_order(key, note);
            Ok(())
        });
        written.unwrap();
    };
    let amounts = || decide(&guard, |books| Ok(keys.map(|key| books.order(&key).map(|it| it.left_msat)))).unwrap();
    set(keys[0], Some(1));
    set(keys[1], Some(2));
    archive(&guard);
    archive(&guard);
    assert_eq!(guard.look(|draft| draft.catalog(0).unwrap().places().count()), 2);
    assert_eq!(amounts(), [Some(1), Some(2), None]);
    set(keys[0], None);
    set(keys[2], None);
    assert_eq!(amounts(), [None, Some(2), None]);
}

/// A customer chooses the hashes of their withdrawals, and no quota refuses an order.
#[test]
fn p9_withdrawals_that_share_a_record_take_no_room_from_its_deposits() {
    let scene = Scene::new();
    // A record has room for the receipts of two invoices.
    let guard = open(&scene.store, 4);
    let deposit = (1 << 32..u64::MAX).map(hash).find(|hash| Tally::received(hash).key().bucket() == 0).unwrap();
    decide(&guard, |books| receipts::expect(books, &deposit, MSAT, START_MS + DAY_MS)).unwrap();
    assert_eq!(receive(&guard, deposit), Arrival::Ours { msat: MSAT });
}

#[test]
fn p9_a_further_payment_to_an_archived_invoice_counts_when_keysends_have_no_room() {
    let guard = open(&Arc::new(EmbeddedStore::in_memory().unwrap()), RECORDS_MB);
    decide(&guard, |books| receipts::expect(books, &hash(1), MSAT, START_MS + DAY_MS)).unwrap();
    assert_eq!(receive(&guard, hash(1)), Arrival::Ours { msat: MSAT });
    archive(&guard);
    let neighbour = Order { left_msat: MSAT, until_ms: START_MS + DAY_MS, kind: Kind::Income };
    let filled = decide(&guard, |books| {
        for index in 0..10 {
            books.set_order(Tally::received(&hash(1)).key().beside(&index.to_string()), Some(neighbour));
        }
        Ok(())
    });
    filled.unwrap();
    assert_eq!(receive(&guard, hash(1)), Arrival::Ours { msat: 2 * MSAT });
}

fn receive(guard: &Guard, hash: Digest) -> Arrival {
    let arrival = decide(guard, |books| {
        receipts::record(books, &hash, MSAT);
        Ok(receipts::arrival(books, &hash))
    });
    arrival.unwrap()
}

/// The archive has the orders and lives of these two withdrawals.
struct Scene {
    store: Arc<Shared>,
    guard: Guard,
    paid: Digest,
    failed: Digest,
}

impl Scene {
    fn new() -> Self {
        let store = Arc::new(Shared(EmbeddedStore::in_memory().unwrap()));
        let guard = open(&store, RECORDS_MB);
        // A record keeps its lives until it has this many.
        let hashes: Vec<_> =
            (0..u64::MAX).map(hash).filter(|hash| Purpose::payment(hash).bucket() == 0).take(32).collect();
        let failed = hashes[0];
        decide(&guard, |books| hashes.iter().try_for_each(|hash| withdraw(books, *hash, *hash != failed))).unwrap();
        archive(&guard);
        assert_eq!(guard.look(|draft| draft.lives(0).cloned()), Some(Lives::default()));
        Self { store, guard, paid: hashes[1], failed }
    }
}

/// Returns the outcome of a withdrawal, and how much its order would still pay.
fn state(guard: &Guard, hash: Digest) -> Result<(OrderState, u64), Error> {
    decide(guard, |books| Ok((outcome::of_hash(books, &hash).state(), life::room_msat(books, &hash))))
}

/// Lets several guards use one store in memory.
struct Shared(EmbeddedStore);

impl GuardStore for Shared {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        self.0.read(since)
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        self.0.append(commit)
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.0.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn archive(&self) -> Option<&dyn Archive> {
        self.0.archive()
    }
}
