//! Forwarding: decides when and whether HTLCs of others go on, and follows those whose incoming channel has closed.
//!
//! Uses neither `sending` nor `receiving`.

mod absent;
pub mod closed;
pub mod failures;
pub mod forwards;
mod next_channel;
pub mod onward;
pub mod screening;
mod share;
pub mod slots;
pub mod switch;
