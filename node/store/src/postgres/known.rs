//! Whether the database knows a channel: open, closed or archived.

use std::collections::HashSet;

use super::read::{PgReader, array};
use holdfast_model::ReadError;

const KNOWN: &str = "SELECT channel_id FROM holdfast.channels WHERE channel_id = ANY($1)
    UNION SELECT channel_id FROM holdfast.monitors WHERE channel_id = ANY($1)";

impl PgReader {
    /// The ids in `channel_ids` that are or were in this database.
    pub async fn known_channels(&self, channel_ids: &[[u8; 32]]) -> Result<HashSet<[u8; 32]>, ReadError> {
        let asked: Vec<&[u8]> = channel_ids.iter().map(<[u8; 32]>::as_slice).collect();
        let known = self.rows(KNOWN, &[&asked], |row| array(row.try_get(0)?)).await?;
        Ok(known.into_iter().collect())
    }
}
