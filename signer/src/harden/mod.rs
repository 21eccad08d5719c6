//! Restricts the process, so that an attacker who takes it over gains little. docs/explanation/hardening.md explains
//! this to operators.
//!
//! - [`process()`]: forbids core dumps and new privileges, before the process touches a secret;
//! - [`confine()`]: forbids everything else ([`landlock`]: files and ports, [`seccomp`]: system calls) that is not
//!   [`Allowed`];
//! - [`ConfinedFiles`]: notices when the confinement no longer covers a file;
//! - [`stop`]: keeps a signal from ending the process while it writes to a token.

mod allowed;
mod confine;
mod environment;
mod landlock;
mod process;
mod replaced;
mod seccomp;
pub mod stop;

pub use self::{
    allowed::{Allowed, ConfineError, ConfinementConfig, enclosing},
    confine::{Confined, confine},
    process::process,
    replaced::ConfinedFiles,
};
