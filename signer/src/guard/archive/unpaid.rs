//! Finds the amount of an unpaid invoice in the archive. Every receipt asks, and nearly always there is none.

use std::{ops::ControlFlow, sync::PoisonError};

use super::read;
use crate::{
    guard::{Guard, store::StoreError},
    rules::{
        archive::{Batch, Link},
        channel::Digest,
        notes::Tally,
        orders::Purpose,
        receipts,
    },
};

impl Guard {
    /// The largest invoice with this hash that the archive has. `newest` must be from the decision that read the records.
    pub fn archived_invoice_msat(&self, hash: &Digest, newest: Link) -> Result<u64, StoreError> {
        let section = receipts::section(hash);
        let wanted = Tally::unpaid(hash).key();
        let filters = || self.unpaid.lock().unwrap_or_else(PoisonError::into_inner);
        if filters().get(&section).is_some_and(|filter| filter.newest == newest && !filter.may_have(&wanted)) {
            return Ok(0);
        }
        let mut filter = Filter { newest, bits: vec![0; FILTER_BYTES] };
        let mut msat = 0;
        read(self.store.archive(), &self.sealer, section, &[newest], |batch| {
            if let Batch::Unpaid(notes) = batch {
                notes.iter().for_each(|(key, _)| filter.add(key));
                msat = notes.iter().filter(|(key, _)| *key == wanted).map(|(_, it)| it.left_msat).fold(msat, u64::max);
            }
            ControlFlow::Continue(())
        })?;
        filters().insert(section, filter);
        Ok(msat)
    }
}

/// Two bytes of a key choose a bit. All filters take 34 MB, and spare nine reads in ten with 50 million invoices.
const FILTER_BYTES: usize = (1 << 16) / 8;

/// A Bloom filter of the keys in a section, which this signer has read completely up to the batch `newest`.
pub(in crate::guard) struct Filter {
    newest: Link,
    bits: Vec<u8>,
}

impl Filter {
    fn add(&mut self, key: &Purpose) {
        positions(key).into_iter().for_each(|at| self.bits[at / 8] |= 1 << (at % 8));
    }

    fn may_have(&self, key: &Purpose) -> bool {
        positions(key).into_iter().all(|at| self.bits[at / 8] & (1 << (at % 8)) != 0)
    }
}

fn positions(key: &Purpose) -> [usize; 3] {
    let id = key.id();
    [26, 28, 30].map(|at| usize::from(u16::from_be_bytes([id[at], id[at + 1]])))
}
