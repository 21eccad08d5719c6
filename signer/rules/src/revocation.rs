//! Revoking an operator voids their orders and passes. What is granted stays, because a refusal would hold its channel.

use super::{
    notes::Note,
    orders::{Kind, Purpose},
    spending::{
        Books,
        budget::{draw, valid_order},
        life::{self, former},
    },
};

/// Notes that `operator` has just given a pass.
pub fn attribute(books: &mut dyn Books, pass: Purpose, operator: &str) {
    if let Some(given) = valid_order(books, &pass).filter(|given| given.kind == Kind::Pass && given.left_msat > 0) {
        given_by(&pass, operator).set(books, (), given.until_ms);
    }
}

/// `notes` are all that have an amount left.
pub fn take_back(books: &mut dyn Books, operator: &str, notes: &[Purpose]) {
    life::revoke(books, operator);
    for note in notes {
        former::revoke(books, note, operator);
        let is_pass = valid_order(books, note).is_some_and(|note| note.kind == Kind::Pass);
        if is_pass && given_by(note, operator).get(books).is_some() {
            draw(books, *note, u64::MAX);
        }
    }
}

fn given_by(pass: &Purpose, operator: &str) -> Note<()> {
    Note::at(pass.beside(&format!("given by {operator}")))
}
