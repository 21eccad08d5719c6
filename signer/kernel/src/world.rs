//! What the kernel needs from the signer: facts about channels, the operators' orders, and a place for its records.

use alloc::vec::Vec;

use crate::{Book, Grant, Limit, LimitUsage, Sums};

/// A payment hash.
pub type Hash = [u8; 32];
pub type ChannelId = [u8; 32];

pub trait World {
    /// Why an order does not pay.
    type Refusal;

    /// Returns the number of days since 1970.
    fn day(&self) -> u64;
    /// Returns the size of a limit, or `None` if there is no such limit.
    fn limit_msat(&self, limit: Limit) -> Option<u64>;

    fn purses(&self) -> LimitUsage;
    fn store_purses(&mut self, purses: LimitUsage);
    fn grant(&self, hash: &Hash) -> Option<Grant>;
    fn store_grant(&mut self, hash: &Hash, grant: Option<Grant>);

    /// Describes each channel that has HTLCs with this hash.
    fn parts(&self, hash: &Hash) -> Vec<Part>;
    /// Stores a channel's next book. From now on, [`Self::parts`] leaves out the amounts that it has shown in this direction.
    fn book(&mut self, channel: &ChannelId, hash: &Hash, direction: Direction, book: Book);

    /// Takes an amount from the order for this hash, and from its operator's cap.
    fn take_from_order(&mut self, hash: &Hash, msat: u64) -> Result<(), Self::Refusal>;
    fn return_to_order(&mut self, hash: &Hash, msat: u64);
    /// Records that an amount which was taken from the order has left for good.
    fn spend_order(&mut self, hash: &Hash, msat: u64);
    /// Uses up to this much of an order to pay ourselves, and returns how much.
    fn use_rebalance(&mut self, hash: &Hash, msat: u64) -> u64;
}

/// One channel's part in a payment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub channel: ChannelId,
    pub book: Book,
    pub funding: Funding,
    /// The payment's HTLCs in each transaction that can close the channel. After a final close, that is one.
    pub transactions: Vec<Sums>,
    /// Whether an HTLC of ours may still end either way.
    pub is_sending: bool,
    /// Whether an HTLC of the peer may still end either way.
    pub is_receiving: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Funding {
    /// The channel is on the chain, and we can close it alone.
    Confirmed,
    /// The channel may still confirm, so its arrivals wait.
    Awaited,
    /// Nothing will prove that the channel exists, so what we get in it is no arrival.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Incoming,
    Outgoing,
}

impl Part {
    /// Returns the most that has left through this channel, or can still leave.
    pub(crate) fn draw_msat(&self) -> u64 {
        self.transactions.iter().map(|sums| sums.offered_msat.saturating_add(sums.paid_msat)).max().unwrap_or(0)
    }

    /// Returns what every transaction has settled, once there is something to book.
    pub(crate) fn arrival_msat(&self) -> Option<u64> {
        let settled = || self.transactions.iter().map(|sums| sums.settled_msat);
        let least = settled().min()?;
        // While the two sides are out of step, each may have settled another one of several equal HTLCs.
        let is_certain = !self.is_receiving || settled().all(|msat| msat == least);
        (is_certain && self.funding != Funding::Awaited).then_some(least)
    }
}
