//! Whatever happens to a channel or to the chain, our whole balance reaches the wallet (P6), and the wallet sends each
//! payment once (P2).

mod breach;
mod closes;
mod cold;
mod deposits;
pub mod double_spends;
mod htlcs_in_flight;
mod ledger_cost;
pub mod many_coins;
mod random;
mod reorganisations;
mod send_once;
pub mod taproot;
mod wallet;
pub mod withdrawal_histories;

/// An HTLC's expiry is random, and LDK allows a route at most this many blocks.
pub const LONGEST_EXPIRY: u32 = 1008;
/// The recovery of a lost channel looks at the chain only once a second, and a test mines many blocks in that time.
pub const LONGEST_RECOVERY: u32 = 2000;
