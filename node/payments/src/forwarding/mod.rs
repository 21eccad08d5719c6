//! Forwarding: decides when and whether HTLCs of others go on, and follows those whose incoming channel has closed.
//!
//! Uses neither `sending` nor `receiving`.

mod absent;
pub mod burn_limit;
pub mod closed;
pub(crate) mod failures;
pub mod forwards;
pub(crate) mod lost;
mod next_channel;
pub(crate) mod onward;
pub mod screening;
mod share;
pub mod slots;
pub(crate) mod switch;
