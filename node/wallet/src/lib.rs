//! The on-chain wallet: it watches, chooses coins and builds transactions; the signer signs them.
//!
//! - [`Wallet`] has the state. Every change goes to the commit buffer before the call returns, so it is durable before
//!   anything depends on it (P2).
//! - Coins are *promised* to a transaction that is not sent yet, or *reserved* for the fees of a channel's close.

mod claims;
mod coins;
mod deposits;
mod destinations;
mod records;
mod reservations;
mod signing;
mod spend;
#[cfg(test)]
mod tests;
mod wallet;

pub use coins::{Coin, GivenAddress};
pub use destinations::Destinations;
pub use signing::SigningWallet;
pub use spend::{Bump, Pays, Spend};
pub use wallet::{Balance, SIGNERS_WINDOW, TellDeposit, Wallet, WalletError};
