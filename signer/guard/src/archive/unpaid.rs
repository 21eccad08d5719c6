//! Finds the amount of an unpaid invoice in the archive. Every receipt asks, and nearly always there is none.

use std::{collections::BTreeMap, ops::ControlFlow};

use holdfast_signer_rules::{
    archive::{Batch, Link, Section},
    channel::Digest,
    notes::Tally,
    orders::Purpose,
    receipts,
    spending::Books,
};
use parking_lot::MutexGuard;

use super::{MOST_FOUND, link_of, read};
use crate::{Guard, seal::Kind, store::StoreError};

impl Guard {
    /// The largest invoice with this hash that the archive has. `newest` must be from the decision that read the records.
    pub fn archived_invoice_msat(&self, hash: &Digest, newest: Link) -> Result<u64, StoreError> {
        let section = receipts::section(hash);
        let wanted = Tally::unpaid(hash).key();
        self.update_filter(section, newest)?;
        if self.filters().get(&section).is_some_and(|filter| filter.newest == newest && !filter.may_have(&wanted)) {
            return Ok(0);
        }
        // This also follows a false match, so a small filter that new batches have filled is soon replaced by a larger one.
        let mut filter = Filter::new(newest, self.look(|draft| draft.bound().records_mb()));
        let mut msat = 0;
        read(self.store.archive(), &self.sealer, section, &[newest], |batch| {
            if let Batch::Unpaid(notes) = batch {
                notes.iter().for_each(|(key, _)| filter.add(key));
                msat = notes.iter().filter(|(key, _)| *key == wanted).map(|(_, it)| it.left_msat).fold(msat, u64::max);
            }
            ControlFlow::Continue(())
        })?;
        filter.shrink();
        self.filters().insert(section, filter);
        Ok(msat)
    }

    /// Adds the batches that lie between the section's filter and `newest`. If their links do not lead back to the filter
    /// within a few steps, it stays out of date. The caller then reads the whole section, which fails if a batch is missing.
    fn update_filter(&self, section: Section, newest: Link) -> Result<(), StoreError> {
        let outdated = self.filters().get(&section).filter(|filter| filter.newest != newest).cloned();
        let (Some(mut filter), Some(archive)) = (outdated, self.store.archive()) else { return Ok(()) };
        let (name, mut link) = (section.key(), newest);
        for _ in 0..MOST_FOUND {
            // The store is not trusted, and could answer with another batch.
            let Some(sealed) = archive.find(&name, link)?.filter(|sealed| link_of(sealed) == link) else { break };
            let Ok(opened) = self.sealer.open::<Batch>(Kind::Batch(&name), &sealed) else { break };
            let Batch::Unpaid(notes) = opened.content else { break };
            notes.iter().for_each(|(key, _)| filter.add(key));
            link = Link(opened.number);
            if link == filter.newest {
                self.filters().insert(section, Filter { newest, ..filter });
                break;
            }
        }
        Ok(())
    }

    fn filters(&self) -> MutexGuard<'_, BTreeMap<Section, Filter>> {
        self.unpaid.lock()
    }
}

const LEAST_BYTES: usize = 1 << 10;
/// At this size, all filters take 134 MB, and spare nine reads in ten with 200 million invoices.
const USUAL_BYTES: usize = 1 << 15;
/// A position has 24 bits, so a larger filter would not use its further bytes.
const MOST_BYTES: usize = 1 << 21;
/// The filters may take [`USUAL_BYTES`] for each multiple of this in `max_records_mb`, which is about a tenth of it.
const USUAL_RECORDS_MB: u64 = 1280;

/// A Bloom filter of the keys in a section, which this signer has read completely up to the batch `newest`.
#[derive(Clone)]
pub(crate) struct Filter {
    newest: Link,
    /// Its length is a power of two. Folding an odd length would lose keys, and an underpaid invoice would get a receipt.
    bits: Vec<u8>,
}

impl Filter {
    fn new(newest: Link, records_mb: u64) -> Self {
        let doublings = (records_mb / USUAL_RECORDS_MB).max(1).ilog2().min((MOST_BYTES / USUAL_BYTES).ilog2());
        Self { newest, bits: vec![0; USUAL_BYTES << doublings] }
    }

    fn add(&mut self, key: &Purpose) {
        positions(key, self.bits.len()).into_iter().for_each(|at| self.bits[at / 8] |= 1 << (at % 8));
    }

    /// Folds the filter in half while less than an eighth of its bits are set. Each key keeps its bits.
    fn shrink(&mut self) {
        let count_set = |bits: &[u8]| bits.iter().map(|byte| byte.count_ones() as usize).sum::<usize>();
        while self.bits.len() > LEAST_BYTES && count_set(&self.bits) < self.bits.len() {
            let (low, high) = self.bits.split_at(self.bits.len() / 2);
            self.bits = low.iter().zip(high).map(|(low, high)| low | high).collect();
        }
    }

    fn may_have(&self, key: &Purpose) -> bool {
        positions(key, self.bits.len()).into_iter().all(|at| self.bits[at / 8] & (1 << (at % 8)) != 0)
    }
}

fn positions(key: &Purpose, bytes: usize) -> [usize; 3] {
    let id = key.id();
    [23, 26, 29].map(|at| u32::from_be_bytes([0, id[at], id[at + 1], id[at + 2]]) as usize % (8 * bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a filter with this many keys, after checking that it has lost none, and how many of 1000 others it matches.
    fn filled(count: u64, records_mb: u64) -> (Filter, usize) {
        let keys: Vec<_> = (0..count + 1000).map(|number| Purpose::order(&number.to_be_bytes())).collect();
        let (added, others) = keys.split_at(count as usize);
        let mut filter = Filter::new(Link::default(), records_mb);
        added.iter().for_each(|key| filter.add(key));
        filter.shrink();
        assert!(added.iter().all(|key| filter.may_have(key)), "{count} keys, {records_mb} MB");
        let matches = others.iter().filter(|key| filter.may_have(key)).count();
        (filter, matches)
    }

    /// After a false match, the receipt waits until the signer has read the whole section.
    #[test]
    fn few_receipts_read_the_archive_if_the_quota_suits_the_rate_of_unpaid_invoices() {
        for (per_second, days, records_mb) in [(5, 1, 1280), (5, 90, 1280), (5, 365, 1280), (240, 30, 12_800)] {
            let (_, reads) = filled(days * per_second * 86_400 / u64::from(Purpose::BUCKETS), records_mb);
            assert!(reads < 100, "{reads} of 1000 receipts read their section after {days} days of {per_second}");
        }
    }

    #[test]
    fn no_quota_makes_a_filter_lose_keys_or_exceed_its_share() {
        for records_mb in [0, 1, 1279, 1281, 2559, 2560, 3841, 12_800, 99_999, u32::MAX.into()] {
            let bytes = Filter::new(Link::default(), records_mb).bits.len();
            let all_mb = bytes as u64 * u64::from(Purpose::BUCKETS) / 1_000_000;
            assert!(bytes.is_power_of_two() && all_mb <= (records_mb / 9).max(134), "{records_mb} MB: {bytes}");
            assert_eq!(filled(100, records_mb).0.bits.len(), LEAST_BYTES);
        }
    }
}
