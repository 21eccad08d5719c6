//! Chooses the lives that may leave the memory: those that the rules only ever look up by their id.

use serde::{Deserialize, Serialize};

use super::{OrderRecord, ROOM_FOR_OUTCOMES, edit_list};
use crate::{
    archive::catalog::{self, Entry, Key},
    notes::{CURRENT, Note, Stored},
    orders::Purpose,
    spending::Books,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedLife {
    without_order: OrderRecord,
    /// A failed payment keeps its order for a retry. A revocation cannot search the archive for that, so the order holds
    /// only while its author has been revoked as often as when it moved.
    with_order: Option<(Box<OrderRecord>, Option<Revocations>)>,
}

impl ArchivedLife {
    fn of(books: &dyn Books, life: &OrderRecord) -> Option<Self> {
        // Blocks search for tied lives, and claims must not wait for the archive to pay their fee.
        if life.is_in_use() || life.tie.is_some() || life.id == Purpose::ordered_fees() {
            return None;
        }
        let with_order = match life.valid_terms(books) {
            None => None,
            // Payments search the list of its payee.
            Some(_) if life.id != life.payee => return None,
            Some(terms) => Some((Box::new(life.clone()), revocations(terms.by.as_ref()?).get(books))),
        };
        Some(Self { without_order: OrderRecord { terms: None, ..life.clone() }, with_order })
    }

    pub(crate) fn kept_ms(&self) -> u64 {
        self.without_order.kept_ms
    }

    pub(crate) fn lose(&mut self) {
        self.without_order.lose();
        self.with_order = None;
    }
}

pub(super) fn get<'a>(books: &'a dyn Books, id: &Purpose) -> Option<&'a OrderRecord> {
    let Entry::Life(archived) = catalog::get(books, Key::Life(*id))? else { return None };
    if let Some((life, count)) = &archived.with_order
        && let Some(author) = life.terms.as_ref().and_then(|terms| terms.by.as_ref())
        && revocations(author).get(books) == *count
    {
        return Some(life.as_ref());
    }
    Some(&archived.without_order)
}

/// Returns the lives of a record that should move, by their id. A quiet node keeps all, so that it can tell old outcomes.
pub(crate) fn due(books: &dyn Books, record: u16) -> Vec<(Purpose, ArchivedLife)> {
    let Some(lives) = books.lives(record).filter(|lives| lives.by_id.len() >= ROOM_FOR_OUTCOMES) else { return vec![] };
    let due: Vec<_> = lives.by_id.values().filter_map(|life| Some((life.id, ArchivedLife::of(books, life)?))).collect();
    if due.len() < ROOM_FOR_OUTCOMES / 2 { vec![] } else { due }
}

/// Removes a life from its record unless it has changed since it was due, and returns whether it did.
pub(crate) fn take(books: &mut dyn Books, archived: &ArchivedLife) -> bool {
    let life = &archived.without_order;
    let current = OrderRecord::in_record(books, &life.id).and_then(|current| ArchivedLife::of(books, current));
    if current.as_ref() != Some(archived) {
        return false;
    }
    life.clone().forget(books);
    edit_list(books, life.payee, |_| ());
    true
}

/// Voids an operator's orders in the archive.
pub(super) fn revoke(books: &mut dyn Books, operator: &str) {
    let before = revocations(operator).get(books).map_or(0, |count| count.0);
    revocations(operator).set(books, Revocations(before.wrapping_add(1)), CURRENT);
}

/// Counts how often an operator was revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Revocations(u64);

impl Stored for Revocations {
    fn encode(self) -> u64 {
        self.0
    }

    fn decode(stored: u64) -> Self {
        Self(stored)
    }
}

fn revocations(operator: &str) -> Note<Revocations> {
    Note::at(Purpose::of(b"revocations", operator.as_bytes()))
}
