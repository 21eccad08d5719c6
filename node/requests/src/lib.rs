//! Admits an operator's or gateway's request once, and answers it.
//!
//! A request with an idempotency key is carried out at most once. A request that may have been carried out is never
//! refused, because clients refund after a refusal.
//!
//! - [`spend`]: the one place that can refuse a request that spends. **Start reading there.**
//! - [`calls`]: what all calls share, such as idempotency keys.
//! - [`gateways`]: the records that gateways share, such as budgets.
//! - [`restore`]: holds the node back if its database is an old copy.
//! - [`quarantine`]: sets aside what has crashed the last leaders.
//!
//! This crate may use `holdfast-commit`, the store's traits, the signer's client, signed orders, the hub, the wallet and the chain.
//! It does not use LDK's channel manager.

pub mod calls;
pub mod clock;
pub mod gateways;
pub mod metrics;
pub mod quarantine;
pub mod restore;
pub mod spend;
