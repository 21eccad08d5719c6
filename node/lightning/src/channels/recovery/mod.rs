//! Recovers our money from channels whose state is lost: the database is gone, but a channel backup exists.
//!
//! When a peer resumes a channel that this node does not know, LDK answers as BOLT 2's data loss protection requires,
//! and the peer closes the channel with its newest commitment. Our output of that commitment depends only on the
//! channel's keys, which the signer derives from `channel_keys_id`. So a recovery keeps connecting to the peer, finds
//! the transaction that spends the funding output ([`keeper`]), finds our outputs in it ([`outputs`]), and gives them
//! to the sweeper. A commitment of our own may also pay us through its [`htlcs`]. The [`record`] of each finding is
//! committed together with the action taken, so any leader can continue.
//!
//! After a restore, the node begins a recovery by itself for each of its [`newer_closes`].

pub mod asked;
mod calls;
mod htlcs;
pub mod keeper;
mod newer_closes;
mod outputs;
pub mod record;
