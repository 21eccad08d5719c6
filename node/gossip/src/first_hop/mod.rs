//! What our own channels can send now. A route must begin within these limits.

pub mod close_limits;
pub mod commitment_fee;
pub(crate) mod fee_exposure;
pub mod outbound;
pub mod small_payments;
