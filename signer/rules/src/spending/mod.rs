//! The rules that limit what the node spends. They need the records of all channels, and get them as [`Books`].
//!
//! - [`approval`]: orders, and payments before they begin; [`settle`]: a channel's step; `costs`: what no grant pays of it;
//! - [`life`]: what each order has given to grants, and what has become of it;
//! - [`forward`]: the grants and the cover of forwards; [`lapsed`]: cover in closed channels;
//! - [`outputs`]: where money on the chain may go; [`fees`]: how much of it may go to miners;
//! - [`exclusion`]: which transactions cannot both confirm;
//! - [`budget`]: the allowance, orders and passes that pay for all of these; [`totals`]: how much may be ordered in a day.

pub mod approval;
mod books;
pub mod budget;
pub(crate) mod costs;
pub mod exclusion;
pub mod external;
pub mod fees;
pub mod forward;
pub mod lapsed;
pub mod life;
pub mod outputs;
pub mod settle;
pub mod totals;

pub use self::books::Books;
