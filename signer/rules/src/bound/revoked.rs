//! The HTLCs of the peer's revoked commitments. A penalty needs their scripts, long after the ledger has forgotten them.
//!
//! They wait in the guard's records until they move to the [`archive`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    archive,
    channel::ChannelState,
    ledger::{DUST_SAT, FundingSpend, Listed, Side},
    spending::Books,
};

/// One page of a channel's HTLCs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked(pub Vec<Listed>);

/// A guard never deletes a record, so the pages from this one on are used again. Release 0.4 has numbered its pages by the
/// commitments, which stay below it.
const FIRST_PAGE: u64 = 1 << 63;
/// Each revocation rewrites its page, so that has to stay small.
const PAGE_HTLCS: usize = 64;
/// How many records of a closed channel one block empties.
const EMPTIED: usize = 1000;

/// Keeps the HTLCs that leave the peer's commitments with this change.
pub fn keep(books: &mut dyn Books, keys_id: &[u8; 32], next: &ChannelState) {
    let before = books.channel(keys_id);
    let is_new = |number: &u64| before.counterparty.revoked != Some(*number);
    let Some(number) = next.counterparty.revoked.filter(is_new) else { return };
    let [mut gone, staying] =
        [number, number + 1].map(|number| before.ledger.pending(FundingSpend::Commitment(Side::Counterparty, number)));
    gone.retain(|htlc| htlc.amount_msat / 1000 >= DUST_SAT && staying.binary_search(htlc).is_err());
    gone.dedup();
    if !gone.is_empty() {
        let page = match books.revoked(keys_id, FIRST_PAGE).pop_last() {
            None => FIRST_PAGE,
            Some((page, known)) if known.0.len() >= PAGE_HTLCS => page + 1,
            Some((page, known)) => {
                gone.extend(&known.0);
                page
            }
        };
        books.set_revoked(*keys_id, page, Revoked(gone));
    }
}

/// Whether the peer could still publish a revoked commitment, or has.
pub fn is_needed(channel: &ChannelState) -> bool {
    !channel.ledger.has_ended() || channel.lost
}

/// As many as one batch of the archive takes.
pub(crate) fn oldest(books: &dyn Books, keys_id: &[u8; 32]) -> Vec<Listed> {
    if !is_needed(books.channel(keys_id)) {
        return vec![];
    }
    books.revoked(keys_id, 0).values().flat_map(|page| &page.0).take(archive::MOST).copied().collect()
}

/// Removes the [`oldest`], which the archive has now.
pub(crate) fn remove(books: &mut dyn Books, keys_id: &[u8; 32], archived: &[Listed]) {
    let archived: BTreeSet<_> = archived.iter().collect();
    for (page, known) in books.revoked(keys_id, 0).into_iter().take(archive::MOST) {
        let staying: Vec<_> = known.0.iter().filter(|htlc| !archived.contains(htlc)).copied().collect();
        if staying.len() < known.0.len() {
            books.set_revoked(*keys_id, page, Revoked(staying));
        }
    }
}

/// Empties the pages of the channels that have ended. Call it after each block.
pub fn forget_closed(books: &mut dyn Books) {
    for keys_id in books.channel_ids() {
        if !is_needed(books.channel(&keys_id)) {
            for page in books.revoked(&keys_id, 0).into_keys().take(EMPTIED) {
                books.set_revoked(keys_id, page, Revoked::default());
            }
        }
    }
}
