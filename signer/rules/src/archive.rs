//! Which records leave the signers' memory for the guard's archive, because few requests ever need them.
//!
//! A batch is first stored, and only then [removed here](moved). So look in the records first, and then in the archive.
//! Each batch names the one before it, and a note names the newest, so that a missing one shows.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    bound::{quota, revoked},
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
    /// The amounts of invoices that have expired unpaid, for a receipt. By their record of notes.
    Unpaid(u16),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Batch {
    Revoked(Vec<Listed>),
    Unpaid(Vec<(Purpose, Order)>),
}

/// Identifies a batch. The first one of a section follows zero, and so does the first after a loss of some.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Link(pub u64);

impl Section {
    /// The name as a store's key.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::Revoked(keys_id) => [b"r".as_slice(), keys_id].concat(),
            Self::Unpaid(bucket) => [b"u".as_slice(), &bucket.to_be_bytes()].concat(),
        }
    }

    /// Every section that can have batches which still matter.
    pub fn all(books: &dyn Books) -> Vec<Self> {
        let channels = books.channel_ids().into_iter().filter(|keys_id| revoked::is_needed(books.channel(keys_id)));
        channels.map(Self::Revoked).chain((0..Purpose::BUCKETS).map(Self::Unpaid)).collect()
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

    fn size(&self) -> Note<Size> {
        Note::at(self.link().key().beside("size"))
    }
}

/// The next batch for a section, if it has enough, and the archive has room.
pub fn due(books: &dyn Books, section: Section) -> Option<Batch> {
    let batch = match section {
        Section::Revoked(keys_id) => Batch::Revoked(enough(revoked::oldest(books, &keys_id), LEAST)?),
        Section::Unpaid(bucket) => {
            // With a small quota, the record would be full before it had enough.
            let least = quota::most_unpaid(books).map_or(LEAST, |most| (most / 4).clamp(1, LEAST as u64) as usize);
            Batch::Unpaid(enough(receipts::long_unpaid(books, bucket), least)?)
        }
    };
    (books.check_sound().is_ok() && quota::has_archive_room(books)).then_some(batch)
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
    for size in [section.size(), total()] {
        let Size(bytes) = size.get(books).unwrap_or_default();
        size.set(books, Size(bytes + archived.bytes), CURRENT);
    }
}

/// The sections of channels that have ended.
pub fn obsolete(books: &dyn Books) -> Vec<Section> {
    let ended = books.channel_ids().into_iter().filter(|keys_id| !revoked::is_needed(books.channel(keys_id)));
    ended
        .map(Section::Revoked)
        .filter(|section| books.check_sound().is_ok() && section.newest(books).is_some())
        .collect()
}

/// Frees the room of a section that the archive has deleted.
pub fn deleted(books: &mut dyn Books, section: Section) {
    let Size(freed) = section.size().get(books).unwrap_or_default();
    let left = Size(bytes(books).saturating_sub(freed));
    total().set(books, left, CURRENT);
    section.size().remove(books);
    section.link().remove(books);
}

/// The notes that outlast a loss of records, if these sections are whole.
pub fn notes(whole: &[Section]) -> BTreeSet<Purpose> {
    whole.iter().flat_map(|section| [section.link().key(), section.size().key()]).chain([total().key()]).collect()
}

/// The size of all sections.
pub fn bytes(books: &dyn Books) -> u64 {
    total().get(books).unwrap_or_default().0
}

fn total() -> Note<Size> {
    Note::at(Purpose::of(b"archive", &[]))
}

/// In bytes.
#[derive(Clone, Copy, Default)]
struct Size(u64);

impl Stored for Size {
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
