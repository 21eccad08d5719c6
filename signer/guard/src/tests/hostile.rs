//! Changes stored records at random. No signer may panic when it reads them.

use holdfast_fuzz::hostile::patch;
use holdfast_signer_rules::{
    allowance::Spending,
    chain::ChainView,
    ledger::{FundingSpend, Listed, Side},
    orders::{self, Order, Purpose},
    spending::Books,
};
use proptest::{
    collection::vec,
    prelude::*,
    sample::Index,
    test_runner::{Config, TestRunner},
};
use serde::{Serialize, Serializer, ser::SerializeTuple};

use super::*;

/// What a sealed record has before and after its content.
pub(super) const HEADER: usize = 9;
pub(super) const MAC: usize = 32;

#[test]
fn no_record_makes_a_signer_panic() {
    let key = Zeroizing::new([7; 32]);
    let sealer = Sealer::new(&key).unwrap();
    let stored = store().read(0).unwrap();
    assert_eq!(stored.records.len(), 6, "one of each kind, and the notes with the time");

    let hostile = (any::<Index>(), vec(patch(), 1..4), any::<bool>());
    let config = Config { source_file: Some(file!()), ..Config::default() };
    let result = TestRunner::new(config).run(&hostile, |(which, patches, is_authentic)| {
        let mut altered = stored.clone();
        let (number, page) = altered.newest.as_mut().unwrap();
        let (kind, record) = match altered.records.get_mut(which.index(7)) {
            Some((name, record)) => (Kind::Record(name), record),
            None => (Kind::Page, page),
        };
        let content = if is_authentic { HEADER..record.len() - MAC } else { 0..record.len() };
        let mut bytes = record[content].to_vec();
        patches.iter().for_each(|patch| patch.apply(&mut bytes));
        *record = if is_authentic { sealer.seal(kind, *number, &Raw(&bytes)).unwrap() } else { bytes };
        let store = Fixed(altered);
        let _ = (claimed_node(&store), inspect(&store, &key));
        Ok(())
    });
    result.unwrap();
}

/// The first byte chooses a record or the journal's page, and the rest becomes its authentic content.
#[test]
fn fuzz_guard_records() {
    holdfast_fuzz::fuzz(|| {
        let (key, stored) = (Zeroizing::new([7; 32]), store().read(0).unwrap());
        let sealed = stored.records.iter().map(|(_, record)| record).chain(stored.newest.iter().map(|(_, page)| page));
        let samples =
            (0..).zip(sealed).map(|(which, one)| [&[which], &one[HEADER..one.len() - MAC]].concat()).collect();
        let target = move |input: &[u8]| {
            let (Some((which, content)), mut altered) = (input.split_first(), stored.clone()) else { return };
            let (number, page) = altered.newest.as_mut().unwrap();
            let (kind, record) = match altered.records.get_mut(usize::from(which % 6)) {
                Some((name, record)) => (Kind::Record(name), record),
                None => (Kind::Page, page),
            };
            *record = Sealer::new(&key).unwrap().seal(kind, *number, &Raw(content)).unwrap();
            let store = Fixed(altered);
            let _ = (claimed_node(&store), inspect(&store, &key));
        };
        (samples, target)
    });
}

/// Bytes that are stored as they are.
pub(super) struct Raw<'a>(pub(super) &'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = serializer.serialize_tuple(self.0.len())?;
        self.0.iter().try_for_each(|byte| bytes.serialize_element(byte))?;
        bytes.end()
    }
}

/// A store with a record of each kind.
fn store() -> Arc<EmbeddedStore> {
    let store = in_memory();
    let guard = guard(&store);
    for step in [register(), sign(0, 1), validate(0)] {
        guard.step(&ID, &step).unwrap();
    }
    let record = |draft: &mut Draft<'_>| {
        let mut channel = draft.channel(&ID).clone();
        let htlc = |outgoing| Listed { hash: Bytes([1; 32]), outgoing, expiry: 500, amount_msat: 1_000 };
        let money = Money { balance_msat: 1_000, htlcs: vec![htlc(true), htlc(false)], ..Money::default() };
        channel.ledger.commit(FundingSpend::Commitment(Side::Holder, 0), &money);
        draft.set_channel(ID, channel);
        let order = Order { left_msat: 1, until_ms: u64::MAX, kind: orders::Kind::Ordered };
        draft.set_order(Purpose::push(), Some(order));
        draft.set_spending(Spending::default().on(u64::MAX, None));
        draft.set_chain(ChainView::of_height(100));
        Ok(())
    };
    guard.decide(record).unwrap();
    store
}

/// A store that nobody else writes.
struct Fixed(Changes);

impl GuardStore for Fixed {
    fn read(&self, _: u64) -> Result<Changes, StoreError> {
        Ok(self.0.clone())
    }

    fn append(&self, _: &Commit) -> Result<bool, StoreError> {
        Ok(false)
    }

    fn journal(&self, since: u64, _: usize) -> Result<Vec<Page>, StoreError> {
        Ok(self.0.newest.iter().filter(|(number, _)| *number > since).cloned().collect())
    }

    fn is_shared(&self) -> bool {
        false
    }
}
