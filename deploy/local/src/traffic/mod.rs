//! Payments, peers and transactions that keep a deployment busy, and the books that check the result. Uses all other groups.

pub mod books;
pub mod crowd;
pub mod load;
pub mod market;
