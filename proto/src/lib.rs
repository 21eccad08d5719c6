//! The contract between Holdfast's programs.
//!
//! - [`signer`], [`node`], [`front`]: the generated messages; [`lightning`]: conversions to LDK's types and back;
//! - [`roles`]: who may make which call; [`scid`]: short channel ids as text;
//! - [`shares`]: the parts of the loss bound; [`closing`]: what closes can cost on top of it;
//! - [`encoded`]: gRPC with messages that stay encoded; [`durable`]: files that are replaced whole;
//! - [`error`]: why a call failed, and what to do; [`rule`]: the rules that errors name;
//! - [`client_key`]: the idempotency key of a call;
//! - [`identity`], [`pki`], [`tls`]: identities, certificates, and connections that verify them;
//! - [`signers`]: operators' calls to the signers; [`orders`]: their signed orders to pay; [`quorum`]: approvers' votes on them;
//! - [`receipts`]: the signers' word that a payment has arrived; [`fundings`]: that another wallet may fund channels.
//!
//! # Building messages
//!
//! A new release may add fields to a message, and variants to a `oneof` or an enum. That is compatible on the wire, but
//! Rust rejects a literal that lacks a field, and a `match` that lacks a variant. So that your program keeps compiling:
//!
//! - End every literal of a message with `..Default::default()`, even if you set all of today's fields.
//! - End every pattern of a message with `..`, and give every `match` on a generated enum the arm `_`.
//! - Clone a message instead of copying it. It stops being `Copy`, `Eq` or `Hash` if a new field is not.
//!
//! ```
//! use holdfast_proto::node::v1::{GetPaymentRequest, Payment, PaymentStatus};
//!
//! let request = GetPaymentRequest { idempotency_key: "order-17".into(), ..Default::default() };
//!
//! fn is_paid(payment: &Payment) -> Option<bool> {
//!     match payment.status() {
//!         PaymentStatus::Succeeded => Some(true),
//!         PaymentStatus::Failed => Some(false),
//!         _ => None,
//!     }
//! }
//! ```
//!
//! The traits of the servers gain a method with each new call, so implement them only in tests.

// Before the modules, because they use its macros.
include!(concat!(env!("OUT_DIR"), "/calls.rs"));

pub mod absence;
pub mod amounts;
pub mod buffers;
pub mod client_key;
pub mod closing;
pub mod durable;
pub mod encoded;
pub mod error;
pub mod front;
pub mod fundings;
pub mod identity;
#[cfg(feature = "lightning")]
pub mod lightning;
pub mod node;
pub mod orders;
pub mod pki;
pub mod proofs;
pub mod quorum;
pub mod receipts;
mod redact;
pub mod roles;
pub mod rule;
pub mod scid;
pub mod scope;
pub mod shares;
pub mod signers;
pub mod tls;
mod wipe;

use bitcoin::hashes::{Hash, HashEngine, sha256};
/// The trait of all generated messages.
pub use prost::Message;

/// `holdfast.signer.v1`: the calls from a replica to the signer, and their error details.
pub mod signer {
    #[allow(clippy::all, missing_docs)]
    pub mod v1 {
        tonic::include_proto!("holdfast.signer.v1");
    }
}

/// SHA-256 of a call's name and encoded request. Equal calls have equal digests.
pub fn call_digest(call: &str, request: &impl Message) -> sha256::Hash {
    let mut engine = sha256::Hash::engine();
    engine.input(sha256::Hash::hash(call.as_bytes()).as_byte_array());
    engine.input(&zeroize::Zeroizing::new(request.encode_to_vec()));
    sha256::Hash::from_engine(engine)
}
