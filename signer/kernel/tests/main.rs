//! Checks the kernel alone. `make mutants` checks whether these tests notice each mistake in it.
//!
//! - [`node`]: a small node around the real kernel; [`rules`]: one example for each rule;
//! - [`search`]: all histories of small nodes, with a judge that counts coins.

mod node;
mod rules;
mod search;
