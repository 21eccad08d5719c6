//! Chooses the routes of payments, and learns from their failures. Uses no other crate of ours, and does no IO.
//!
//! LDK keeps the graph and builds the onions. The node asks the [`Pathfinder`] for a payment's next [`Step`] whenever an
//! HTLC has failed. The search is our own, because LDK's can neither limit a channel to an amount nor take a policy for
//! one payment.
//!
//! A payment runs in rounds. A failure in the current round rules a channel out. An earlier one only makes it less
//! likely, so nothing that the node remembers can keep it from trying the only way to a payee.
//!
//! For example, a payment of 1,000,000 sat meets a channel with too little liquidity. That channel may well carry 400,000 sat,
//! so the next attempt sends less through it, and the rest another way.

pub mod failure;
mod identity;
mod lesson;
mod map;
mod memory;
mod obstacle;
mod pathfinder;
mod payment;
mod plan;
mod probe_round;
mod search;
mod stored;
mod view;

pub use self::{
    identity::part_identity,
    map::Map,
    memory::Memory,
    obstacle::Obstacle,
    pathfinder::{Pathfinder, Report, Step},
    payment::Time,
    probe_round::public_part,
    view::{Query, Wishes},
};

/// BOLT 4's limit for the blocks of a whole route.
pub const MAX_CLTV_DELTA: u32 = 2016;
/// How many parts of a payment may be in flight, unless the payer says otherwise.
pub const DEFAULT_MAX_PARTS: u8 = 32;

type FastMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;
