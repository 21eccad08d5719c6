//! Undoes the admission of a withdrawal's order, so that a refused withdrawal uses nothing of a cap or a tier.
//!
//! Afterwards, the records are as if no replica had shown the order. A retry shows it again, and it counts again. That is
//! safe only if all that the order has added is taken out, so the signer undoes an admission whole or not at all.

use super::{
    approval::SignedOrder,
    books::Books,
    budget::{draw, note, noted_msat, remove, valid_order},
    repeats, totals,
};
use crate::{notes::Tally, orders::Purpose};

impl SignedOrder {
    /// Notes that the order has just added its whole amount, and `fee_msat` to the ordered fees.
    pub(super) fn allow_undo(&self, books: &mut dyn Books, fee_msat: u64, for_ms: u64) {
        repeats::remember_for(books, &self.purpose, self.admission(), for_ms);
        if fee_msat > 0 {
            note(books, self.added_fee(), fee_msat, for_ms);
        }
    }

    pub(super) fn forbid_undo(&self, books: &mut dyn Books) {
        remove(books, self.admission());
        remove(books, self.added_fee());
    }

    /// Returns whether it has undone the admission. It does not if any part may have been spent or revoked.
    pub fn undo(&self, books: &mut dyn Books) -> bool {
        let author = self.by.to_string();
        let added = [(self.purpose, self.msat), (Purpose::ordered_fees(), noted_msat(books, &self.added_fee()))];
        let is_left = |(purpose, msat): &(Purpose, u64)| {
            noted_msat(books, purpose).min(noted_msat(books, &purpose.share_of(&author))) >= *msat
        };
        let is_unpaid = repeats::paid_msat(books, &self.purpose, &self.admission()) == Some(0);
        // A larger order with the same key relies on the key's record.
        let is_alone = valid_order(books, &self.unpaid_mark()).is_some_and(|mark| mark.left_msat == self.msat);
        if !(is_unpaid && is_alone && added.iter().all(is_left)) {
            return false;
        }
        for (purpose, msat) in added {
            draw(books, purpose, msat);
            draw(books, purpose.share_of(&author), msat);
        }
        let counted_as = self.counted_as(books);
        totals::undo(books, &self.itself, &counted_as, self.msat);
        self.forbid_undo(books);
        for record in [self.itself, self.unpaid_mark()].into_iter().chain(self.key) {
            remove(books, record);
        }
        true
    }

    /// This note has what the address had been paid when the order was admitted.
    fn admission(&self) -> Purpose {
        self.itself.beside("paid before")
    }

    fn added_fee(&self) -> Tally {
        Tally::at(self.itself.beside("added fee"))
    }
}
