//! The signer: holds a node's keys and signs what its rules allow. It signs nothing before the guard's record is durable (P4).
//!
//! This crate serves calls and commands. It may use all other crates of the signer, and names each as a module.
//!
//! A request passes through these modules, from top to bottom:
//!
//! - [`service`]: the network, and the steps that every call follows;
//! - [`rules`]: every check that can refuse a request;
//! - [`guard`]: the durable record of what was signed, validated and revoked;
//! - [`keys`]: derivation and signing.
//!
//! These modules start the signer:
//!
//! - [`config`]: the configuration; [`harden`]: restricts the process;
//! - [`custody`]: loads the keys from a file, a PKCS#11 token, AWS or Vault;
//! - [`seed`]: the seed outside the process: the sealed file, backups, imports.
//!
//! [`rescue`] recovers the funds when no replica does, as a command and as the watchtower. It asks a [`bitcoind`].
//!
//! All of them may use [`memory`] and [`private_file`], which protect secrets, and [`error`]. [`health`] serves
//! monitoring.

pub mod config;
pub mod health;
pub mod sealed;
pub mod service;

pub use holdfast_signer_custody::{self as custody, private_file, seed};
pub use holdfast_signer_guard::{self as guard, clock};
pub use holdfast_signer_harden as harden;
pub use holdfast_signer_keys::{self as keys, error, memory};
pub use holdfast_signer_rules as rules;
pub use holdfast_signer_watchtower::{self as rescue, bitcoind};
