//! Spending: chooses and reserves coins, builds transactions, and has them signed.
//!
//! Uses all other groups, and none of them uses this one.

pub mod bump;
pub mod claims;
pub mod consolidation;
pub mod oversized;
pub mod promises;
pub mod reservations;
pub mod reserve;
pub mod selection;
pub mod signing;
pub mod spend;
