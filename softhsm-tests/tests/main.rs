//! All tests of a whole deployment, in one program, so that they are compiled and linked once.

mod bitcoinds;
mod chaos;
mod database;
mod day;
mod fronts;
mod gateways;
mod high_fees;
mod keys_stay;
mod money_on_chain;
mod operators;
mod outages;
mod outsiders;
mod payments;
mod peers;
mod signers;
mod takeovers;
mod upgrades;
