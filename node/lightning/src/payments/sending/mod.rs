//! Sending: begins payments and probes, within their limits, and waits for their outcomes.
//!
//! Uses `receiving` for our own invoices, and `forwarding` to wait for peers.

pub(super) mod begin;
pub mod budget;
pub mod ended;
mod internal;
mod pay;
pub mod probe_results;
mod probes;
pub mod put_off;
mod routing;
