//! Restricts the process, so that an attacker who takes it over gains little. SECURITY.md lists the gaps, and
//! docs/how-to/install.md says what the machine must provide.
//!
//! # Memory
//!
//! The seed, permanent keys, PINs, passphrases and shares live in locked pages, which the kernel never swaps or dumps.
//! A channel's keys are erased after each call, and heap memory when it is freed. Other processes of the same user can
//! neither read nor trace the signer.
//!
//! # The sandbox
//!
//! An attacker who runs code in the signer will want to start a shell, install a program, or connect to a server of
//! their own. So every command enters a sandbox before it opens a key, and cannot leave it. It can then:
//!
//! - read the system's libraries, `/etc/ssl`, and the folder of each file that its configuration names. If it looks up
//!   host names, it can read all of `/etc`, because `hosts` and `resolv.conf` may be replaced at any time;
//! - write to `data_dir`, and to SoftHSM's folder of tokens;
//! - listen on its two ports, and connect to those of its Postgres, its bitcoind, a trace collector and AWS. It needs AWS
//!   only while it starts, so without the other three it then gives up opening internet sockets;
//! - make about 150 system calls. Once it has started, it cannot execute memory that was writable.
//!
//! A permission belongs to the folder that existed at the start. If bitcoind's folder is created anew, the signer cannot
//! read the new cookie, so it exits with 69, and systemd starts it again. It puts off that exit, and logs why, while a
//! new signer could not start: without its token or its guard, if its PIN was refused or has changed, or if it distrusts
//! the guard.
//!
//! # Parts
//!
//! - [`process()`]: forbids core dumps and new privileges, before the process touches a secret;
//! - [`confine()`]: forbids everything else ([`landlock`]: files and ports, [`seccomp`]: system calls) that is not
//!   [`Allowed`];
//! - [`ConfinedFiles`]: notices when the confinement no longer covers a file;
//! - [`stop`]: keeps a signal from ending the process while it writes to a token.
//!
//! A restriction is never lifted. This crate uses no other crate of the signer.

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
