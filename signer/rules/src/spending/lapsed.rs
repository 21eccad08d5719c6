//! Cover that leaves the ledger with a closed channel: the close or a penalty has paid it to us, or it was too small for
//! a claim, and is part of the close's cost.
//!
//! It must not count as missing. Otherwise, another incoming HTLC with its hash could never fail, and would hold its channel.

use std::collections::BTreeMap;

use super::{
    approval::DAY_MS,
    books::Books,
    budget::{draw, note, noted_msat},
    settle::offered_msat,
};
use crate::{
    chain::FINAL,
    channel::{ChannelState, Digest},
    ledger::{Part, cost::EXPIRED},
    limits::MOST_BLOCKS,
    notes::Tally,
    purses::{self, PaidFrom},
    receipts,
};

/// For how long after its expiry an HTLC counts. An output that is not worth a claim stays unspent for ever, and keeps
/// its payment's account open.
const COUNTED_BLOCKS: u32 = 2 * MOST_BLOCKS;

/// For each channel and payment: the cover, and the part of it that fees may take.
pub struct Covers(Vec<([u8; 32], Digest, u64, u64)>);

impl Covers {
    pub fn before_blocks(books: &dyn Books) -> Self {
        let mut covers = vec![];
        for keys_id in books.busy_channels() {
            let channel = books.channel(&keys_id);
            for part in channel.ledger.parts() {
                let fees_msat = claims_msat(books, &part);
                covers.push((keys_id, part.hash, brought_msat(books, channel, &part.hash), fees_msat));
            }
        }
        Self(covers)
    }

    pub fn after_blocks(self, books: &mut dyn Books) {
        let mut forwarded = BTreeMap::new();
        for (keys_id, hash, cover_msat, fees_msat) in self.0 {
            let channel = books.channel(&keys_id);
            let left_msat = channel.ledger.cover_msat(&hash, books.chain().height);
            if left_msat > cover_msat {
                // A late claim must not make it count twice.
                draw(books, Tally::lapsed(&hash), left_msat - cover_msat);
            } else if left_msat < cover_msat && channel.ledger.has_ended() && !receipts::is_invoiced(books, &hash) {
                // Only the HTLCs that have gone in these blocks, so that each counts once.
                let part = channel.ledger.parts().find(|part| part.hash == hash);
                let fees_msat = fees_msat.saturating_sub(part.map_or(0, |part| claims_msat(books, &part)));
                let msat = (cover_msat - left_msat).min(channel.sightings.on_chain.map_or(u64::MAX, |_| fees_msat));
                let most_msat = *forwarded.entry(hash).or_insert_with(|| {
                    let forward = purses::grant(books, &hash).filter(|grant| grant.purse() == PaidFrom::Forwards);
                    forward.map_or(0, |grant| offered_msat(books, &hash).saturating_sub(grant.repaid_msat()))
                });
                let msat = msat.saturating_add(lapsed_msat(books, &hash)).min(most_msat);
                if msat > 0 {
                    note(books, Tally::lapsed(&hash), msat, 60 * DAY_MS);
                }
            }
        }
    }
}

/// What fees may take of the incoming HTLCs that can still be claimed.
fn claims_msat(books: &dyn Books, part: &Part) -> u64 {
    let claimable = part.incoming.iter().filter(|htlc| htlc.expiry > books.chain().height + EXPIRED);
    claimable.map(|htlc| htlc.amount_msat.min(claim_msat(books))).sum()
}

/// A channel's cover. A penalty takes the whole channel, so HTLCs that have expired lately count too.
fn brought_msat(books: &dyn Books, ChannelState { sightings, ledger, .. }: &ChannelState, hash: &Digest) -> u64 {
    let tip = books.chain().height;
    let is_final = sightings.spent.is_some_and(|(height, _)| height + FINAL <= tip + 1);
    let awaits_penalty = is_final && !ledger.has_ended() && !sightings.outputs.is_empty();
    ledger.cover_msat(hash, if awaits_penalty { tip.saturating_sub(COUNTED_BLOCKS) } else { tip })
}

/// The cover that a payment can do without: what has lapsed, and what a penalty is about to bring.
pub(crate) fn excused_msat(books: &dyn Books, hash: &Digest) -> u64 {
    let of_close = |of: &ChannelState| brought_msat(books, of, hash) - of.ledger.cover_msat(hash, books.chain().height);
    let channels = books.channels_with(hash).into_iter().map(|keys_id| books.channel(&keys_id));
    channels.map(of_close).fold(lapsed_msat(books, hash), u64::saturating_add)
}

/// The cost of a close includes outgoing HTLCs up to this amount in full.
pub(crate) fn claim_msat(books: &dyn Books) -> u64 {
    books.bound().claim_sat() * 1000
}

pub(crate) fn lapsed_msat(books: &dyn Books, hash: &Digest) -> u64 {
    noted_msat(books, &Tally::lapsed(hash))
}
