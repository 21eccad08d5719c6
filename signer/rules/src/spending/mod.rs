//! The rules that limit what the node spends. They need the records of all channels, and get them as [`Books`].
//!
//! - [`approval`]: orders, and payments before they begin; [`settle`]: the cost of a channel update or an invoice;
//! - [`in_use`]: orders whose payment runs; `undo`: orders whose withdrawal was refused;
//! - [`forward`]: whether a forward would cost anything, before it begins; [`lapsed`]: cover in closed channels;
//! - [`outputs`]: where money on the chain may go; [`fees`]: how much of it may go to miners;
//! - [`budget`]: the allowance, orders and passes that pay for all of these; [`totals`]: how much may be ordered in a day.

pub mod approval;
mod books;
pub mod budget;
pub mod external;
pub mod fees;
pub mod forward;
pub mod in_use;
pub mod lapsed;
pub mod outputs;
mod repeats;
pub mod settle;
pub mod totals;
mod undo;

pub use self::books::Books;
