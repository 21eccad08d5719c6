//! Makes state durable before anything that depends on it leaves the replica (P2).
//!
//! LDK pushes monitor updates, small records, transactions and messages into the [`queue`]. The [`committer`] writes the
//! state in one batch with the channel manager, and only then releases the transactions and messages.
//!
//! This crate may use the store's traits, the signer's client, `holdfast-encoding` and LDK's traits, and no other crate of the leader.

pub mod broadcaster;
pub mod checkpoints;
pub mod close_records;
pub mod close_watch;
pub mod committer;
pub mod encode;
pub mod events;
mod fold;
pub mod held_messages;
mod incoming;
mod interval;
pub mod kv;
mod linger;
mod messages;
pub mod penalties;
pub mod persister;
pub mod policy_signatures;
pub mod queue;
pub mod revocations;
pub mod stored;
mod trace;
pub mod trim;
mod unrevoked;
mod upcoming;
mod update_counts;
#[cfg(test)]
mod update_tests;
mod used_ids;
pub mod written_rows;
