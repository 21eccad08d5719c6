//! The preimages of payments to us that no commitment has shown yet. With them, the watchtower can claim what the leader
//! cannot: because it has died, or because today's fees are used up.

use std::collections::BTreeSet;

use crate::{bytes::Digest, ledger::DUST_SAT, spending::Books};

/// So many hashes fit into an answer.
const MOST_WANTED: usize = 100_000;

/// Records preimages, each with its hash. Returns the hashes whose preimage would still be of use.
pub fn learn(books: &mut dyn Books, preimages: &[(Digest, Digest)]) -> Vec<Digest> {
    if books.check_sound().is_err() {
        return vec![];
    }
    for (hash, preimage) in preimages {
        for keys_id in books.channels_with(hash) {
            if books.channel(&keys_id).ledger.lacks_preimage(hash) {
                let mut next = books.channel(&keys_id).clone();
                next.ledger.learn(hash, preimage);
                books.set_channel(keys_id, next);
            }
        }
    }
    let (channels, tip) = (books.busy_channels(), books.chain().height);
    let htlcs = channels.iter().flat_map(|keys_id| books.channel(keys_id).ledger.htlcs());
    let unknown = htlcs.filter(|(htlc, preimage)| !htlc.outgoing && preimage.is_none()).map(|(htlc, _)| htlc);
    let claimable = unknown.filter(|htlc| htlc.expiry > tip && htlc.amount_msat / 1000 >= DUST_SAT);
    BTreeSet::from_iter(claimable.map(|htlc| htlc.hash)).into_iter().take(MOST_WANTED).collect()
}
