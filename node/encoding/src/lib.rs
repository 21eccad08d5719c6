//! Reads and edits what LDK 0.2 keeps private, in the bytes that it stores. Uses no other crate of ours.
//!
//! Peers choose many of those bytes: backups, onions, failures, scripts, hashes. So nothing here searches for a pattern.
//! The scanner walks from the first byte, field by field as LDK reads them, and steps over a peer's bytes by their length.
//!
//! Each layout names the `write` function of LDK that it follows: compare them when you update LDK. The crash harness
//! scans everything that LDK writes there, and `fixtures` has a manager and a monitor that version 0.1 stored.

mod commitments;
mod forwards;
mod manager;
mod monitor;
mod scanner;
pub mod update;

pub use commitments::{Commitments, Trimmed, empty_entry, find_entry, is_commitment};
pub use forwards::ForwardedHtlc;
pub use manager::{CommitmentNumbers, Confirmation, EncodedChannel, EncodedManager, FIRST_COMMITMENT, Slots};
pub use monitor::{EncodedMonitor, OfferedHtlc, Preimage};
