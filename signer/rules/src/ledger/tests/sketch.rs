//! A short notation for ledgers, with one string for each HTLC.
//!
//! For example, `"out p.ps known"` is an HTLC of ours whose preimage is known. The four letters stand for our commitments 0
//! and 1, and then the peer's. In each, the HTLC is pending (`p`), settled (`s`) or absent (`-`). A dot means that there is
//! no such commitment. An HTLC has one [`UNIT`], and the first hash unless it says `other`.

use super::*;

pub const EXPIRY: u32 = 1100;
/// Every commitment of a sketch keeps this book exactly.
pub const BOOK: u64 = 10 * UNIT;

pub const HASH: Digest = Bytes([0; 32]);
pub const OTHER_HASH: Digest = Bytes([1; 32]);
pub const PREIMAGE: Digest = Bytes([9; 32]);

pub const IN: Listed = Listed { hash: HASH, outgoing: false, expiry: EXPIRY, amount_msat: UNIT };
pub const OUT: Listed = Listed { outgoing: true, ..IN };

pub const OURS: [FundingSpend; 2] =
    [FundingSpend::Commitment(Side::Holder, 0), FundingSpend::Commitment(Side::Holder, 1)];
pub const THEIRS: [FundingSpend; 2] =
    [FundingSpend::Commitment(Side::Counterparty, 0), FundingSpend::Commitment(Side::Counterparty, 1)];

const MARKS: [(&str, u16); 3] = [(" untimely", UNTIMELY), (" stray", STRAY), (" forfeited", FORFEITED)];

/// Builds the ledger of a confirmed channel from HTLCs that are separated by commas.
pub fn sketch(htlcs: &str) -> Ledger {
    let mut ledger = Ledger { book: Book::funded_with(BOOK), backed: true, ..Ledger::default() };
    for text in htlcs.split(", ") {
        let outgoing = text.starts_with("out");
        let mut htlc = Htlc {
            listed: Listed { outgoing, hash: if text.contains("other") { OTHER_HASH } else { HASH }, ..IN },
            preimage: text.contains("known").then_some(PREIMAGE),
            states: MARKS.iter().filter(|(word, _)| text.contains(word)).map(|(_, mark)| mark).sum(),
        };
        for (place, letter) in text.split(' ').nth(1).unwrap().char_indices().filter(|(_, letter)| *letter != '.') {
            let state = match letter {
                'p' => State::Pending,
                's' => State::Settled,
                _ => State::Absent,
            };
            htlc.set(place, state);
            let balance = ledger.balances[place].get_or_insert(BOOK);
            match (outgoing, state) {
                (true, State::Pending | State::Settled) => *balance -= UNIT,
                (false, State::Settled) => *balance += UNIT,
                _ => {}
            }
        }
        ledger.htlcs.push(htlc);
    }
    ledger.htlcs.sort_by_key(|htlc| htlc.listed);
    ledger.forget_failed();
    ledger
}

/// Builds the ledger of a channel whose close is final.
pub fn closed(htlcs: &str) -> Ledger {
    Ledger { ended: true, ..sketch(htlcs) }
}

/// Writes a ledger's HTLCs as [`sketch`] reads them, but without `known`.
pub fn shown(ledger: &Ledger) -> String {
    let show = |htlc: &Htlc| {
        let letter = |place: usize| ledger.balances[place].map_or('.', |_| ['-', 'p', 's'][htlc.state(place) as usize]);
        let mut text = String::from(if htlc.listed.outgoing { "out " } else { "in " });
        text.extend((0..4).map(letter));
        text.extend((htlc.listed.hash == OTHER_HASH).then_some(" other"));
        text.extend(MARKS.iter().filter(|(_, mark)| htlc.states & mark != 0).map(|(word, _)| *word));
        text
    };
    ledger.htlcs.iter().map(show).collect::<Vec<_>>().join(", ")
}
