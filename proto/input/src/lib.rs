//! Reads what people save and type, in the same way for every program. This crate depends on no other of Holdfast.
//!
//! - [`file`](mod@file): text files from any editor, each kind with a limit on its size;
//! - [`config`]: a TOML file and variables over it, with errors that quote no line;
//! - [`trust`]: the CA certificates for HTTPS;
//! - [`value`]: amounts, durations and pasted text;
//! - [`secret`]: hides passwords and keys that were put in the wrong place.

#[cfg(feature = "config")]
pub mod config;
pub mod file;
pub mod secret;
#[cfg(feature = "trust")]
pub mod trust;
pub mod value;
