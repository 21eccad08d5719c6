//! The node's stored state as plain data, and the traits that a store implements.
//!
//! - A [`Batch`] is everything that is committed together. A [`Store`] commits it.
//! - A [`Reader`] answers queries with rows, such as [`PaymentRow`].
//! - [`Caches`] keeps large values that a leader can do without.
//! - [`Acceptance`] and [`ReservePolicy`] come from the configuration.
//!
//! This crate knows neither LDK nor Postgres. The leader's crates and `holdfast-wallet` use it, and `holdfast-store`
//! implements it, so neither side depends on the other.

mod batch;
mod lazy;
mod ledger;
mod policies;
mod ranges;
mod reader;
mod rows;
mod settled;
mod store;

pub use batch::*;
pub use lazy::{LazyList, Page};
pub use ledger::*;
pub use policies::{Acceptance, ReservePolicy, RoutingPolicy};
pub use ranges::{storable, to_bigint};
pub use reader::{ReadError, Reader};
pub use rows::*;
pub use settled::{SettledTransaction, TransactionPlace, TransactionRange};
pub use store::{
    Caches, CommitError, Folded, Loaded, LoadedMonitor, MonitorVersion, MovedCommitments, NotCached, Recalled, Shelf,
    Snapshot, Store, Version, Versions,
};
