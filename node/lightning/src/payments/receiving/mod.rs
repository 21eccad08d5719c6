//! Receiving: creates invoices, and claims, holds or refuses the payments that arrive.
//!
//! May use `forwarding`, and imports nothing from `sending`.

pub mod arrivals;
pub mod fresh_claims;
pub(super) mod hints;
pub mod holds;
mod invoices;
mod receive;
mod settle;
