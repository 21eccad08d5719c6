//! The block chain as a replica sees it: its bitcoinds, fee rates, broadcasting, recent headers and blocks.
//!
//! Any bitcoind may be down, behind or lying at any time. That is never an error of the node: [`Bitcoind`] asks the
//! others, and if none is left, callers wait and ask again (P7).

mod bitcoind;
mod blocks;
mod broadcast;
mod fees;
mod fleet;
mod headers;
mod mempool;
mod position;
mod replacement;
mod summary;
mod tree;
mod view;

pub use bitcoind::{Bitcoind, Unspent};
pub use blocks::{BlockCache, CachedBlocks};
pub use broadcast::Outbox;
pub use fees::{FeeEstimates, FeeReports, MAX_FEE_RATE, unhurried_budget_sat};
pub use fleet::{Audit, MOST_UNCHECKED_LAG, Sent};
pub use headers::{HeaderCache, explain};
pub use holdfast_bitcoind::{BitcoindAuth, BitcoindUrl, Endpoint};
pub use position::Position;
pub use replacement::Evicted;
pub use summary::{BlockSummary, touching};
pub use view::{EndpointStatus, Status};
