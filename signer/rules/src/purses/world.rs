//! The guard's records as the kernel sees them.

use std::collections::BTreeMap;

use holdfast_signer_kernel::{
    Book, ChannelId, Direction, Funding, Grant, Hash, Kernel, Limit, LimitUsage, PaidFrom, Part, World,
};

use super::{Held, held, sizes, store};
use crate::{
    Refusal,
    channel::{Bytes, ChannelState},
    notes::Tally,
    receipts::MOST_AWAITED,
    spending::{Books, life},
};

/// Lets the kernel work on the records.
pub(crate) fn with_kernel<T>(books: &mut dyn Books, work: impl FnOnce(&mut Kernel<Records<'_>>) -> T) -> T {
    let mut kernel = Kernel(Records { books, booked: BTreeMap::new() });
    let result = work(&mut kernel);
    let Records { books, booked } = kernel.0;
    booked.into_iter().for_each(|(keys_id, channel)| books.set_channel(keys_id, channel));
    result
}

pub(crate) struct Records<'a> {
    pub(super) books: &'a mut dyn Books,
    /// One step can end hundreds of payments in a channel, so its record is stored once, at the end.
    booked: BTreeMap<ChannelId, ChannelState>,
}

impl Records<'_> {
    fn channel(&self, keys_id: &ChannelId) -> &ChannelState {
        self.booked.get(keys_id).unwrap_or_else(|| self.books.channel(keys_id))
    }

    fn funding(&self, channel: &ChannelState) -> Funding {
        let ledger = &channel.ledger;
        if ledger.is_enforceable() {
            Funding::Confirmed
        } else if channel.lost || ledger.has_ended() || self.books.chain().height == 0 {
            Funding::Unknown
        } else if ledger.settled_incoming() <= 2 * MOST_AWAITED {
            Funding::Awaited
        } else {
            // The node has ignored the advice to fail further payments, and the record must not grow for ever.
            Funding::Unknown
        }
    }
}

impl World for Records<'_> {
    type Refusal = Refusal;

    fn day(&self) -> u64 {
        self.books.today().day
    }

    fn limit_msat(&self, limit: Limit) -> Option<u64> {
        Some(sizes::limit_msat(self.books, limit))
    }

    fn purses(&self) -> LimitUsage {
        self.books.purses().unwrap_or_default()
    }

    fn store_purses(&mut self, purses: LimitUsage) {
        if purses != super::today(self.books) {
            self.books.set_purses(purses);
        }
    }

    fn grant(&self, hash: &Hash) -> Option<Grant> {
        super::grant(self.books, &Bytes(*hash))
    }

    fn store_grant(&mut self, hash: &Hash, grant: Option<Grant>) {
        let hash = &Bytes(*hash);
        let before = held(self.books, hash);
        store(self.books, hash, grant.map(|grant| Held { grant, until_ms: before.and_then(|held| held.until_ms) }));
        match (before.map(|held| held.grant.purse()), grant) {
            (Some(PaidFrom::Forwards), None) => Tally::lapsed(hash).remove(self.books),
            (Some(PaidFrom::Order | PaidFrom::Allowance), None) => life::grant_ended(self.books, hash),
            _ => {}
        }
    }

    fn parts(&self, hash: &Hash) -> Vec<Part> {
        let hash = &Bytes(*hash);
        let part = |keys_id: ChannelId| {
            let channel = self.channel(&keys_id);
            channel.ledger.part(keys_id, hash, self.funding(channel), self.books.chain().height)
        };
        self.books.channels_with(hash).into_iter().map(part).collect()
    }

    fn book(&mut self, keys_id: &ChannelId, hash: &Hash, direction: Direction, book: Book) {
        let hash = &Bytes(*hash);
        if direction == Direction::Outgoing && self.channel(keys_id).ledger.offered_msat(hash) > 0 {
            life::has_left(self.books, hash);
        }
        if self.channel(keys_id).ledger.has_unbooked(hash, direction) {
            let channel = self.booked.entry(*keys_id).or_insert_with(|| self.books.channel(keys_id).clone());
            channel.ledger.book(hash, direction, book);
        }
    }

    fn take_from_order(&mut self, hash: &Hash, msat: u64) -> Result<(), Refusal> {
        life::take(self.books, &Bytes(*hash), msat)
    }

    fn return_to_order(&mut self, hash: &Hash, msat: u64) {
        life::give_back(self.books, &Bytes(*hash), msat);
    }

    fn spend_order(&mut self, hash: &Hash, msat: u64) {
        life::spend(self.books, &Bytes(*hash), msat);
    }

    fn use_rebalance(&mut self, hash: &Hash, msat: u64) -> u64 {
        life::use_rebalance(self.books, &Bytes(*hash), msat)
    }
}
