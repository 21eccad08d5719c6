//! Connects [the kernel](holdfast_signer_kernel) to the guard's records: `loss-bound`, and the daily allowance.
//!
//! - [`sizes`]: how large the purses are; [`world`]: the records as the kernel sees them;
//! - [`probes`]: the hashes that nobody can claim; [`upgrade`]: the records of versions without purses.

pub(crate) mod probes;
pub(crate) mod sizes;
pub mod upgrade;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_signer_kernel::{Full, Refused};
pub use holdfast_signer_kernel::{Grant, Limit, LimitUsage, PaidFrom, Payer};
use serde::{Deserialize, Serialize};

pub(crate) use self::world::with_kernel;
use crate::{
    Refusal, Rule,
    channel::Digest,
    receipts,
    spending::{
        Books,
        approval::DAY_MS,
        settle::{ANY, offered_msat},
    },
};

/// LDK queues an HTLC while its peer is silent. After this time, it has dropped any such HTLC as expired.
pub(crate) const QUEUED_MS: u64 = 30 * DAY_MS;

/// One record of grants. The first byte of a hash chooses the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants(BTreeMap<Digest, Held>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Held {
    grant: Grant,
    /// Until then, the leader may still add HTLCs. Without it, the part that no HTLC has drawn returns at once.
    until_ms: Option<u64>,
}

impl Grants {
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Returns today's use of the purses.
pub fn today(books: &dyn Books) -> LimitUsage {
    books.purses().unwrap_or_default().on(books.today().day)
}

pub fn grant(books: &dyn Books, hash: &Digest) -> Option<Grant> {
    held(books, hash).map(|held| held.grant)
}

pub(crate) fn open_grants(books: &dyn Books) -> impl Iterator<Item = (Digest, Grant)> {
    let records = (0..=u8::MAX).filter_map(|record| books.grants(record));
    records.flat_map(|grants| &grants.0).map(|(hash, held)| (*hash, held.grant))
}

/// Checks that an amount would fit into a purse now.
pub fn check(books: &dyn Books, limit: Limit, msat: u64) -> Result<(), Full> {
    today(books).check(limit, msat, |limit| Some(sizes::limit_msat(books, limit)))
}

/// Counts money that leaves without an HTLC.
pub fn spend(books: &mut dyn Books, limit: Limit, msat: u64) -> Result<(), Full> {
    with_kernel(books, |kernel| kernel.spend(limit, msat, Payer::Purse))
}

/// Raises the grant of a hash to `total_msat`.
pub(crate) fn raise(
    books: &mut dyn Books,
    hash: &Digest,
    purse: PaidFrom,
    total_msat: u64,
    payer: Payer,
) -> Result<(), Refusal> {
    match with_kernel(books, |kernel| kernel.raise(&hash.0, purse, total_msat, payer)) {
        Ok(()) => Ok(()),
        Err(Refused::Order(refusal)) => Err(refusal),
        Err(Refused::Full(full)) => sizes::refuse(books, full),
        Err(Refused::Taken(PaidFrom::Forwards)) => Rule::PaymentCovered.refuse(format!(
            "payment {hash:?} has the hash of an HTLC that we are forwarding: pay when that has ended"
        )),
        Err(Refused::Taken(_)) => Rule::PaymentCovered.refuse("a payment of ours has the same hash"),
    }
}

/// Keeps the whole grant for HTLCs that are still to come, until the leader [releases](release) it.
///
/// A leader can die before it does that, so the grant also returns after `for_ms`. Asking again does not postpone it.
pub(crate) fn hold(books: &mut dyn Books, hash: &Digest, for_ms: u64) {
    if let Some(held) = held(books, hash).filter(|held| held.until_ms <= Some(books.now_ms())) {
        let until_ms = Some(books.now_ms().saturating_add(for_ms));
        store(books, hash, Some(Held { until_ms, ..held }));
    }
}

/// Returns the part of our own payment's grant that no HTLC has drawn. The rest follows as its HTLCs fail.
pub fn release(books: &mut dyn Books, hash: &Digest) {
    // The leader also releases a payment that has failed because a forward has its hash.
    if let Some(held) = held(books, hash).filter(|held| held.grant.purse() != PaidFrom::Forwards) {
        store(books, hash, Some(Held { until_ms: None, ..held }));
        book(books, [*hash]);
    }
}

/// Books what has ended of these payments, gives receipts, and returns the grants that are no longer needed.
pub(crate) fn book(books: &mut dyn Books, hashes: impl IntoIterator<Item = Digest>) {
    with_kernel(books, |kernel| {
        for hash in hashes {
            let held = held(kernel.0.books, &hash);
            let is_forward = held.is_some_and(|held| held.grant.purse() == PaidFrom::Forwards);
            if is_forward && held.is_some_and(|held| has_queued_part(kernel.0.books, &hash, held.grant)) {
                continue;
            }
            if held.is_some() || receipts::is_complete(kernel.0.books, &hash) {
                let msat = kernel.book_arrivals(&hash.0);
                // What a forward brings beyond its repayment is our fee, for which nobody needs a receipt.
                if !is_forward || receipts::is_invoiced(kernel.0.books, &hash) {
                    receipts::record(kernel.0.books, &hash, msat);
                }
            }
            kernel.book_spending(&hash.0);
            let Some(held) = held else { continue };
            if held.until_ms <= Some(kernel.0.books.now_ms()) {
                kernel.lower(&hash.0, 0);
            } else if is_forward {
                let needed_msat = kernel.drawn_msat(&hash.0).saturating_add(incoming_msat(kernel.0.books, &hash));
                kernel.lower(&hash.0, needed_msat);
            }
        }
    });
}

/// After a close, LDK claims all parts with the preimage of one, and still forwards those that wait for the next peer.
fn has_queued_part(books: &dyn Books, hash: &Digest, grant: Grant) -> bool {
    let undrawn_msat = grant.msat().saturating_sub(offered_msat(books, hash));
    books
        .ledgers_with(hash, &ANY)
        .iter()
        .any(|ledger| ledger.has_claimed_early(hash, undrawn_msat, books.chain().height))
}

/// Returns the sum of a hash's incoming HTLCs that the node may still forward.
pub(crate) fn incoming_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let ledgers = books.ledgers_with(hash, &ANY).into_iter();
    ledgers.map(|ledger| ledger.forwardable_msat(hash, books.chain().height)).fold(0, u64::saturating_add)
}

/// What each grant had drawn before new blocks.
pub struct Draws(Vec<(Digest, u64)>);

impl Draws {
    pub fn before_blocks(books: &mut dyn Books) -> Self {
        let hashes: Vec<Digest> = open_grants(books).map(|(hash, _)| hash).collect();
        with_kernel(books, |kernel| Self(hashes.into_iter().map(|hash| (hash, kernel.drawn_msat(&hash.0))).collect()))
    }

    /// Books all payments, because blocks confirm channels, end HTLCs and let them expire.
    pub fn after_blocks(self, books: &mut dyn Books) {
        with_kernel(books, |kernel| self.0.iter().for_each(|(hash, msat)| kernel.follow_chain(&hash.0, *msat)));
        let mut hashes = in_channels(books);
        hashes.extend(self.0.into_iter().map(|(hash, _)| hash));
        book(books, hashes);
    }
}

fn in_channels(books: &dyn Books) -> BTreeSet<Digest> {
    books.busy_channels().iter().flat_map(|keys_id| books.channel(keys_id).ledger.hashes()).collect()
}

fn held(books: &dyn Books, hash: &Digest) -> Option<Held> {
    books.grants(hash.0[0])?.0.get(hash).copied()
}

fn store(books: &mut dyn Books, hash: &Digest, next: Option<Held>) {
    if next != held(books, hash) {
        let mut grants = books.grants(hash.0[0]).cloned().unwrap_or_default();
        grants.0.remove(hash);
        grants.0.extend(next.map(|held| (*hash, held)));
        books.set_grants(hash.0[0], grants);
    }
}
