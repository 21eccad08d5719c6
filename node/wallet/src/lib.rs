//! The on-chain wallet: it watches, chooses coins and builds transactions; the signer signs them.
//!
//! - [`Wallet`] has the state. Every change goes to the commit buffer before the call returns, so it is durable before
//!   anything depends on it (P2).
//! - [`WarmWallet`] is a standby's copy.
//! - *Settled* transactions [leave memory](Wallet::settle), and [return](Wallet::recall) when a question needs them.
//! - Coins are *promised* to a transaction that is not sent yet, or *reserved* for the fees of a channel's close.

mod addresses;
mod coins;
mod settled;
mod spending;
mod storage;
#[cfg(test)]
mod tests;
mod transactions;
mod wallet;

pub use addresses::{destinations::Destinations, lookahead::MAX_UNPAID, scripts::Form};
pub use coins::{Coin, GivenAddress};
pub use spending::{
    bump::{Bump, Outbid},
    claims::ClaimCoin,
    consolidation::Consolidation,
    reservations::Bid,
    reserve::Reserve,
    signing::SigningWallet,
    spend::{Pays, Spend},
};
pub use storage::warm::WarmWallet;
pub use transactions::{
    conflicts::DoubleSpent,
    history::{History, HistoryVersion, Listed, Mined, Movement, OwnOutput},
    unconfirmed::Ancestors,
    unknown::TellUnknownPayment,
};
pub use wallet::{Balance, SIGNERS_WINDOW, TellDeposit, Wallet, WalletError};
