//! Payments in every direction and of every kind settle once, on both sides (P5).

mod answers;
mod budgets;
mod closed;
mod directions;
mod finality;
pub mod hold_invoices;
mod input;
mod offers;
mod once;
mod orders;
pub mod quorum;
mod reach;
mod refusals;
mod routes;
