//! The rules that limit what the node spends. They need the records of all channels, and get them as [`Books`].
//!
//! - [`approval`]: orders, and payments before they begin; [`settle`]: what a change of a channel costs;
//! - [`outputs`]: where money on the chain may go; [`fees`]: how much of it may go to miners;
//! - [`budget`]: what pays for all of that.

pub mod approval;
mod books;
pub mod budget;
pub mod fees;
pub mod outputs;
pub mod settle;

pub use self::books::Books;
