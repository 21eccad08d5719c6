//! The Postgres cluster of `deploy/postgres`, under payments. The slow tests are ignored; `make database-test` runs them.

mod disk_watch;
mod failover;
mod input;
mod quorum;
mod restore;
