//! Tests when decisions become durable, and how the guard handles a failing store. `signer/tests/guard` tests several
//! signers.

mod archived;
mod attempts;
mod full_catalogs;
mod hostile;
mod month;
mod releases;
mod reserved;
mod starvation;
mod unpaid;

use std::{
    sync::{
        Arc, Barrier,
        atomic::{AtomicU8, Ordering},
    },
    thread,
};

use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
};
use holdfast_signer_rules::{
    RulesConfig,
    channel::{
        Bytes, Commitment, Countersigned, Delays, Endorsement, FundingOutpoint, Parameters, Step, Verdict, decide,
    },
    ledger::Money,
    spending::Books,
    term::MAX_STEP,
};

use super::*;

pub(super) const ID: [u8; 32] = [1; 32];

impl Guard {
    /// One step of a channel, under the default limits.
    pub(super) fn step(&self, keys_id: &[u8; 32], step: &Step) -> Result<(), Error> {
        self.decide(|draft| {
            if let Verdict::Next(next) = decide(&RulesConfig::default(), draft.channel(keys_id), step)? {
                draft.set_channel(*keys_id, *next);
            }
            draft.enter(entry("step", None));
            Ok(())
        })
    }

    fn announce(&self, replica: &Identity, term: u64) -> Result<(), Error> {
        self.decide(|draft| {
            if let Some(term) = draft.node().term.announce(replica, term)? {
                let node = draft.node().clone();
                draft.set_node(NodeState { term, ..node });
            }
            draft.enter(entry("announce", None));
            Ok(())
        })
    }
}

pub(super) fn entry(call: &str, refusal: Option<(String, String)>) -> Entry {
    Entry { caller: "test/replica/a".into(), call: call.into(), subject: Subject::default(), refusal }
}

fn replica(name: &str) -> Identity {
    Identity::new("test", Role::Replica, name).unwrap()
}

fn try_open(store: Arc<dyn GuardStore>, key: u8) -> Result<Guard, StoreError> {
    Guard::open(store, &Zeroizing::new([key; 32]), Bytes([2; 33]), "regtest")
}

pub(super) fn guard(store: &Arc<impl GuardStore + 'static>) -> Guard {
    try_open(Arc::clone(store) as Arc<dyn GuardStore>, 7).unwrap()
}

fn in_memory() -> Arc<EmbeddedStore> {
    Arc::new(EmbeddedStore::in_memory().unwrap())
}

fn funding() -> FundingOutpoint {
    FundingOutpoint { txid: Bytes([2; 32]), vout: 0 }
}

pub(super) fn register() -> Step {
    let parameters = Parameters { encoded: vec![1], lasting: Bytes([1; 32]), parent: None };
    let delays = Delays { for_counterparty: 144, for_holder: 144 };
    Step::Register { funding: funding(), parameters, delays, paid_msat: 0, early: None }
}

pub(super) fn sign(number: u64, content: u8) -> Step {
    let commitment = Commitment { content: Bytes([content; 32]), txid: Bytes([content; 32]) };
    let point = Bytes([3 + number as u8; 33]);
    Step::SignCounterparty { funding: funding(), number, point, commitment, money: Money::default() }
}

fn validate(number: u64) -> Step {
    let commitment = Commitment { content: Bytes([number as u8; 32]), txid: Bytes([9; 32]) };
    let (endorsement, money) = (Endorsement::default(), Money::default());
    let commitment = Countersigned { number, commitment, endorsement, money, valid: Ok(()) };
    Step::Validate { funding: funding(), commitment }
}

pub(super) fn rule(result: Result<(), Error>) -> String {
    match result {
        Err(Error::Refused { rule, .. }) => rule.to_string(),
        other => panic!("{other:?} is not a refusal"),
    }
}

fn unavailable<T: std::fmt::Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
}

/// A store with faults on demand.
struct Flaky {
    inner: EmbeddedStore,
    mode: AtomicU8,
}

const WORKS: u8 = 0;
const FAILS: u8 = 1;
const WRITES_AND_FAILS: u8 = 2;
const PANICS: u8 = 3;

impl Flaky {
    fn new() -> Arc<Self> {
        Arc::new(Self { inner: EmbeddedStore::in_memory().unwrap(), mode: AtomicU8::new(WORKS) })
    }

    fn set(&self, mode: u8) {
        self.mode.store(mode, Ordering::SeqCst);
    }

    /// Ends the fault, and waits until the guard has noticed: an attempt that has begun may still fail.
    fn repair(&self, guard: &Guard) {
        self.set(WORKS);
        assert!((0..10).any(|_| guard.state(&ID).is_ok()), "the guard does not recover");
    }
}

impl GuardStore for Flaky {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        self.inner.read(since)
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        let mode = self.mode.load(Ordering::SeqCst);
        assert!(mode != PANICS, "told to panic");
        if mode != FAILS {
            self.inner.append(commit)?;
        }
        match mode {
            WORKS => Ok(true),
            _ => Err(StoreError::Unavailable("told to fail".into())),
        }
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.inner.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        false
    }
}

/// A failed write may have reached the disk. So it is binding, and no answer reveals it before it is durable.
#[test]
fn p5_a_failed_write_counts_as_signed() {
    for mode in [FAILS, WRITES_AND_FAILS, PANICS] {
        let store = Flaky::new();
        let guard = guard(&store);
        guard.step(&ID, &register()).unwrap();
        guard.step(&ID, &sign(0, 1)).unwrap();
        store.set(mode);
        for _ in 0..3 {
            unavailable(guard.step(&ID, &sign(1, 1)));
            unavailable(guard.step(&ID, &sign(1, 2)));
            unavailable(guard.state(&ID));
            unavailable(guard.self_test());
        }
        store.repair(&guard);
        assert_eq!(rule(guard.step(&ID, &sign(1, 2))), "commitment-repeat");
        guard.step(&ID, &sign(1, 1)).unwrap();
        guard.self_test().unwrap();
        // Callers repeat a request for as long as the store is unavailable.
        let mut entries = 0;
        guard.journal(0, |_| entries += 1).unwrap();
        assert!(entries <= 5, "{entries} entries for 4 answers");
    }
}

#[test]
fn p3_an_unrecorded_term_fences_the_old_leader_and_gets_no_answer() {
    let store = Flaky::new();
    let guard = guard(&store);
    let (a, b) = (replica("a"), replica("b"));
    guard.announce(&a, 1).unwrap();
    store.set(FAILS);
    unavailable(guard.announce(&b, 2));
    unavailable(guard.admit(&a, 1));
    unavailable(guard.step(&ID, &register()));
    store.repair(&guard);
    assert_eq!(guard.admit(&a, 1), Err(Error::StaleTerm { newest: 2 }));
    guard.announce(&b, 2).unwrap();
    guard.admit(&b, 2).unwrap();
}

#[test]
fn a_mark_is_checked_although_a_commit_is_waiting() {
    let longer = guard(&in_memory());
    (0..10).for_each(|_| longer.self_test().unwrap());
    let store = Flaky::new();
    let guard = guard(&store);
    // While the writer repeats one commit, an entry and the mark wait for the next.
    store.set(FAILS);
    unavailable(guard.step(&ID, &register()));
    guard.enter(entry("refused", Some(("term".into(), "it is stale".into()))));
    unavailable(guard.show_mark(&longer.mark().unwrap()));
    store.repair(&guard);
    assert_eq!(rule(guard.step(&ID, &sign(0, 1))), "guard-behind");
}

#[test]
fn a_commit_is_announced_and_a_read_is_not() {
    let guard = guard(&in_memory());
    let commits = guard.commits();
    guard.state(&ID).unwrap();
    assert!(!commits.has_changed().unwrap());
    guard.step(&ID, &register()).unwrap();
    assert!(commits.has_changed().unwrap());
}

#[test]
fn permitted_steps_are_known_after_a_restart() {
    let store = in_memory();
    {
        let guard = guard(&store);
        guard.announce(&replica("a"), 5).unwrap();
        for step in [register(), sign(0, 1), validate(0), validate(1), Step::ReleaseSecret { number: 0 }] {
            guard.step(&ID, &step).unwrap();
        }
    }
    let guard = guard(&store);
    assert_eq!((guard.node().term.newest, guard.channel_count(), guard.impairment()), (5, 1, None));
    guard.step(&ID, &sign(0, 1)).unwrap();
    assert_eq!(rule(guard.step(&ID, &sign(0, 2))), "commitment-repeat");
    let signs_old = Step::SignHolder { funding: funding(), number: 0, content: Bytes([0; 32]) };
    assert_eq!(rule(guard.step(&ID, &signs_old)), "holder-revoked");
}

#[test]
fn records_of_another_seed_or_node_are_not_read() {
    let store = in_memory();
    guard(&store).step(&ID, &register()).unwrap();
    assert!(matches!(try_open(store.clone(), 8), Err(StoreError::Damaged(_))));
    let key = Zeroizing::new([7; 32]);
    for (node_id, network) in [(3, "regtest"), (2, "bitcoin")] {
        let why = Guard::open(store.clone(), &key, Bytes([node_id; 33]), network).err().unwrap().to_string();
        assert!(why.contains("belongs to node 0202") && why.contains("on regtest"), "{why}");
    }
}

#[test]
fn p5_of_many_conflicting_requests_at_once_exactly_one_succeeds() {
    for _ in 0..20 {
        let guard = Arc::new(guard(&in_memory()));
        guard.step(&ID, &register()).unwrap();
        let barrier = Arc::new(Barrier::new(10));
        let threads: Vec<_> = (0..10)
            .map(|content| {
                let (guard, barrier) = (Arc::clone(&guard), Arc::clone(&barrier));
                thread::spawn(move || {
                    barrier.wait();
                    guard.step(&ID, &sign(0, content)).is_ok()
                })
            })
            .collect();
        let answered = threads.into_iter().map(|thread| thread.join().unwrap());
        assert_eq!(answered.filter(|answered| *answered).count(), 1);
    }
}

#[test]
fn p6_signing_and_revoking_at_once_never_both_succeed() {
    for _ in 0..50 {
        let guard = Arc::new(guard(&in_memory()));
        for step in [register(), validate(0), validate(1)] {
            guard.step(&ID, &step).unwrap();
        }
        let barrier = Arc::new(Barrier::new(2));
        let sign = Step::SignHolder { funding: funding(), number: 0, content: Bytes([0; 32]) };
        let threads = [sign, Step::ReleaseSecret { number: 0 }].map(|step| {
            let (guard, barrier) = (Arc::clone(&guard), Arc::clone(&barrier));
            thread::spawn(move || {
                barrier.wait();
                guard.step(&ID, &step).is_ok()
            })
        });
        let [signed, revoked] = threads.map(|thread| thread.join().unwrap());
        assert!(signed != revoked, "signed {signed}, revoked {revoked}");
    }
}

#[test]
fn requests_about_unknown_channels_leave_no_record() {
    let store = in_memory();
    let guard = guard(&store);
    for n in 0..100 {
        guard.step(&[n; 32], &Step::ReleaseSecret { number: 0 }).unwrap_err();
        guard.step(&[n; 32], &sign(0, 1)).unwrap_err();
    }
    let records = store.read(0).unwrap().records;
    assert_eq!((guard.channel_count(), records.len(), records[0].0), (0, 1, Name::Node));
}

#[test]
fn p3_only_the_newest_term_passes_and_only_its_replica() {
    let guard = guard(&in_memory());
    let (a, b) = (replica("a"), replica("b"));
    let stale = |newest| Err(Error::StaleTerm { newest });
    assert!(matches!(guard.admit(&a, 0), Err(Error::Misuse { .. })), "no term yet");
    assert!(matches!(guard.admit(&a, 1), Err(Error::Misuse { .. })), "never announced");
    guard.announce(&a, 3).unwrap();
    guard.announce(&a, 3).expect("said again");
    guard.admit(&a, 3).unwrap();
    assert_eq!(guard.admit(&a, 2), stale(3));
    assert_eq!(guard.admit(&b, 3), stale(3));
    assert_eq!(guard.announce(&b, 3), stale(3));
    assert_eq!(guard.announce(&b, 2), stale(3));
    for greedy in [MAX_STEP + 4, u64::MAX] {
        assert!(matches!(guard.announce(&b, greedy), Err(Error::Misuse { .. })), "no term would be left");
    }
    guard.announce(&b, 4).unwrap();
    assert_eq!(guard.admit(&a, 3), stale(4));
    guard.admit(&b, 4).unwrap();
    assert_eq!(guard.admit(&Identity::new("test", Role::Front, "b").unwrap(), 4), stale(4));
}

/// The journal has every answer, and refusals up to a limit, because strangers can cause any number of them.
#[test]
fn the_journal_has_every_answer_and_counts_refusals() {
    let store = in_memory();
    let guard = guard(&store);
    guard.step(&ID, &register()).unwrap();
    for _ in 0..5 {
        guard.step(&ID, &sign(0, 1)).expect("a repeated request gets its own entry");
    }
    for _ in 0..200 {
        guard.enter(entry("refused", Some(("term".into(), "it is stale".into()))));
    }
    guard.step(&ID, &sign(0, 1)).unwrap();
    drop(guard);
    let key = Zeroizing::new([7; 32]);
    let Inspection { channels, journal, .. } = inspect(&*store, &key).unwrap();
    assert_eq!((channels, journal.refusals), (1, 200));
    assert_eq!(journal.entries, 7 + 64);
}

/// A panic in a rule affects its own request only.
#[test]
fn after_a_panic_in_a_rule_the_guard_still_decides() {
    let guard = Arc::new(guard(&in_memory()));
    let panics = Arc::clone(&guard);
    thread::spawn(move || panics.decide::<()>(|_| panic!("told to panic"))).join().unwrap_err();
    guard.step(&ID, &register()).unwrap();
    assert_eq!(guard.channel_count(), 1);
}

#[test]
fn during_a_long_search_of_the_journal_others_read_only_its_end() {
    let guard = guard(&in_memory());
    let [old, recent] = ["old", "announce"].map(|call| entry(call, None));
    guard.enter(old.clone());
    for term in 1..=RECENT[0] + 2 {
        guard.announce(&replica("a"), term).unwrap();
    }
    let searching = guard.searching.lock();
    assert_eq!(guard.repeats(vec![&old, &recent]), [&recent]);
    drop(searching);
    assert_eq!(guard.repeats(vec![&old, &recent]), [&recent, &old]);
}
