//! Sending: accepts payments and drives them to their end, within their limits, and sends probes.
//!
//! Uses `receiving` for our own invoices, `forwarding` to wait for peers, and `gateways` for tokens' budgets.

pub mod accepted;
pub(super) mod begin;
pub mod budget;
pub mod destination;
mod drive;
pub mod ended;
mod exact_routes;
mod internal;
pub mod job;
pub mod parts;
mod pay;
pub mod probe_results;
mod probes;
mod routed;
mod routing;
mod send_to_route;
mod unused_orders;
