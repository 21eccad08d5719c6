//! Keeps each sequence ahead of the numbers that it has given out.
//!
//! Logical replication copies all rows, but leaves the sequences at their start. New rows would then collide with old
//! ones, or get numbers that clients have passed already. A leader can reach such a copy by any reconnect, so each session
//! calls [`catch_up`] before it takes a number.

use tokio_postgres::{Client, Error};

/// Changes nothing, and keeps no batch waiting, unless a sequence is behind.
pub(crate) async fn catch_up(client: &Client) -> Result<(), Error> {
    client.batch_execute(include_str!("sequences.sql")).await
}
