//! Counts the money that leaves the node's channels, so that the signer signs no payment beyond its orders and budgets.
//!
//! # The idea
//!
//! Money is set aside before it leaves. For example, the node wants to forward 50,000 sat. It gets a [`Grant`] of that
//! amount for the payment's hash, from the *purse* for forwards, which [`PaidFrom`] names. If the forward fails, the
//! amount returns to the purse. If the next node is paid, the amount counts until midnight, unless the incoming payment
//! has arrived and repaid it.
//!
//! # Why it holds
//!
//! 1. Each transaction that can close a channel keeps that channel's [`Book`]. So money leaves only through HTLCs.
//! 2. The HTLCs of a hash [fit its grant](Kernel::missing_msat), whichever transactions the peers publish.
//! 3. The open grants and today's spending fit their purse. Midnight clears only the spending.
//! 4. A grant shrinks only by what no HTLC has, or by what becomes spending.
//! 5. An arrival counts once: towards a receipt, or as a repayment. Repayments have a daily limit, or need an order.
//!
//! No step earns room by raising the worth of a channel, and nothing here knows which HTLC covers which.
//!
//! # What it trusts
//!
//! The fields of its records are private, so other code can only store them. From its [`World`], it needs:
//!
//! - all transactions that can still close each channel, with the preimage of each HTLC that counts as paid;
//! - a call for each new one, and that a refusal undoes the whole step;
//! - orders that are an operator's, and a date that never goes back;
//! - the real chain, on which penalties confirm in time.
//!
//! The fees of closes are not counted here. The rules give them fixed limits.

#![no_std]

extern crate alloc;

mod book;
mod grants;
mod purses;
mod world;

pub use self::{
    book::{Book, ROUNDING_MSAT, Sums},
    grants::{Grant, Kernel, PaidFrom, Payer, Refused},
    purses::{Full, Limit, LimitUsage},
    world::{ChannelId, Direction, Funding, Hash, Part, World},
};
