//! The network graph: fills it from peers or a server, stores it for the next leader, and finds routes in it.
//!
//! Uses `calls`, `holdfast-routing`, LDK's graph and channel manager, and the store's caches.

pub mod announcement;
pub mod cache;
pub mod closed;
pub mod funding;
pub mod graph;
pub(crate) mod hints;
pub mod intake;
mod log_pause;
pub mod message_router;
pub mod message_turns;
mod message_ways;
pub mod open_requests;
mod payment_paths;
pub mod payment_router;
pub mod rapid_sync;
mod setbacks;

pub use holdfast_proto::scid;
