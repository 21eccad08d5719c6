//! The HTLCs of the peer's revoked commitments. A penalty needs their scripts, long after the ledger has forgotten them.

use serde::{Deserialize, Serialize};

use crate::{
    channel::ChannelState,
    ledger::{DUST_SAT, Listed, Place, Side},
    spending::Books,
};

/// The HTLCs whose last commitment is one of [`COMMITMENTS`] consecutive ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked(pub Vec<Listed>);

/// Each revocation rewrites its record, so that has to stay small.
const COMMITMENTS: u64 = 16;
/// How many records of a closed channel one block empties.
const EMPTIED: usize = 1000;

/// The first record that can have an HTLC of this commitment.
pub fn page_of(number: u64) -> u64 {
    number / COMMITMENTS
}

/// Keeps the HTLCs that leave the peer's commitments with this change.
pub fn keep(books: &mut dyn Books, keys_id: &[u8; 32], next: &ChannelState) {
    let before = books.channel(keys_id);
    let is_new = |number: &u64| books.bound().is_some() && before.counterparty.revoked != Some(*number);
    let Some(number) = next.counterparty.revoked.filter(is_new) else { return };
    let [mut gone, staying] =
        [number, number + 1].map(|number| before.ledger.pending(Place::Commitment(Side::Counterparty, number)));
    gone.retain(|htlc| htlc.amount_msat / 1000 >= DUST_SAT && staying.binary_search(htlc).is_err());
    gone.dedup();
    if !gone.is_empty() {
        let page = page_of(number);
        gone.extend(books.revoked(keys_id, page).values().flat_map(|known| &known.0));
        books.set_revoked(*keys_id, page, Revoked(gone));
    }
}

pub(super) fn forget_if_closed(books: &mut dyn Books, keys_id: &[u8; 32]) {
    let channel = books.channel(keys_id);
    if channel.ledger.has_ended() && !channel.lost {
        for page in books.revoked(keys_id, 0).into_keys().take(EMPTIED) {
            books.set_revoked(*keys_id, page, Revoked::default());
        }
    }
}
