//! `rules.max_records_mb`: records cost a replica nothing, and a signer that runs out of memory defends no channel.
//!
//! Notes get three fifths of the memory, and channels the rest. What can wait stops first. The watchtower, blocks,
//! operators' orders and force-closes need no room. The [`archive`] may grow by the quota each day, and further
//! records stay in memory until midnight.
//!
//! These figures are calculated for the default. The first three count all invoices and keysends, averaged over 16
//! days, and a withdrawal as an eighth of one.
//!
//! | what stops | near |
//! |---|---|
//! | keysends and payments to offers, below 1,000 sat | 16 a second |
//! | all keysends and payments to offers | 21 a second |
//! | new invoices and probes | **24 a second,** or fewer if invoices last for weeks |
//! | new channels | 50,000 channels |
//! | archiving, until midnight | 25 million records in a day. A withdrawal counts as five, so 60 a second reach that, or fewer if they fail |
//! | new invoices, until archiving resumes | at most 1.2 million unpaid invoices or 2.5 million payments after that |
//! | forwards, and payments without authorisation | 3.4 million HTLCs after that |
//! | authorised payments and invoices | 4.4 million HTLCs after that |
//! | the watchtower | never |

use super::Bound;
use crate::{
    Refusal, Rule, archive,
    channel::{ChannelState, Digest},
    notes::Amount,
    orders::{Kind, Order, Purpose},
    purses::{self, Grants},
    receipts::TINY_MSAT,
    spending::Books,
};

/// Estimates, with the second copy that a guard in a folder keeps.
const CHANNEL_BYTES: u64 = 4000;
const HTLC_BYTES: u64 = 1000;
const PAGE_BYTES: u64 = 300;
const REVOKED_BYTES: u64 = 100;
const NOTE_BYTES: u64 = 150;

const NEW_CHANNELS_PERCENT: u64 = 40;

/// How many records of notes [`used_percent`] counts. It is the root of their number, so that each has its turn.
const SAMPLE: u16 = 64;

/// Why a note is needed, and up to which percentage of the quota it is kept.
#[derive(Clone, Copy)]
pub enum Need {
    /// The values of inputs never expire, so these two are counted apart from the others.
    SweptValue = 10,
    ClaimedValue = 20,
    /// Anybody can send tiny payments without an invoice. They count among the notes below, and leave room for those.
    Tiny = 25,
    /// The amounts of unpaid invoices, until they move to the archive. They count among the notes below.
    Unpaid = 35,
    /// Any payment without an invoice, when it comes.
    Unasked = 50,
    /// The same when it has arrived. Others may have arrived meanwhile.
    Arrived = 60,
    /// Invoices, probes, reservations, and fees without a deadline.
    CanWait = 70,
    /// A payment of an invoice, or a withdrawal.
    Asked = 90,
    /// The fee of a transaction with a deadline.
    Deadline = 100,
}

/// Each of the 4096 records of notes has its own quota, because a replica can aim at one, and each change rewrites it.
pub(crate) fn check_note(books: &dyn Books, of: &impl Amount, need: Need) -> Result<(), Refusal> {
    check_note_after(books, of, need, 0)
}

/// The same if so many other notes come into its record first.
pub(crate) fn check_note_after(books: &dyn Books, of: &impl Amount, need: Need, others: u64) -> Result<(), Refusal> {
    let purpose = of.key();
    let notes = books.orders(purpose.bucket());
    if notes.is_some_and(|notes| notes.0.contains_key(&purpose)) {
        return Ok(());
    }
    let most = most_notes(books.bound(), need).saturating_sub(others + count_catalog(books, purpose.bucket(), need));
    if (notes.map_or(0, |notes| notes.0.len()) as u64) < most {
        return Ok(());
    }
    check(count_notes(books, purpose.bucket(), need) + 1, most, "invoices, payments or sweeps")
}

/// Limits the grants of the allowance. All others need an order or an HTLC, which have their own limits.
pub(crate) fn check_grant(books: &dyn Books, hash: &Digest) -> Result<(), Refusal> {
    if purses::grant(books, hash).is_some() {
        return Ok(());
    }
    check(books.grants(hash.0[0]).map_or(0, Grants::count) as u64 + 1, books.bound().records_mb, "payments in flight")
}

fn count_notes(books: &dyn Books, bucket: u16, need: Need) -> u64 {
    let counts = |note: &Order| {
        let is_unpaid = note.is_unpaid();
        match need {
            Need::SweptValue | Need::ClaimedValue => note.is_lasting() && !is_unpaid,
            Need::Unpaid => is_unpaid,
            Need::Tiny => {
                !note.is_lasting()
                    && matches!(note.kind, Kind::Ordered | Kind::Past)
                    && (1..TINY_MSAT).contains(&note.left_msat)
            }
            Need::Unasked | Need::Arrived | Need::CanWait | Need::Asked | Need::Deadline => {
                !note.is_lasting() || is_unpaid
            }
        }
    };
    let notes = books.orders(bucket).into_iter().flat_map(|orders| orders.0.values());
    notes.filter(|note| (books.now_ms() + 1..u64::MAX).contains(&note.until_ms) && counts(note)).count() as u64
}

/// Returns as how many notes the catalog of a record counts.
fn count_catalog(books: &dyn Books, bucket: u16, need: Need) -> u64 {
    let notes = books.catalog(bucket).map_or(0, |catalog| catalog.bytes()) / NOTE_BYTES;
    match need {
        Need::SweptValue | Need::ClaimedValue | Need::Unpaid => 0,
        // A catalog does not tell keysends from invoices. With these weights, tiny ones stop when it takes half of the
        // record, and the others at three fifths. That leaves invoices the room for one batch of each kind.
        Need::Tiny => notes / 2,
        Need::Unasked | Need::Arrived => notes * 5 / 6,
        Need::CanWait | Need::Asked | Need::Deadline => notes,
    }
}

fn most_notes(bound: Bound, need: Need) -> u64 {
    bound.records_mb * 4 / 5 * need as u64 / 100
}

/// Returns how many notes are worth a move to the archive. With a small quota, a record would be full before it had `usual`.
pub(crate) fn least_moved(books: &dyn Books, usual: usize) -> usize {
    (most_notes(books.bound(), Need::Unpaid) / 4).clamp(1, usual as u64) as usize
}

fn most_channel_bytes(bound: Bound, percent: u64) -> u64 {
    bound.records_mb * 400_000 * percent / 100
}

fn most_daily_growth(bound: Bound) -> u64 {
    bound.records_mb * 1_000_000
}

/// Whether the archive may grow further today.
pub(crate) fn has_archive_room(books: &dyn Books) -> bool {
    archive::growth(books) < most_daily_growth(books.bound())
}

/// How full the fullest share is. Refusals begin at 100.
pub fn used_percent(books: &dyn Books) -> u64 {
    let bound = books.bound();
    // Counting all notes would hold the guard too long. Honest ones spread evenly, so a sample and the longest record do.
    let longest = (0..Purpose::BUCKETS).max_by_key(|bucket| books.orders(*bucket).map_or(0, |orders| orders.0.len()));
    let first = (books.now_ms() % u64::from(SAMPLE)) as u16;
    let sample = || (first..Purpose::BUCKETS).step_by(usize::from(Purpose::BUCKETS / SAMPLE));
    let fullest = |need| {
        sample()
            .chain(longest)
            .map(|bucket| count_notes(books, bucket, need) + count_catalog(books, bucket, need))
            .max()
            .unwrap_or(0)
    };
    // Anybody can fill one record with keysends, which stops hardly any others. So this is how full chance makes the fullest.
    let by_chance = |need| {
        let mean = sample().map(|bucket| count_notes(books, bucket, need)).sum::<u64>() / u64::from(SAMPLE);
        let catalog = sample().map(|bucket| count_catalog(books, bucket, need)).sum::<u64>() / u64::from(SAMPLE);
        catalog + mean + (14 * mean).isqrt()
    };
    let notes = [Need::SweptValue, Need::Unpaid, Need::CanWait]
        .map(|need| (fullest(need), most_notes(bound, need)))
        .into_iter()
        .chain([Need::Tiny, Need::Unasked].map(|need| (by_chance(need), most_notes(bound, need))));
    let channels = (books.channel_bytes(), most_channel_bytes(bound, NEW_CHANNELS_PERCENT));
    notes
        .chain([channels, (archive::growth(books), most_daily_growth(bound))])
        .map(|(used, most)| used * 100 / most.max(1))
        .max()
        .unwrap_or(0)
}

/// Refuses a channel's next record only if it grows. New channels stop early, so that open ones keep working.
pub fn check_channel(books: &dyn Books, before: &ChannelState, next: &ChannelState) -> Result<(), Refusal> {
    match channel_bytes(next).saturating_sub(channel_bytes(before)) {
        0 => Ok(()),
        more => check_channels(books, more, if before.fundings.is_empty() { NEW_CHANNELS_PERCENT } else { 100 }),
    }
}

/// The node stops adding HTLCs long before a refusal would hold their channels.
pub(crate) fn check_payment(books: &dyn Books) -> Result<(), Refusal> {
    check_channels(books, 0, 70)
}

/// Strangers can cause forwards, so ordered payments and invoices go on after those have stopped.
pub(crate) fn check_ordered_payment(books: &dyn Books) -> Result<(), Refusal> {
    check_channels(books, 0, 90)
}

fn check_channels(books: &dyn Books, more: u64, percent: u64) -> Result<(), Refusal> {
    check(books.channel_bytes() + more, most_channel_bytes(books.bound(), percent), "channels and their HTLCs")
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
