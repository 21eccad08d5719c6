//! The features that every Holdfast program has for its operators. This crate does not depend on Lightning, nor on the
//! contract between the programs.
//!
//! - [`telemetry`]: log lines and traces; [`trace`]: how a call carries its trace to the next process;
//! - [`log`]: how lines reach stderr without blocking the program;
//! - [`connect`]: how every program looks up names and opens connections;
//! - [`progress`]: how a program notices that its work hangs; [`tick`]: how its loops share their wake-ups;
//! - [`outage`], [`strangers`]: how to report what happens over and over without flooding the log;
//! - [`token_bucket`]: rate limits; [`service`]: signals and the service manager;
//! - [`memory`]: how much the process uses, and may use; [`trend`]: how fast something grows;
//! - [`health`]: the listener for health checks; [`host`]: which requests it answers; [`login`]: who sees amounts there;
//! - [`token_files`]: where the tokens for that are; [`exit`]: exit codes;
//! - [`manual`]: shell completions, man pages and the command line's reference page.

pub mod connect;
pub mod exit;
#[cfg(feature = "service")]
pub mod health;
pub mod host;
#[cfg(feature = "logs")]
pub mod log;
#[cfg(feature = "service")]
pub mod login;
#[cfg(feature = "manual")]
pub mod manual;
#[cfg(feature = "service")]
pub mod memory;
pub mod outage;
pub mod progress;
#[cfg(feature = "service")]
pub mod service;
pub mod strangers;
#[cfg(feature = "logs")]
pub mod telemetry;
pub mod tick;
pub mod token_bucket;
pub mod token_files;
pub mod trace;
pub mod trend;
