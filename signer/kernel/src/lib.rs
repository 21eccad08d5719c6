//! The loss bound: what a compromised replica gets signed in a day costs at most one amount. A fixed part of it is kept for
//! on-chain fees, which are simple sums. This crate gets the rest as its limit.
//!
//! It decides about that limit alone. It has no IO, no clock and no dependency, and it does not know which incoming payment
//! pays for which outgoing one. So a mistake in the signer's other rules about money costs at most the bound.
//!
//! # The idea
//!
//! A channel's **worth** is the least that we get back if the replica stops now and the peer does its worst. Its **book
//! value** is what we own if nobody cheats. The difference is *at risk*. What has left the book value today without an
//! order is *lost*. The two together are the [`Gap`]:
//!
//! > No signature lowers the worth if the gap is wider than the limit afterwards.
//!
//! For example, a forward of 1,000 sat puts 1,000 sat at risk when it leaves, because a pending HTLC is worth nothing. When
//! it has ended, one channel's book value falls and another's rises, so nothing is lost. If the incoming HTLC was never
//! claimed, only the fall happens, and 1,000 sat are lost until midnight.
//!
//! # Why it holds
//!
//! Call *deficit* the worth that has gone today, less the orders that were carried out, plus the receipts that were given.
//!
//! 1. At midnight, the deficit is zero, and the gap is not negative.
//! 2. [`Gap::after`] widens the gap by at least as much as a change adds to the deficit, whatever the book values are.
//! 3. [`Gap::admit`] lets the deficit grow only while the gap, and therefore the deficit, stays within the limit.
//!
//! So wrong book values can cause refusals, but no loss.
//!
//! # What it trusts
//!
//! - The caller lists all commitments that can still be published, and has every [`Change`] judged. Nothing else may
//!   lower a worth, or its recovery would pass for a gain. Blocks and expiring orders make that hard to ensure, so a step
//!   that adds an HTLC without an order must [fit](Gap::fit) even if it lowers no worth.
//! - Orders are an operator's, and each is carried out once.
//! - The chain is real, and penalties confirm in time at the defended fee rate.
//!
//! Read [`Prices`], then [`Channel`], then [`Gap`].

#![no_std]

extern crate alloc;

mod channel;
mod closed;
mod gap;
mod prices;

pub use self::{
    channel::{Channel, Commitment, Funding, Hash, Payment, Value},
    closed::{Arrival, Closed},
    gap::{Change, Gap},
    prices::{DUST_SAT, PEERS_HTLCS, Prices, USUAL_HTLCS, weight},
};

/// An amount in satoshi. No sum of the amounts in requests can overflow it.
pub type Sat = i128;

/// Rounds down.
pub fn sat(msat: impl Into<i128>) -> Sat {
    msat.into().div_euclid(1000)
}

/// Rounds up.
pub fn sat_up(msat: u64) -> Sat {
    msat.div_ceil(1000).into()
}
