//! Which records leave the signers' memory for the guard's archive, because few requests ever need them.
//!
//! A batch is first stored, and only then [removed here](moved). So look in the records first, and then in the archive.
//! Each batch names the one before it, and a note names the newest, so that a missing one shows.
//! The batches that expire are named by a [`catalog`] instead.

pub mod catalog;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    bound::{memory_limit, revoked},
    ledger::Listed,
    notes::{CURRENT, Note, Stored},
    orders::{Order, Purpose},
    receipts,
    spending::Books,
};

/// Fewer entries are not worth a write.
pub const LEAST: usize = 32;
pub(crate) const MOST: usize = 1024;

/// The batches that one question reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// The HTLCs of a channel's revoked commitments, for a penalty.
    Revoked([u8; 32]),
    /// The amounts of unpaid invoices, for a receipt. By their record of notes.
    Unpaid(u16),
    /// The notes and lives of a group of records that the rules need until the same day.
    Expiring { group: u16, last_day: u32 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Batch {
    Revoked(Vec<Listed>),
    Unpaid(Vec<(Purpose, Order)>),
    Expiring(catalog::Entries),
}

/// Identifies a batch. The first one of a section follows zero, and so does the first after a loss of some.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Link(pub u64);

pub type Sections = BTreeMap<Section, Vec<Link>>;

impl Section {
    /// The name as a store's key.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::Revoked(keys_id) => [b"r".as_slice(), keys_id].concat(),
            Self::Unpaid(bucket) => [b"u".as_slice(), &bucket.to_be_bytes()].concat(),
            Self::Expiring { group, last_day } => {
                [b"e".as_slice(), &last_day.to_be_bytes(), &group.to_be_bytes()].concat()
            }
        }
    }

    /// Every section that still matters, with the batches that the records name.
    pub fn all(books: &dyn Books) -> Sections {
        let channels = books.channel_ids().into_iter().filter(|keys_id| revoked::is_needed(books.channel(keys_id)));
        let linked = channels.map(Self::Revoked).chain((0..Purpose::BUCKETS).map(Self::Unpaid));
        let mut all: Sections = linked.filter_map(|section| Some((section, vec![section.newest(books)?]))).collect();
        for bucket in 0..Purpose::BUCKETS {
            for place in books.catalog(bucket).into_iter().flat_map(|catalog| catalog.places()) {
                all.entry(place.section(bucket)).or_default().push(place.link);
            }
        }
        all
    }

    /// `None` if nothing was moved into it.
    pub fn newest(&self, books: &dyn Books) -> Option<Link> {
        self.link().get(books)
    }

    fn link(&self) -> Note<Link> {
        let key = Purpose::of(b"archive", &self.key());
        // In the same record as the amounts, so that no loss of records takes one without the other.
        Note::at(if let Self::Unpaid(bucket) = self { key.in_bucket(*bucket) } else { key })
    }
}

/// The next batch for a section, if it has enough, and the archive has room.
pub fn due(books: &dyn Books, section: Section) -> Option<Batch> {
    let batch = match section {
        Section::Revoked(keys_id) => Batch::Revoked(enough(revoked::oldest(books, &keys_id), LEAST)?),
        Section::Unpaid(bucket) => {
            Batch::Unpaid(enough(receipts::unpaid(books, bucket), memory_limit::least_moved(books, LEAST))?)
        }
        Section::Expiring { .. } => return None,
    };
    can_grow(books).then_some(batch)
}

fn can_grow(books: &dyn Books) -> bool {
    books.check_sound().is_ok() && memory_limit::has_archive_room(books)
}

fn enough<T>(entries: Vec<T>, least: usize) -> Option<Vec<T>> {
    (entries.len() >= least).then_some(entries)
}

/// A batch that the archive has stored durably.
pub struct Archived {
    pub batch: Batch,
    pub follows: Link,
    pub link: Link,
    pub bytes: u64,
}

/// Removes a batch's entries from the records, unless another signer was faster.
pub fn moved(books: &mut dyn Books, section: Section, archived: &Archived) {
    if section.newest(books).unwrap_or_default() != archived.follows {
        return;
    }
    match (section, &archived.batch) {
        (Section::Revoked(keys_id), Batch::Revoked(htlcs)) => revoked::remove(books, &keys_id, htlcs),
        (Section::Unpaid(_), Batch::Unpaid(notes)) => {
            for (key, note) in notes {
                // A new invoice may have raised it.
                if books.order(key) == Some(note) {
                    books.set_order(*key, None);
                }
            }
        }
        _ => return,
    }
    section.link().set(books, archived.link, CURRENT);
    count_growth(books, archived.bytes);
}

/// The sections of channels that have ended.
pub fn obsolete(books: &dyn Books) -> Vec<Section> {
    let ended = books.channel_ids().into_iter().filter(|keys_id| !revoked::is_needed(books.channel(keys_id)));
    ended
        .map(Section::Revoked)
        .filter(|section| books.check_sound().is_ok() && section.newest(books).is_some())
        .collect()
}

/// Forgets a section that the archive has deleted.
pub fn deleted(books: &mut dyn Books, section: Section) {
    section.link().remove(books);
}

/// The notes that outlast a loss of records, if these sections are whole.
pub fn notes(whole: &[Section]) -> BTreeSet<Purpose> {
    whole.iter().map(|section| section.link().key()).collect()
}

/// Returns how many bytes the archive has got today.
pub fn growth(books: &dyn Books) -> u64 {
    let [day, bytes] = growth_notes().map(|note| note.get(books).unwrap_or_default().0);
    if day == books.today().day { bytes } else { 0 }
}

pub fn count_growth(books: &mut dyn Books, bytes: u64) {
    let values = [books.today().day, growth(books).saturating_add(bytes)];
    for (note, value) in growth_notes().into_iter().zip(values) {
        note.set(books, Count(value), CURRENT);
    }
}

fn growth_notes() -> [Note<Count>; 2] {
    ["day", "bytes"].map(|what| Note::at(Purpose::of(b"archive", &[]).beside(what)))
}

#[derive(Clone, Copy, Default)]
struct Count(u64);

impl Stored for Count {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}

impl Stored for Link {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}
