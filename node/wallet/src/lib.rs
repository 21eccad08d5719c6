//! The on-chain wallet: it watches, chooses coins and builds transactions; the signer signs them.
//!
//! - [`Wallet`] has the state. Every change goes to the commit buffer before the call returns, so it is durable before
//!   anything depends on it (P2).
//! - [`WarmWallet`] is a standby's copy.
//! - Coins are *promised* to a transaction that is not sent yet, or *reserved* for the fees of a channel's close.

mod bump;
mod claims;
mod coins;
mod conflicts;
mod consolidation;
mod deposits;
mod destinations;
mod graph;
mod history;
mod lookahead;
mod mempool;
mod oversized;
mod receive_scripts;
mod records;
mod reservations;
mod reserve;
mod scripts;
mod selection;
mod signing;
mod spend;
mod taproot;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod view;
mod wallet;
mod warm;

pub use bump::Bump;
pub use claims::ClaimCoin;
pub use coins::{Coin, GivenAddress};
pub use conflicts::DoubleSpent;
pub use consolidation::Consolidation;
pub use destinations::Destinations;
pub use history::{History, HistoryVersion, Listed, Mined, Movement};
pub use lookahead::MAX_UNPAID;
pub use reservations::Bid;
pub use reserve::Reserve;
pub use scripts::Form;
pub use signing::SigningWallet;
pub use spend::{Pays, Spend};
pub use unconfirmed::Ancestors;
pub use wallet::{Balance, SIGNERS_WINDOW, TellDeposit, Wallet, WalletError};
pub use warm::WarmWallet;
