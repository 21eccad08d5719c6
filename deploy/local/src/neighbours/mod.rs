//! The software of others that runs beside a node: bitcoind, Postgres, a token, moto, Tor, and Lightning peers. Uses `system`.

pub mod bitcoind;
pub mod counterparty;
pub mod dns;
pub mod moto;
pub mod postgres;
pub mod rapid_sync;
pub mod softhsm;
pub mod tor;
