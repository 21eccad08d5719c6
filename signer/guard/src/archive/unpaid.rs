//! Finds the amount of an unpaid invoice in the archive. Every receipt asks, and nearly always there is none.

use std::{ops::ControlFlow, sync::PoisonError};

use holdfast_signer_rules::{
    archive::{Batch, Link},
    channel::Digest,
    notes::Tally,
    orders::Purpose,
    receipts,
};

use super::read;
use crate::{Guard, store::StoreError};

impl Guard {
    /// The largest invoice with this hash that the archive has. `newest` must be from the decision that read the records.
    pub fn archived_invoice_msat(&self, hash: &Digest, newest: Link) -> Result<u64, StoreError> {
        let section = receipts::section(hash);
        let wanted = Tally::unpaid(hash).key();
        let filters = || self.unpaid.lock().unwrap_or_else(PoisonError::into_inner);
        if filters().get(&section).is_some_and(|filter| filter.newest == newest && !filter.may_have(&wanted)) {
            return Ok(0);
        }
        let mut filter = Filter::new(newest);
        let mut msat = 0;
        read(self.store.archive(), &self.sealer, section, &[newest], |batch| {
            if let Batch::Unpaid(notes) = batch {
                notes.iter().for_each(|(key, _)| filter.add(key));
                msat = notes.iter().filter(|(key, _)| *key == wanted).map(|(_, it)| it.left_msat).fold(msat, u64::max);
            }
            ControlFlow::Continue(())
        })?;
        filter.shrink();
        filters().insert(section, filter);
        Ok(msat)
    }
}

/// At this size, all filters take 134 MB, and spare nine reads in ten with 200 million invoices. It is a power of two.
const MOST_BYTES: usize = 1 << 15;
const LEAST_BYTES: usize = 1 << 10;

/// A Bloom filter of the keys in a section, which this signer has read completely up to the batch `newest`.
pub(crate) struct Filter {
    newest: Link,
    bits: Vec<u8>,
}

impl Filter {
    fn new(newest: Link) -> Self {
        Self { newest, bits: vec![0; MOST_BYTES] }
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

    /// After a false match, the receipt waits until the signer has read the whole section.
    #[test]
    fn few_receipts_read_the_archive_after_a_year_of_five_unpaid_invoices_a_second() {
        let key = |number: u64| Purpose::order(&number.to_be_bytes());
        for days in [1, 90, 365] {
            let count = days * 5 * 86_400 / u64::from(Purpose::BUCKETS);
            let mut filter = Filter::new(Link::default());
            (0..count).for_each(|number| filter.add(&key(number)));
            filter.shrink();
            assert!((0..count).all(|number| filter.may_have(&key(number))));
            let reads = (count..count + 1000).filter(|number| filter.may_have(&key(*number))).count();
            assert!(reads < 100, "{reads} of 1000 receipts read their section after {days} days");
        }
    }
}
