//! Tests the store and the leadership against a real Postgres. Each test starts its own server.

mod caches;
mod deposits;
mod encodings;
mod events;
mod failover;
mod follow;
mod forwards;
mod hosting;
mod imported;
mod known;
mod last_record;
mod leader;
mod ledger;
mod logins;
mod measure;
mod model;
mod opening;
mod outside;
mod payable;
mod payments;
mod receipts;
mod refusals;
mod server;
mod store;
mod upgrade;
mod views;
