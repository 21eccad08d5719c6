//! Which payments are irrevocably ours. A gateway can then report "paid" without trusting a replica.
//!
//! A payment counts once it is settled in every transaction that can still be published, in channels that are on the
//! chain, unless it repays what has left under its hash. It must also reach the largest invoice that has its hash.
//!
//! A payment without an invoice gets a receipt for any amount. So the guard never forgets the amount of an unpaid invoice:
//! a replica could wait for that, and then pay one satoshi. Those amounts move to the [`archive`], even before the invoice
//! expires: for as long as an HTLC can be in flight, its note of income has the amount too.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Refusal, Rule,
    archive::{self, Section},
    bound::memory_limit::{self, Need},
    bytes::Digest,
    chain::{FINAL, WORTH_CLAIMING},
    ledger::{Ledger, Listed},
    orders::{Kind, LASTING_MS, Order, Purpose},
    spending::{
        Books,
        approval::DAY_MS,
        budget::{noted_msat, remove, valid_order},
        forward::{is_forward, lose_cover},
        life,
        settle::ANY,
    },
};
use crate::{
    limits::MOST_BLOCKS,
    notes::{Flag, Tally},
};

/// The node stores the receipts that it has fetched by then.
const KEPT_MS: u64 = 15 * DAY_MS;
/// For so long, a further part can hold a receipt back.
const GROWING_MS: u64 = 35 * DAY_MS;
/// Filling the guard with larger payments than this gives us many bitcoin.
pub(crate) const TINY_MSAT: u64 = 1_000_000;
/// How many payments may wait in one channel for it to confirm. That is more than its peer can have in flight.
pub(crate) const MOST_AWAITED: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Unless its [`section`] of the archive has a larger invoice.
    Ours {
        msat: u64,
    },
    Awaited,
    Unknown,
}

pub fn arrival(books: &dyn Books, hash: &Digest) -> Arrival {
    if books.check_sound().is_err() {
        return Arrival::Awaited;
    }
    let msat = noted_msat(books, &Tally::received(hash));
    let asked_msat = asked_msat(books, hash);
    if msat < asked_msat.max(1) {
        return if books.channels_with(hash).is_empty() { Arrival::Unknown } else { Arrival::Awaited };
    }
    // Without an amount to reach, a receipt for one part would be the only one that the node asks for.
    if asked_msat == 0 && paid_invoice(books, hash).is_none() && may_grow(books, hash) {
        return Arrival::Awaited;
    }
    // Release 0.4 has noted payments beyond the bound too. They count unless one of their channels has closed.
    let is_uncounted = |keys_id: &[u8; 32]| uncounted(hash, keys_id).is_raised(books);
    let is_gone = |keys_id: &[u8; 32]| books.channel(keys_id).sightings.spent.is_some() && is_uncounted(keys_id);
    match is_uncounted(&ANY) {
        true if books.channel_ids().iter().any(is_gone) => Arrival::Unknown,
        _ => Arrival::Ours { msat },
    }
}

/// Whether all parts of a payment to us have arrived. The node asks for one receipt, so that must have the whole amount.
pub(crate) fn is_complete(books: &dyn Books, hash: &Digest) -> bool {
    let ledgers = books.ledgers_with(hash, &ANY);
    if ledgers.iter().all(|ledger| !ledger.may_be_claiming(hash, books.chain().height)) {
        return true;
    }
    // Anybody can leave an HTLC pending, and that must not keep back an invoice that has got its amount.
    let confirmed = ledgers.iter().filter(|ledger| ledger.is_enforceable());
    let msat = confirmed.map(|ledger| ledger.settled_msat(hash)).fold(0, u64::saturating_add);
    msat > 0 && !ledgers.iter().any(|ledger| ledger.is_settling(hash)) && (1..=msat).contains(&asked_msat(books, hash))
}

fn asked_msat(books: &dyn Books, hash: &Digest) -> u64 {
    noted_msat(books, &Tally::unpaid(hash)).max(noted_msat(books, &Purpose::income(hash)))
}

/// Returns the hashes under which the node should claim no payment of its own, because it would get no receipt.
pub fn declined(books: &dyn Books) -> Vec<Digest> {
    let ledgers: Vec<&Ledger> = books.busy_channels().iter().map(|keys_id| &books.channel(keys_id).ledger).collect();
    // What arrives under the hash of a forward repays that.
    let incoming = ledgers.iter().flat_map(|ledger| ledger.pending_incoming()).map(|htlc| htlc.hash);
    let forwards = incoming.filter(|hash| is_forward(books, hash));
    let full = ledgers.iter().filter(|ledger| !ledger.is_enforceable() && ledger.settled_incoming() >= MOST_AWAITED);
    let without_note = without_room(books, ledgers.iter().flat_map(|ledger| ledger.pending_incoming()));
    full.flat_map(|ledger| ledger.pending_incoming())
        .chain(without_note)
        .map(|htlc| htlc.hash)
        .chain(forwards)
        .collect()
}

/// Whether an invoice of ours has this hash, and an HTLC for it can still be in flight.
pub(crate) fn is_invoiced(books: &dyn Books, hash: &Digest) -> bool {
    valid_order(books, &Purpose::income(hash)).or_else(|| paid_invoice(books, hash)).is_some()
}

/// Once an invoice has got its amount, the note of that amount stands for the invoice too.
fn paid_invoice(books: &dyn Books, hash: &Digest) -> Option<Order> {
    valid_order(books, &Tally::received(hash).key()).filter(|note| note.kind == Kind::Income)
}

/// Where the archive would have the amount of an unpaid invoice.
pub fn section(hash: &Digest) -> Section {
    Section::Unpaid(Tally::unpaid(hash).key().bucket())
}

/// The notes of the invoices in this record that nobody has paid.
pub(crate) fn unpaid(books: &dyn Books, bucket: u16) -> Vec<(Purpose, Order)> {
    let notes = books.orders(bucket).into_iter().flat_map(|orders| &orders.0);
    notes.filter(|(_, note)| note.is_unpaid()).take(archive::MOST).map(|(key, note)| (*key, *note)).collect()
}

/// Those of these incoming HTLCs for whose receipts the guard has no room.
fn without_room<'a>(books: &dyn Books, htlcs: impl Iterator<Item = &'a Listed>) -> Vec<&'a Listed> {
    // By record, because a payer can aim many at one.
    let mut admitted = BTreeMap::<u16, BTreeSet<Digest>>::new();
    let mut admit = |htlc: &Listed| {
        let received = Tally::received(&htlc.hash);
        let hashes = admitted.entry(received.key().bucket()).or_default();
        let others = hashes.len() as u64 - u64::from(hashes.contains(&htlc.hash));
        let fits = |need| memory_limit::check_note_after(books, &received, need, others).is_ok();
        let has_room = fits(Need::Unasked) && (htlc.amount_msat >= TINY_MSAT || fits(Need::Tiny))
            || is_invoiced(books, &htlc.hash) && fits(Need::Asked);
        if has_room {
            hashes.insert(htlc.hash);
        }
        has_room
    };
    htlcs.filter(|htlc| !admit(htlc)).collect()
}

/// Whether a further part waits for its channel to confirm, or is in a closed channel, worth a claim and not expired.
fn may_grow(books: &dyn Books, hash: &Digest) -> bool {
    let tip = books.chain().height;
    let is_part = |htlc: &Listed| {
        htlc.hash == *hash
            && htlc.amount_msat / 1000 >= WORTH_CLAIMING
            && (tip.saturating_sub(FINAL)..=tip + MOST_BLOCKS).contains(&htlc.expiry)
    };
    let ledgers = books.ledgers_with(hash, &ANY);
    ledgers.iter().any(|ledger| match ledger.has_ended() {
        true => ledger.pending_incoming().any(is_part),
        false => !ledger.is_enforceable() && ledger.settled_msat(hash) > 0,
    })
}

/// Gives a receipt to an invoice of ours that the node pays in its books. No money moves, so the order is the whole proof.
pub(crate) fn record_internal(books: &mut dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    let missing_msat = msat.saturating_sub(noted_msat(books, &Tally::received(hash)));
    if missing_msat > 0 && !life::use_internal(books, hash, msat) {
        return Rule::Order
            .refuse("a receipt for an internal payment needs an order that says so, for its exact amount");
    }
    memory_limit::check_note(books, &Tally::received(hash), Need::Asked)?;
    record(books, hash, missing_msat);
    Ok(())
}

/// The note that a payment came through this channel and that the bound did not hold it.
fn uncounted(hash: &Digest, keys_id: &[u8; 32]) -> Flag {
    Flag::at(Tally::received(hash).key().beside(&hex::encode(keys_id)))
}

/// Notes what a payment has brought in.
pub fn record(books: &mut dyn Books, hash: &Digest, msat: u64) {
    if msat == 0 {
        return;
    }
    let invoice = books.order(&Purpose::income(hash)).copied().or_else(|| paid_invoice(books, hash));
    let need = invoice.map_or(Need::Arrived, |_| Need::Asked);
    // A refusal would hold the channel, so a payment beyond the quota gets no receipt.
    if memory_limit::check_note(books, &Tally::received(hash), need).is_err() {
        return;
    }
    // The note of an earlier part beyond the bound must not be prolonged.
    if uncounted(hash, &ANY).is_raised(books) {
        return;
    }
    let total_msat = noted_msat(books, &Tally::received(hash)).saturating_add(msat);
    let kept_ms = KEPT_MS + if may_grow(books, hash) { GROWING_MS } else { 0 };
    let is_paid = total_msat >= noted_msat(books, &Tally::unpaid(hash));
    let income = valid_order(books, &Purpose::income(hash));
    let income = income.filter(|income| is_paid && (1..=total_msat).contains(&income.left_msat));
    let kind = income.or(paid_invoice(books, hash)).map_or(Kind::Past, |_| Kind::Income);
    let known_ms = Tally::received(hash).until_ms(books).max(income.map_or(0, |income| income.until_ms));
    let until_ms = known_ms.max(books.now_ms() + kept_ms);
    books.set_order(Tally::received(hash).key(), Some(Order { left_msat: total_msat, until_ms, kind }));
    books.enter_receipt(hash);
    if income.is_some() {
        remove(books, Purpose::income(hash));
    }
    if is_paid {
        remove(books, Tally::unpaid(hash));
    }
}

/// Records an invoice with its amount. Otherwise, a replica could pay a smaller one with the same hash.
pub fn expect(books: &mut dyn Books, hash: &Digest, msat: u64, until_ms: u64) -> Result<(), Refusal> {
    if (1..msat).contains(&noted_msat(books, &Tally::received(hash))) {
        return Rule::Invoice.refuse("a smaller amount was paid under its hash before: use a new hash");
    }
    let income = Purpose::income(hash);
    memory_limit::check_ordered_payment(books)?;
    check_room(books, hash, msat)?;
    // A lasting note of income would pass for an unpaid amount.
    let until_ms = until_ms.min(LASTING_MS - 1);
    let unpaid = Tally::unpaid(hash);
    if msat > noted_msat(books, &unpaid) {
        // The note lasts for ever. Its time beyond that is the invoice's expiry.
        let until_ms = LASTING_MS + until_ms;
        books.set_order(unpaid.key(), Some(Order { left_msat: msat, until_ms, kind: Kind::Income }));
    }
    let left_msat = noted_msat(books, &income).max(msat);
    lose_cover(books, hash)?;
    let until_ms = books.order(&income).map_or(0, |known| known.until_ms).max(until_ms);
    books.set_order(income, Some(Order { left_msat, until_ms, kind: Kind::Income }));
    Ok(())
}

/// Fails if the record for an invoice's notes is full.
pub fn check_room(books: &dyn Books, hash: &Digest, msat: u64) -> Result<(), Refusal> {
    memory_limit::check_note(books, &Purpose::income(hash), Need::CanWait)?;
    if msat > 0 {
        memory_limit::check_note(books, &Tally::unpaid(hash), Need::Unpaid)?;
    }
    Ok(())
}
