//! Knows the network graph, and finds routes in it. It fills the graph from peers or a server, and stores it for the next leader.
//!
//! Nothing here moves money or changes a channel. A stored graph is only a cache, so its loss costs time and no funds.
//!
//! This crate may use `holdfast-requests`, the crates below it, `holdfast-routing` and LDK's graph. Callers pass in the
//! channels, because LDK's channel manager depends on this crate's router.

pub mod announcement;
pub mod cache;
pub mod closed;
pub mod first_hop;
pub mod funding;
pub mod graph;
pub mod hints;
pub mod intake;
mod log_pause;
pub mod logger;
pub mod message_router;
pub mod message_turns;
mod message_ways;
mod open_requests;
mod payment_paths;
pub mod payment_router;
pub mod rapid_sync;
mod setbacks;

pub use holdfast_proto::scid;

pub type Logger = std::sync::Arc<logger::TracingLogger>;
pub type Graph = lightning::routing::gossip::NetworkGraph<Logger>;
pub type Router = payment_router::PaymentRouter;
pub type MessageRouter = message_router::ReachableRouter;
