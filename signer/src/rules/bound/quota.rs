//! `rules.max_records_mb`: records cost a replica nothing, and a signer that runs out of memory defends no channel.
//!
//! Notes get three fifths of the memory, and channels the rest. What can wait stops first. The watchtower, blocks,
//! operators' orders and force-closes need no room.

use crate::rules::{Refusal, Rule, channel::ChannelState, orders::Purpose, spending::Books};

/// Estimates, with the second copy that a guard in a folder keeps.
const CHANNEL_BYTES: u64 = 4000;
const HTLC_BYTES: u64 = 1000;
const PAGE_BYTES: u64 = 300;
const REVOKED_BYTES: u64 = 100;

/// Why a note is needed, and up to which percentage of the quota it is kept.
#[derive(Clone, Copy)]
pub enum Need {
    /// The values of inputs never expire, so these two are counted apart from the others.
    SweptValue = 10,
    ClaimedValue = 20,
    /// Invoices, probes, reservations, and fees without a deadline.
    CanWait = 70,
    /// A payment to us without a signed invoice.
    Unasked = 80,
    /// A payment of an invoice, or a withdrawal.
    Asked = 90,
    /// The fee of a transaction with a deadline.
    Deadline = 100,
}

/// Each of the 4096 records of notes has its own quota, because a replica can aim at one, and each change rewrites it.
pub fn check_note(books: &dyn Books, purpose: &Purpose, need: Need) -> Result<(), Refusal> {
    let Some(bound) = books.bound() else { return Ok(()) };
    if books.order(purpose).is_some() {
        return Ok(());
    }
    let is_lasting = matches!(need, Need::SweptValue | Need::ClaimedValue);
    let notes = books.orders(purpose.bucket()).into_iter().flat_map(|orders| orders.0.values());
    let count = notes.filter(|note| note.until_ms > books.now_ms() && note.is_lasting() == is_lasting).count();
    // A note takes about 150 bytes.
    check(count as u64 + 1, bound.records_mb * 4 / 5 * need as u64 / 100, "invoices, payments or sweeps")
}

/// Refuses a channel's next record only if it grows. New channels stop early, so that open ones keep working.
pub fn check_channel(books: &dyn Books, before: &ChannelState, next: &ChannelState) -> Result<(), Refusal> {
    match channel_bytes(next).saturating_sub(channel_bytes(before)) {
        0 => Ok(()),
        more => check_channels(books, more, if before.fundings.is_empty() { 40 } else { 100 }),
    }
}

/// The node stops adding HTLCs long before a refusal would hold their channels.
pub fn check_payment(books: &dyn Books) -> Result<(), Refusal> {
    check_channels(books, 0, 70)
}

fn check_channels(books: &dyn Books, more: u64, percent: u64) -> Result<(), Refusal> {
    let Some(bound) = books.bound() else { return Ok(()) };
    check(books.channel_bytes() + more, bound.records_mb * 400_000 * percent / 100, "channels and their HTLCs")
}

fn check(needed: u64, most: u64, what: &str) -> Result<(), Refusal> {
    match needed <= most {
        true => Ok(()),
        false => Rule::LossBound.refuse(format!(
            "the guard has too many records of {what}: look for a flood in the journal, or give every signer more \
             memory and raise rules.max_records_mb"
        )),
    }
}

pub fn channel_bytes(channel: &ChannelState) -> u64 {
    let early = channel.holder.early.as_ref().map_or(0, |early| CHANNEL_BYTES + 2 * early.encoded.len() as u64);
    early + channel.fundings.len() as u64 * CHANNEL_BYTES + channel.ledger.htlcs().count() as u64 * HTLC_BYTES
}

/// One page with this many HTLCs of revoked commitments.
pub fn revoked_bytes(htlcs: usize) -> u64 {
    if htlcs == 0 { 0 } else { PAGE_BYTES + htlcs as u64 * REVOKED_BYTES }
}
