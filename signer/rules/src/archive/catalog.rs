//! Lets the notes and lives of past payments leave the memory, while the rules read them as before.
//!
//! Each record has a *catalog*, which keeps four bytes of every key that has moved to the archive, and names its batch. A new
//! payment's keys are in no catalog, so it reads nothing. If a rule asks for a key that is, for example because a replica
//! replays an order, the guard discards the decision, fetches the batch, and decides again.
//!
//! An entry is either in its record or in the catalog, and one commit changes both. So no signer sees an outdated entry. A
//! catalog names a batch by its MAC, so a batch that is missing or changed fails the decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use serde::{Deserialize, Serialize};

use super::{Link, Section};
use crate::{
    allowance::day,
    bound::memory_limit,
    orders::{Order, Purpose},
    spending::{
        Books,
        life::archiving::{self, ArchivedLife},
    },
};

/// So many neighbouring records share their sections.
pub const GROUP: u16 = 64;
/// Each move rewrites the catalog, so it waits for this many notes.
const LEAST_NOTES: usize = 64;
/// A move of more entries would hold the guard too long.
const MOST_ENTRIES: usize = 256;
/// These estimates include the second copy that a guard in a folder keeps.
const TAG_BYTES: usize = 9;
const BATCH_BYTES: usize = 38;
/// This bit is set in the tag of a life.
const LIFE: u32 = 1;

/// Lists the entries of one record of notes, and of the record of lives with the same number, that the archive has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The batches from the oldest to the newest, each with the number of its tags.
    batches: Vec<(BatchLocation, usize)>,
    tags: Vec<u32>,
    /// The memory that counts against the quota of notes.
    bytes: u64,
}

impl Catalog {
    pub fn places(&self) -> impl Iterator<Item = BatchLocation> {
        self.batches.iter().map(|(place, _)| *place)
    }

    /// Continues after a loss of records, with the batches that still exist.
    pub fn lose(&mut self, exists: impl Fn(&BatchLocation) -> bool) {
        self.retain(exists);
        self.batches.iter_mut().for_each(|(place, _)| place.precedes_loss = true);
        self.count_bytes();
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Leaves out the lives. No quota refuses an order, so a payee could aim them at one record until its deposits fail.
    fn count_bytes(&mut self) {
        self.bytes = 0;
        let mut tags = self.tags.iter();
        for (_, count) in &self.batches {
            let notes = tags.by_ref().take(*count).filter(|tag| **tag & LIFE == 0).count();
            if notes > 0 || *count == 0 {
                self.bytes += (notes * TAG_BYTES + BATCH_BYTES) as u64;
            }
        }
    }

    fn retain(&mut self, keep: impl Fn(&BatchLocation) -> bool) {
        let mut kept = Self::default();
        let mut start: usize = 0;
        for (place, count) in &self.batches {
            if keep(place) {
                kept.batches.push((*place, *count));
                kept.tags.extend(&self.tags[start..start + count]);
            }
            start += count;
        }
        *self = kept;
    }

    fn store(mut self, books: &mut dyn Books, bucket: u16) {
        // An empty batch only names its section for deletion, and one is enough for that.
        let mut days = BTreeSet::new();
        self.batches.retain(|(place, count)| days.insert(place.last_day) || *count > 0);
        self.count_bytes();
        self.batches.shrink_to_fit();
        self.tags.shrink_to_fit();
        books.set_catalog(bucket, self);
    }
}

/// Says where the archive has a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BatchLocation {
    /// All its entries expire by the end of this day.
    pub last_day: u32,
    pub link: Link,
    /// Whether the guard has lost records since, which may have changed its entries.
    pub precedes_loss: bool,
}

impl BatchLocation {
    pub fn section(&self, bucket: u16) -> Section {
        section(bucket, self.last_day)
    }
}

pub fn section(bucket: u16, last_day: u32) -> Section {
    Section::Expiring { group: bucket / GROUP, last_day }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    Note(Purpose),
    Life(Purpose),
}

impl Key {
    pub fn bucket(&self) -> u16 {
        let (Self::Note(purpose) | Self::Life(purpose)) = self;
        purpose.bucket()
    }

    /// Related keys begin alike, so the tag comes from the end.
    fn tag(&self) -> u32 {
        let (Self::Note(purpose) | Self::Life(purpose)) = self;
        let [.., a, b, c, d] = purpose.id();
        let tag = u32::from_be_bytes([a, b, c, d]);
        if matches!(self, Self::Life(_)) { tag | LIFE } else { tag & !LIFE }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    Note(Order),
    Life(Box<ArchivedLife>),
}

impl Entry {
    /// Does to it what a loss of records has done to the entries in the records.
    pub fn lose(&mut self) {
        match self {
            Self::Note(note) => note.left_msat = 0,
            Self::Life(life) => life.lose(),
        }
    }
}

/// The content of one batch. No two of its keys have the same tag.
pub type Entries = Vec<(Key, Entry)>;

pub fn get(books: &dyn Books, key: Key) -> Option<&Entry> {
    find(books, key).map(|found| found.entry)
}

/// Forgets the archived entry with this key, if there is one. Call it before you set or remove the key in its record.
pub fn remove(books: &mut dyn Books, key: Key) {
    let Some(Found { catalog, batch, tag, .. }) = find(books, key) else { return };
    let mut catalog = catalog.clone();
    catalog.tags.remove(tag);
    catalog.batches[batch].1 -= 1;
    catalog.store(books, key.bucket());
}

struct Found<'a> {
    entry: &'a Entry,
    catalog: &'a Catalog,
    /// These are indexes into the catalog.
    batch: usize,
    tag: usize,
}

fn find(books: &dyn Books, key: Key) -> Option<Found<'_>> {
    let wanted = key.tag();
    let catalog = books.catalog(key.bucket()).filter(|catalog| catalog.tags.contains(&wanted))?;
    let mut end = catalog.tags.len();
    for (batch, (place, count)) in catalog.batches.iter().enumerate().rev() {
        let start = end - count;
        if let Some(tag) = (start..end).find(|at| catalog.tags[*at] == wanted)
            && let Some(entry) = books.fetched(*place, key)
        {
            return Some(Found { entry, catalog, batch, tag });
        }
        end = start;
    }
    None
}

/// Returns the next batches of a record, by their last day.
pub fn due(books: &dyn Books, bucket: u16) -> BTreeMap<u32, Entries> {
    let mut batches = BTreeMap::<u32, Entries>::new();
    // A guard of version 0.5 or earlier moves nothing to the archive until it has been given its purses.
    if books.purses().is_none() {
        return batches;
    }
    let notes = books.orders(bucket).into_iter().flat_map(|orders| &orders.0);
    let notes: Vec<_> = notes.filter(|(_, note)| note.is_archivable() && note.until_ms > books.now_ms()).collect();
    let lives = archiving::due(books, bucket);
    if lives.is_empty() && notes.len() < memory_limit::least_moved(books, LEAST_NOTES) || !super::can_grow(books) {
        return batches;
    }
    let notes = notes.into_iter().map(|(key, note)| (note.until_ms, Key::Note(*key), Entry::Note(*note)));
    let lives = lives.into_iter().map(|(id, life)| (life.kept_ms(), Key::Life(id), Entry::Life(Box::new(life))));
    let today = books.today().day;
    let mut tags = BTreeSet::new();
    for (until_ms, key, entry) in notes.take(MOST_ENTRIES).chain(lives.take(MOST_ENTRIES)) {
        if tags.insert(key.tag()) {
            batches.entry(last_day(today, until_ms)).or_default().push((key, entry));
        }
    }
    batches
}

/// Distant days are rounded up, so that there are few sections whatever expiries a replica chooses.
fn last_day(today: u64, until_ms: u64) -> u32 {
    let last = day(until_ms).max(today);
    let step = ((last - today) / 10).next_power_of_two();
    u32::try_from(last.next_multiple_of(step)).unwrap_or(u32::MAX)
}

/// Moves the entries of a durable batch from their record into its catalog, except those that have changed meanwhile.
pub fn moved(books: &mut dyn Books, bucket: u16, place: BatchLocation, entries: &[(Key, Entry)]) {
    // Another signer may be deleting its section.
    if u64::from(place.last_day) < books.today().day {
        return;
    }
    let mut tags = vec![];
    for (key, entry) in entries {
        let is_unchanged = match (key, entry) {
            (Key::Note(purpose), Entry::Note(note)) => take_note(books, *purpose, note),
            (_, Entry::Life(life)) => archiving::take(books, life),
            (Key::Life(_), Entry::Note(_)) => false,
        };
        if is_unchanged {
            tags.push(key.tag());
        }
    }
    let mut catalog = books.catalog(bucket).cloned().unwrap_or_default();
    catalog.batches.push((place, tags.len()));
    catalog.tags.extend(tags);
    catalog.store(books, bucket);
}

fn take_note(books: &mut dyn Books, key: Purpose, note: &Order) -> bool {
    let is_unchanged = books.orders(key.bucket()).and_then(|orders| orders.0.get(&key)) == Some(note);
    if is_unchanged {
        books.set_order(key, None);
    }
    is_unchanged
}

/// Returns the numbers of a group's records.
pub fn buckets(group: u16) -> Range<u16> {
    group * GROUP..(group + 1) * GROUP
}

/// Returns the sections of a group whose last day is over. On the main network, a wrong clock alone ends no day.
pub fn expired(books: &dyn Books, group: u16) -> BTreeSet<Section> {
    let today = books.today().day;
    let places = buckets(group).filter_map(|bucket| books.catalog(bucket)).flat_map(|catalog| catalog.places());
    places.filter(|place| u64::from(place.last_day) < today).map(|place| place.section(group * GROUP)).collect()
}

/// Forgets the [`expired`] sections, and returns them. Delete them once that is durable.
pub fn expire(books: &mut dyn Books, group: u16) -> BTreeSet<Section> {
    let sections = expired(books, group);
    for bucket in buckets(group) {
        let stays = |place: &BatchLocation| !sections.contains(&place.section(bucket));
        let outdated = books.catalog(bucket).filter(|catalog| !catalog.places().all(|place| stays(&place)));
        if let Some(mut catalog) = outdated.cloned() {
            catalog.retain(stays);
            catalog.store(books, bucket);
        }
    }
    sections
}
