//! Connections to Postgres, for every program that must not lose a commit. This crate knows no tables.
//!
//! - [`PgConfig`]: where the servers are, and how to reach them;
//! - [`Session`]: one connection to the primary, which it finds among several servers;
//! - [`committed`]: waits for a commit while its synchronous standby is unavailable, and looks for a newer primary
//!   meanwhile;
//! - [`Failure`]: what to do about an error.

mod config;
mod primary;
#[cfg(feature = "server")]
pub mod server;
mod session;
mod timeline;

pub use config::{PgConfig, PgServer, PgTable, PgTls};
pub use primary::{committed, look};
pub use session::{Failure, Patience, Purpose, Session};
pub use timeline::NewestTimeline;
