//! Sends a month of deposits, unpaid invoices and withdrawals through the rules and the guard. It leaves out the channels
//! and the signatures, which would take a month too.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    signer::v1::OrderState,
};
use holdfast_signer_rules::{
    Refusal, RulesConfig,
    archive::catalog,
    bound::{Bound, memory_limit},
    channel::{Bytes, Digest},
    orders::Purpose,
    purses::upgrade,
    receipts::{self, Arrival},
    spending::{
        Books,
        approval::{DAY_MS, PlannedSpend},
        life::{self, Admitted, Ending, Item, Payee, SignedOrder, outcome},
    },
};

use crate::{EmbeddedStore, Guard, GuardStore};

pub(super) const START_MS: u64 = 20_000 * DAY_MS;
pub(super) const MSAT: u64 = 5_000_000;
const HOUR_MS: u64 = DAY_MS / 24;
/// The default quota is for this many payments and invoices a second. The test raises it in step with a higher rate.
const USUAL_RATE: u32 = 15;

/// A record has room for five unpaid invoices.
#[test]
fn p9_a_month_fills_no_small_quota() {
    run_month(20, 1, 45);
}

#[test]
#[ignore = "it makes 39 million payments and invoices: run `make month-test`"]
fn p9_a_month_at_a_steady_rate_fills_no_record() {
    let rate = setting("RATE", USUAL_RATE);
    // A sample makes only every nth payment. It shows that the records stop growing, but not that the full rate fits.
    let sample = setting("SAMPLE", 1);
    // A smaller quota makes smaller batches. With the whole one, a sample would take weeks to fill the first ones.
    let scale = rate.div_ceil(USUAL_RATE);
    let records_mb = RulesConfig::default().max_records_mb * scale.div_ceil(sample) / (sample / scale).max(1).isqrt();
    // A signer archives every two minutes, so doing it every hour only makes the records fuller.
    let per_hour = u64::from(rate) * 3600 / u64::from(sample) / 3 * 3;
    assert!(per_hour > 0, "SAMPLE={sample} leaves no payments of RATE={rate}: lower it");
    println!("{per_hour} payments and invoices an hour, with max_records_mb = {records_mb}");
    run_month(records_mb, 24, per_hour);
}

pub(super) fn setting(name: &str, default: u32) -> u32 {
    match std::env::var(format!("HOLDFAST_{name}")) {
        Ok(text) => text.parse().ok().filter(|it| *it > 0).unwrap_or_else(|| panic!("{name} must be a number above 0")),
        Err(_) => default,
    }
}

fn run_month(records_mb: u32, steps_a_day: u64, per_step: u64) {
    let store = Arc::new(EmbeddedStore::in_memory().unwrap());
    let guard = open(&store, records_mb);
    let clock = Arc::new(AtomicU64::new(START_MS));
    let shared = Arc::clone(&clock);
    guard.set_clock(move || shared.load(Ordering::Relaxed));
    let mut next = 0;
    let mut sizes = vec![];
    for day in 0..30 {
        let first = next;
        for step in 0..steps_a_day {
            clock.store(START_MS + day * DAY_MS + step * DAY_MS / steps_a_day, Ordering::Relaxed);
            let numbers = next..next + per_step;
            decide(&guard, |books| numbers.clone().try_for_each(|number| trade(books, number))).unwrap();
            next = numbers.end;
            archive(&guard);
        }
        let state = decide(&guard, |books| Ok(outcome::of_hash(books, &hash(first + 2)).state()));
        assert_eq!(state.unwrap(), OrderState::CarriedOut);
        let oldest = hash(first.saturating_sub(14 * steps_a_day * per_step));
        assert_eq!(
            decide(&guard, |books| Ok(receipts::arrival(books, &oldest))).unwrap(),
            Arrival::Ours { msat: MSAT }
        );

        let percent = guard.look(|draft| memory_limit::used_percent(draft));
        let size = guard.look(|draft| size(draft));
        println!("day {day}: {size} notes and batches in memory, {percent} % of the quota");
        assert!(percent <= 60, "the alert fires on day {day}");
        sizes.push(size);
    }
    assert!(sizes[29] < sizes[20] * 11 / 10, "the records keep growing: {sizes:?}");
    let newest = guard.look(|draft| receipts::section(&hash(1)).newest(draft)).unwrap();
    assert_eq!(guard.archived_invoice_msat(&hash(1), newest).unwrap(), MSAT);
}

fn size(books: &dyn Books) -> usize {
    let notes = (0..Purpose::BUCKETS).filter_map(|bucket| books.orders(bucket)).flat_map(|notes| notes.0.values());
    let batches = (0..Purpose::BUCKETS).filter_map(|bucket| books.catalog(bucket)).flat_map(|it| it.places());
    notes.filter(|note| note.is_archivable() || note.is_unpaid()).count() + batches.count()
}

/// Makes a deposit, an unpaid invoice and a withdrawal in turn.
fn trade(books: &mut dyn Books, number: u64) -> Result<(), Refusal> {
    match number % 3 {
        2 => withdraw(books, hash(number), true),
        turn => invoice(books, hash(number), turn == 0),
    }
}

pub(super) fn invoice(books: &mut dyn Books, hash: Digest, is_paid: bool) -> Result<(), Refusal> {
    let until_ms = books.now_ms() + HOUR_MS + 15 * DAY_MS;
    receipts::expect(books, &hash, MSAT, until_ms)?;
    if is_paid {
        receipts::record(books, &hash, MSAT);
    }
    Ok(())
}

pub(super) fn withdraw(books: &mut dyn Books, hash: Digest, succeeds: bool) -> Result<(), Refusal> {
    order(books, hash).admit(books, Admitted::default())?;
    PlannedSpend::Payment { hash, msat: MSAT, spare_msat: 0, invoice: None }.approve(books)?;
    if succeeds {
        life::spend(books, &hash, MSAT);
    }
    life::end_payment(books, &hash, Ending::Final { preimage: succeeds.then_some(Bytes([1; 32])) });
    Ok(())
}

pub(super) fn order(books: &dyn Books, hash: Digest) -> SignedOrder {
    SignedOrder {
        by: Identity::new("test", Role::Operator, "alice").unwrap(),
        itself: Purpose::order(&hash.0),
        name: String::new(),
        msat: MSAT,
        items: vec![Item {
            payee: Payee::Hash(hash),
            request: vec![],
            has_key: true,
            msat: MSAT,
            fee_msat: 0,
            spare_msat: 0,
        }],
        expires_ms: books.now_ms() + HOUR_MS,
    }
}

pub(super) fn hash(number: u64) -> Digest {
    Bytes(sha256::Hash::hash(&number.to_be_bytes()).to_byte_array())
}

pub(super) fn open(store: &Arc<impl GuardStore + 'static>, max_records_mb: u32) -> Guard {
    let guard = super::guard(store);
    let rules = RulesConfig { max_records_mb, ..RulesConfig::default() };
    guard.set_bound(Bound::of(&rules));
    guard.set_clock(|| START_MS);
    decide(&guard, upgrade::ensure).unwrap();
    guard
}

pub(super) fn decide<T>(guard: &Guard, rules: impl Fn(&mut dyn Books) -> Result<T, Refusal>) -> Result<T, Error> {
    // An hour's payments take longer than any caller waits.
    guard.decide_within(crate::LEASE, |draft| Ok(rules(draft)?))
}

/// Gives each record its turn.
pub(super) fn archive(guard: &Guard) {
    for _ in 0..Purpose::BUCKETS / catalog::GROUP {
        guard.archive().unwrap();
    }
}
