//! The replica: a Lightning node that keeps nothing on its own disk and no key in its own memory.
//!
//! One replica leads, the others stand by. This crate joins the parts:
//! - [`config`]: one TOML file;
//! - [`replica`]: the life of one process, from standby to leader to exit.
//!
//! The parts are crates of their own, in the folders beside `src`. `node/README.md` lists them.

pub mod config;
pub mod replica;
