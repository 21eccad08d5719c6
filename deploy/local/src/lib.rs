//! A whole deployment of Holdfast on one machine, from an empty folder: Postgres, a bitcoind in regtest, a SoftHSM
//! token, a PKI, signers, replicas, fronts, and independent Lightning nodes as peers.
//!
//! The demo, the benchmark and the end-to-end tests use it. All ports are free ones, all logs are in `<folder>/logs`,
//! and all programs end with the process that started them, even if that is killed with `kill -9`.
//!
//! ```no_run
//! # async fn story() -> anyhow::Result<()> {
//! let deployment = holdfast_local::Deployment::builder().replicas(2).counterparties(&["alice"]).start().await?;
//! let (leader, _) = deployment.leader().await?;
//! leader.kill()?;
//! deployment.leader().await?; // the other one
//! # Ok(())
//! # }
//! ```

pub mod deployment;
mod neighbours;
mod parts;
mod system;
mod traffic;

pub use deployment::{gateway, haproxy};
pub use neighbours::{bitcoind, counterparty, dns, moto, postgres, rapid_sync, softhsm, tor};
pub use parts::{front, operator, replica, signer};
pub use system::{delays, host, kernel, ports, process, programs, sockets, used, wait, web};
use system::{distance, files};
pub use traffic::{books, crowd, load, market};

pub use bitcoind::Bitcoind;
pub use counterparty::{Counterparty, Outcome};
pub use deployment::{Builder, Deployment};
pub use files::{add_to_configuration, fresh_key};
pub use front::Front;
pub use gateway::Gateway;
pub use host::Host;
pub use operator::{Client, Operator};
pub use replica::Replica;
pub use signer::{Custody, Signer};
pub use wait::Probe;
