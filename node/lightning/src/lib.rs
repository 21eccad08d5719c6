//! Runs channels with peers, on LDK.
//!
//! - [`peers`]: dialing peers, and the gate that every message about a channel passes through.
//! - [`channels`]: opening, accepting, closing and recovering channels.
//! - [`ledger`]: books every movement of money, and checks the books.
//! - [`settled`]: moves the wallet's old transactions out of memory, and brings back those that a call needs.
//!
//! Nothing that a peer sends, and no outage of another part, may close a channel that could stay open (P7).
//!
//! This crate may use `holdfast-commit`, `holdfast-requests`, `holdfast-gossip` and the crates below them. Payments and
//! withdrawals are above it.

pub mod channels;
pub mod ldk;
pub mod ledger;
pub mod peers;
pub mod precautions;
pub mod settled;
pub mod sweeps;
