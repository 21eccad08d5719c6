//! Assembles the leader's node from its stored state, and runs it.
//!
//! - [`start`]: loads a node from the database, compares it with the signers' records, and brings it up to date.
//! - [`run`]: the running node, its background loops, and the dispatch of LDK's events.
//!
//! No peer hears from a node before [`start`] has finished, so a database that is an old copy is noticed first (P6).
//!
//! This crate may use all other crates of the node, except the store and the API: the replica joins those with it.

pub mod run;
pub mod start;

pub use run::LightningNode;
pub use start::{
    Sources, StartError, Warm,
    assemble::{Assembled, NodeCommitter, NodeParts},
    phases::Phases,
};
