//! Connections to Postgres, for every program that must not lose a commit. This crate knows no tables.
//!
//! - [`PgConfig`]: where the servers are, and how to reach them;
//! - [`Session`]: one connection to the primary, which it finds among several servers. It ends if it stalls;
//! - [`answered`] and [`committed`]: wait for a server until a deadline, and look for a newer primary meanwhile;
//! - [`Copies`]: how safe a commit must be before it counts;
//! - [`Failure`]: what to do about an error.

mod certificate;
mod config;
mod copies;
mod login;
mod primary;
#[cfg(feature = "server")]
pub mod server;
mod session;
mod socket;
mod stall;
mod timeline;
mod url;
mod wait;

pub use certificate::SERVER_CERTIFICATE;
pub use config::{PgCertificate, PgConfig, PgServer, PgTable, PgTls};
pub use copies::{Copies, Durability};
pub use primary::look;
pub use session::{Failure, Patience, Purpose, Session};
pub use timeline::{NewestTimeline, Refusal, SeenCommit};
pub use wait::{Deadline, answered, committed};
