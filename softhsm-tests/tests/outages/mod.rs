//! A part that goes away pauses the node and closes no channel (P7). A database that comes back old, or not at all,
//! costs no coins (P6).

mod losses;
mod lost_database;
pub mod newer_than_backup;
mod old_backup;
mod old_image;
mod pauses;
mod peer_storage;
mod rescue;
