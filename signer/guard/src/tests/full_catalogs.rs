//! Measures a guard in a folder that has had a steady rate of invoices for 16 days, so that its catalogs are full.
//!
//! Making 330 million invoices would take a day. So this test writes their catalogs directly, and only the further invoices
//! pass through the rules and the archive. It leaves out the channels and the signatures.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_proto::error::Error;
use holdfast_signer_rules::{
    RulesConfig,
    archive::{
        Link,
        catalog::{self, BatchLocation, Catalog},
    },
    bound::memory_limit,
    orders::Purpose,
    receipts::{self, Arrival},
    spending::{Books, approval::DAY_MS},
};

use super::month::{MSAT, START_MS, decide, hash, invoice, open, setting};
use crate::{EmbeddedStore, Guard, STORE_TIMEOUT};

/// The manual promises this many invoices a second for the default quota, and more in step with a larger one.
const DEFAULT_RATE: u32 = 24;
/// A signer archives one group of records at this interval.
const ROUND_SECONDS: u64 = 2;
const TAGS_IN_BATCH: usize = 64;
const KEPT_DAYS: usize = 16;

#[test]
#[ignore = "a benchmark: run `make bench ONLY=invoices`"]
fn measure_further_invoices() {
    let rate = setting("RATE", 240);
    // This is long enough for the store to replace its log once, which every decision waits for.
    let seconds = 60 * u64::from(setting("MINUTES", 50));
    let records_mb = RulesConfig::default().max_records_mb * rate.div_ceil(DEFAULT_RATE);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("guard");
    let guard = open(&Arc::new(EmbeddedStore::create(&path).unwrap()), records_mb);
    fill_catalogs(&guard, rate);

    let per_round = u64::from(rate) * ROUND_SECONDS;
    let rounds: Vec<_> = (0..seconds / ROUND_SECONDS).map(|at| round(&guard, at * per_round, per_round)).collect();
    let percent = guard.look(|draft| memory_limit::used_percent(draft));
    println!("{rate} invoices a second for {seconds} s use {percent} % of max_records_mb = {records_mb}");
    let (all, longest) = (rounds.iter().sum::<Duration>(), rounds.iter().max().unwrap());
    println!("the guard has worked for {all:.1?}, and {longest:.1?} in its longest round");

    drop(guard);
    let began = Instant::now();
    let guard = open(&Arc::new(EmbeddedStore::open(&path).unwrap()), records_mb);
    println!("it starts again in {:.1?}", began.elapsed());
    let arrival = |number| decide(&guard, |books| Ok(receipts::arrival(books, &hash(number)))).unwrap();
    assert_eq!([arrival(0), arrival(1)], [Arrival::Ours { msat: MSAT }, Arrival::Unknown]);
    let newest =
        guard.look(|draft| receipts::section(&hash(1)).newest(draft)).expect("the run was too short for a batch");
    assert_eq!(guard.archived_invoice_msat(&hash(1), newest).unwrap(), MSAT, "a smaller payment would get its receipt");
}

/// Makes invoices, of which every other one is paid, and archives the next group of records. Fails if one is refused.
fn round(guard: &Guard, first: u64, count: u64) -> Duration {
    let began = Instant::now();
    let invoices = |books: &mut dyn Books| {
        (first..first + count).try_for_each(|number| invoice(books, hash(number), number.is_multiple_of(2)))
    };
    decide(guard, invoices).unwrap();
    match guard.archive() {
        // It waits only briefly while the store replaces its log. The round lasts until the guard answers again.
        Err(Error::Unavailable { .. }) if began.elapsed() > STORE_TIMEOUT => decide(guard, |_| Ok(())).unwrap(),
        archived => _ = archived.unwrap(),
    }
    began.elapsed()
}

fn fill_catalogs(guard: &Guard, rate: u32) {
    let batch_count = rate as usize * 86_400 * KEPT_DAYS / usize::from(Purpose::BUCKETS) / TAGS_IN_BATCH;
    let place = |index: usize| BatchLocation {
        last_day: u32::try_from(START_MS / DAY_MS + (index * KEPT_DAYS / batch_count) as u64).unwrap(),
        link: Link(u64::MAX - index as u64),
        precedes_loss: false,
    };
    let batches: Vec<_> = (0..batch_count).map(|index| (place(index), TAGS_IN_BATCH)).collect();
    // The archive lacks these batches, so no new key may match. A lookup scans equal tags as long as different ones.
    let tags = vec![u32::MAX - 1; batch_count * TAGS_IN_BATCH];
    let full: Catalog = postcard::from_bytes(&postcard::to_vec(&(batches, tags, 0_u64)).unwrap()).unwrap();
    for group in 0..Purpose::BUCKETS / catalog::GROUP {
        let fill = |books: &mut dyn Books| {
            for bucket in catalog::buckets(group) {
                books.set_catalog(bucket, full.clone());
                // Each move counts the catalog against the quota, even an empty one.
                catalog::moved(books, bucket, place(0), &[]);
            }
            Ok(())
        };
        decide(guard, fill).unwrap();
    }
}
