//! Starts a leader's node.
//!
//! Takes the state that the last leader committed from a standby's [`Warm`] copy, brings it up to date with the chain, and assembles the parts of the
//! node. Uses all other groups.

pub(crate) mod assemble;
mod error;
pub(crate) mod load;
pub mod monitors;
pub(crate) mod phases;
mod proofs;
mod recall;
mod reconfirm;
mod rehearsal;
mod reopen;
mod restored;
pub(crate) mod resume;
mod shared;
mod state;
mod stored;
pub(crate) mod sync;
mod unreadable;
mod user_config;
mod warm;

pub use error::StartError;
pub use rehearsal::rehearse;
pub use state::Sources;
pub use warm::Warm;
