//! Gives purses to a guard of version 0.5 or earlier, while payments are in flight.

use holdfast_signer_kernel::{Limit, LimitUsage, PaidFrom, Payer};

use super::{book, grant, hold, in_channels, probes::is_probe, raise, with_kernel};
use crate::{
    Refusal,
    allowance::day,
    channel::Digest,
    closing,
    notes::Tally,
    orders::{Kind, Order, Purpose},
    receipts,
    spending::{
        Books,
        approval::DAY_MS,
        budget::{noted_msat, remove, valid_order},
        life,
        settle::{ANY, offered_msat},
        totals::Totals,
    },
};

/// Adds what the guard of an earlier version lacks. Call it before each decision.
pub fn ensure(books: &mut dyn Books) -> Result<(), Refusal> {
    if books.check_sound().is_err() {
        return Ok(());
    }
    if books.purses().is_none() {
        create_purses(books)?;
    }
    closing::places::begin(books);
    Ok(())
}

fn create_purses(books: &mut dyn Books) -> Result<(), Refusal> {
    books.set_purses(LimitUsage::default());
    books.set_totals(Totals::today(books));
    carry_over_spending(books);
    closing::inherit(books);
    let hashes = in_channels(books);
    hashes.iter().try_for_each(|hash| inherit(books, hash))?;
    // The remaining reservations have no HTLC yet, and will get their grants even if the allowance has no room then.
    let waiting = reservations(books).filter(|note| note.until_ms > books.now_ms());
    let waiting_msat = waiting.map(|note| note.left_msat).fold(0, u64::saturating_add);
    let _ = with_kernel(books, |kernel| kernel.spend(Limit::Allowance, waiting_msat, Payer::Upgrade));
    book(books, hashes);
    Ok(())
}

/// Grants the HTLCs of a hash that an earlier version has signed for, even beyond their purse.
pub(crate) fn inherit(books: &mut dyn Books, hash: &Digest) -> Result<(), Refusal> {
    grant_reserved(books, hash)?;
    let drawn_msat = offered_msat(books, hash);
    // This note has the ordered part of HTLCs that have outlasted their order.
    let covered_msat = noted_msat(books, &Tally::covered(hash));
    let ordered_msat = life::room_msat(books, hash);
    let has_come_in = books.ledgers_with(hash, &ANY).iter().any(|ledger| ledger.cover_msat(hash, 0) > 0);
    let purse = match grant(books, hash) {
        Some(grant) => grant.purse(),
        None if is_probe(books, hash) || covered_msat == u64::MAX => PaidFrom::Probe,
        None if receipts::is_invoiced(books, hash) => PaidFrom::Allowance,
        // Version 0.4 has also noted a forward as covered, once its money had come in.
        None if has_come_in && ordered_msat < drawn_msat => PaidFrom::Forwards,
        None if ordered_msat.max(covered_msat) > 0 => PaidFrom::Order,
        None => PaidFrom::Allowance,
    };
    if purse == PaidFrom::Order {
        // If its cap has no room, the next line grants all of it.
        let _ = raise(books, hash, purse, drawn_msat.min(ordered_msat), Payer::Purse);
    }
    raise(books, hash, purse, drawn_msat, Payer::Upgrade)?;
    if purse == PaidFrom::Order {
        // LDK may retry the payment, so no forward may take its hash meanwhile.
        hold(books, hash, DAY_MS);
    }
    Ok(())
}

/// Grants what an earlier version has reserved of the allowance for this hash, even if other payments have used that up.
///
/// The keys of notes are hashed, so this has to wait until an HTLC shows the hash.
pub(crate) fn grant_reserved(books: &mut dyn Books, hash: &Digest) -> Result<(), Refusal> {
    let purpose = Purpose::payment(hash);
    let Some(Order { kind: Kind::Allowed, left_msat, .. }) = valid_order(books, &purpose) else { return Ok(()) };
    remove(books, purpose);
    if grant(books, hash).is_none_or(|grant| grant.purse() == PaidFrom::Allowance) {
        raise(books, hash, PaidFrom::Allowance, left_msat, Payer::Upgrade)?;
        hold(books, hash, DAY_MS);
    }
    Ok(())
}

/// Whether an earlier version has noted an order for this hash. Its payment may be approved, although it has no grant yet.
pub(crate) fn is_ordered(books: &dyn Books, hash: &Digest) -> bool {
    let note = valid_order(books, &Purpose::payment(hash));
    note.is_some_and(|note| note.kind == Kind::Ordered && note.left_msat > 0) && !is_probe(books, hash)
}

/// Leaves out the reservations of the allowance, which [`ensure`] counts.
fn carry_over_spending(books: &mut dyn Books) {
    let today = books.today();
    let reserved = reservations(books).filter(|it| day(it.until_ms.saturating_sub(DAY_MS)) == today.day);
    let allowed_msat = reserved.map(|note| note.left_msat).fold(today.former_allowance_msat, u64::saturating_sub);
    // Only signers with a bound wrote this note. It includes what the allowance has paid.
    let lost_msat = noted_msat(books, &Tally::lost(today.day)).saturating_sub(allowed_msat);
    for (limit, msat) in [(Limit::Allowance, allowed_msat), (Limit::Total, lost_msat)] {
        // An upgrade is never refused.
        let _ = with_kernel(books, |kernel| kernel.spend(limit, msat, Payer::Upgrade));
    }
}

fn reservations(books: &dyn Books) -> impl Iterator<Item = &Order> {
    let notes = (0..Purpose::BUCKETS).filter_map(|bucket| books.orders(bucket)).flat_map(|notes| notes.0.values());
    notes.filter(|note| note.kind == Kind::Allowed)
}
