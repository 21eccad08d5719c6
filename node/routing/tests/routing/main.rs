//! Pays over simulated networks, in simulated time.
//!
//! The product's pathfinder chooses each route, and decrypts each failure. The hops, and the node's loop
//! that asks it for each step, are models.

mod bench;
mod cases;
mod judge;
mod lnd;
mod network;
mod payer;
mod payment;
mod worlds;
