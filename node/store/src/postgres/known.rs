//! Whether the database knows a channel: open, closed or archived.

use std::collections::HashSet;

use super::read::{PgReader, array};
use holdfast_model::ReadError;

const KNOWN: &str = "SELECT id FROM unnest($1::bytea[], $2::bytea[]) AS asked (id, peer)
    LEFT JOIN holdfast.channels AS c ON c.channel_id = id
    WHERE COALESCE(c.counterparty = peer,
                   c.channel_id IS NOT NULL OR EXISTS (SELECT FROM holdfast.monitors WHERE channel_id = id))";

impl PgReader {
    /// Takes the ids of channels with their peers, and returns those that are or were in this database, and not with
    /// another peer.
    pub async fn known_channels(&self, channels: &[([u8; 32], [u8; 33])]) -> Result<HashSet<[u8; 32]>, ReadError> {
        let (ids, peers): (Vec<&[u8]>, Vec<&[u8]>) = channels.iter().map(|(id, peer)| (&id[..], &peer[..])).unzip();
        let known = self.rows(KNOWN, &[&ids, &peers], |row| array(row.try_get(0)?)).await?;
        Ok(known.into_iter().collect())
    }
}
