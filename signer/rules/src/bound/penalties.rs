//! `penalty-deferred`: the watchtower punishes first.
//!
//! Until its delay ends, only we can spend a revoked balance. A penalty that a replica has built would be a rival for it:
//! the thief could pin it, or void it before each block, until the peer takes everything.
//!
//! So only the watchtower may take it in the first half of the delay. A signer with a bitcoind keeps this rule even
//! while that is down. Others keep it for two days after a watchtower last ran. It does not apply below 1,000 sat, or
//! to a channel whose records are lost.

use bitcoin::{Amount, OutPoint};

use crate::{
    Refusal, Rule,
    chain::WORTH_CLAIMING,
    notes::Note,
    orders::Purpose,
    spending::{Books, approval::DAY_MS},
};

/// Another signer's watchtower counts for this long after its last round. That is more than the signers' clocks may differ.
const SILENCE_MS: u64 = 2 * DAY_MS;

/// Notes that a watchtower has had a round.
pub fn note_round(books: &mut dyn Books) {
    let until_ms = books.now_ms() + SILENCE_MS;
    if watchtower().until_ms(books) + SILENCE_MS / 48 < until_ms {
        watchtower().set(books, (), until_ms);
    }
}

fn watchtower() -> Note<()> {
    Note::at(Purpose::of(b"watchtower", &[]))
}

/// Judges a replica's request to sign for a delayed output of a revoked commitment, or of its second-level transactions.
///
/// A signature never expires, so a signer that `has_watchtower` refuses even while that cannot reach its bitcoind.
pub fn check(
    books: &dyn Books,
    has_watchtower: bool,
    keys_id: &[u8; 32],
    coin: OutPoint,
    value: Amount,
) -> Result<(), Refusal> {
    let channel = books.channel(keys_id);
    let is_watched = has_watchtower || watchtower().get(books).is_some();
    // The records do not tell the age of these.
    let is_unknown = books.check_sound().is_err() || channel.lost || value.to_sat() < WORTH_CLAIMING;
    let delay = channel.fundings.first().map_or(0, |funding| funding.decoded().holder_selected_contest_delay);
    // The leader gets the other half, in case the watchtower has failed.
    let blocks = delay / 2;
    let is_over = channel.sightings.created_at(coin).is_some_and(|height| height + blocks <= books.chain().height);
    match is_watched && !is_unknown && !is_over {
        true => Rule::PenaltyDeferred.refuse(format!("the watchtower takes {coin} in its first {blocks} blocks")),
        false => Ok(()),
    }
}
