//! Transactions: follows those that concern the wallet through mempool and blocks, and knows which coins they leave.
//!
//! Uses `addresses` and `storage`.

pub mod conflicts;
pub mod deposits;
pub mod graph;
pub mod history;
pub mod mempool;
mod signatures;
pub mod unconfirmed;
pub mod unknown;
pub mod view;
