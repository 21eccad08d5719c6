//! Payments: makes and receives them, and decides when HTLCs of others are forwarded.
//!
//! A payment is a stored record before LDK gets it, so any later leader can finish it. It counts as failed only when no
//! part of it can still succeed.
//!
//! This crate may use `holdfast-lightning` and the crates below it. It knows no withdrawal.

pub mod assemble;
mod bolt11;
mod bolt12;
mod bolt12_errors;
pub mod decode;
pub mod events;
pub mod expiry;
pub mod forwarding;
mod imported;
pub mod offer_gate;
pub mod offers;
pub mod receiving;
pub mod records;
pub mod routes;
pub mod sending;
pub mod texts;

use std::sync::Arc;

use self::{
    forwarding::{forwards::Forwards, switch::ForwardingSwitch},
    imported::ImportedHashes,
    offers::Offers,
    receiving::Receiving,
    sending::Sending,
};

/// The parts of the node that deal with payments.
pub struct Payments {
    pub sending: Arc<Sending>,
    pub receiving: Arc<Receiving>,
    pub offers: Arc<Offers>,
    pub forwards: Arc<Forwards>,
    pub switch: ForwardingSwitch,
    pub imported: ImportedHashes,
}
