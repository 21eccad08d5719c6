//! Stores the node's state, and decides which replica may write it. No other crate sends SQL to the node's database.
//!
//! - [`postgres`] implements the traits of [`holdfast_model`]: schema, fenced commits, queries.
//! - [`leader`] decides which replica leads, and raises the term that every commit is checked against.
//!
//! This crate knows nothing of LDK: monitors and managers are bytes. Only the replica (`holdfast-node`) uses it.

pub mod leader;
pub mod measured;
pub mod postgres;
