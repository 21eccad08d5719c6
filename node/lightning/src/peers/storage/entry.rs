//! A channel's entry in a backup: enough to find the channel, its peer and our keys again.
//!
//! It holds no channel state and no secret, so an old copy is harmless. docs/how-to/recover.md explains how to use it.

use holdfast_proto::node::{Word, signed, timestamp, v1};
use serde::{Deserialize, Serialize};

/// An entry as it is stored, in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEntry {
    pub counterparty: String,
    pub addresses: Vec<String>,
    pub funding_outpoint: String,
    pub capacity_sat: u64,
    pub channel_type: String,
    pub channel_keys_id: String,
    pub written_ms: u64,
    /// The peer that returned the entry, if the database did not have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned_by: Option<String>,
}

impl BackupEntry {
    pub fn into_message(self, channel_id: String) -> v1::ChannelBackupEntry {
        let Self { counterparty, addresses, funding_outpoint, capacity_sat, channel_type, channel_keys_id, .. } = self;
        v1::ChannelBackupEntry {
            channel_id,
            counterparty,
            addresses,
            funding_outpoint,
            capacity_sat: signed(capacity_sat),
            channel_type: v1::ChannelType::from_word(&channel_type).unwrap_or_default().into(),
            channel_keys_id,
            write_time: Some(timestamp(self.written_ms)),
            returned_by: self.returned_by.unwrap_or_default(),
        }
    }

    /// Whether `new` differs in more than the time.
    pub fn differs_from(&self, new: &Self) -> bool {
        Self { written_ms: self.written_ms, ..new.clone() } != *self
    }

    #[cfg(test)]
    pub fn example() -> Self {
        Self {
            counterparty: "02".repeat(33),
            addresses: vec!["peer.example:9735".into()],
            funding_outpoint: format!("{}:0", "ab".repeat(32)),
            capacity_sat: 100_000,
            channel_type: "anchors".into(),
            channel_keys_id: "cd".repeat(32),
            written_ms: 1,
            returned_by: None,
        }
    }
}

/// Converts a stored entry into the API's message. The error names the channel whose entry does not parse.
pub fn message(channel_id: String, stored: &[u8]) -> Result<v1::ChannelBackupEntry, String> {
    let entry: BackupEntry =
        serde_json::from_slice(stored).map_err(|error| format!("the backup of channel {channel_id}: {error}"))?;
    Ok(entry.into_message(channel_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_time_alone_is_no_difference() {
        let old = BackupEntry::example();
        assert!(!old.differs_from(&BackupEntry { written_ms: 2, ..old.clone() }));
        assert!(old.differs_from(&BackupEntry { funding_outpoint: "other".into(), ..old.clone() }));
        assert!(old.differs_from(&BackupEntry { addresses: vec![], ..old.clone() }));
    }

    #[test]
    fn a_stored_entry_is_shown_whole_and_a_damaged_one_is_named() {
        let stored = serde_json::to_vec(&BackupEntry::example()).unwrap();
        let shown = message("ee".repeat(32), &stored).unwrap();
        assert_eq!((shown.channel_id, shown.capacity_sat), ("ee".repeat(32), 100_000));
        assert_eq!(shown.channel_keys_id, "cd".repeat(32));
        assert!(message("ee".repeat(32), &stored[1..]).unwrap_err().contains(&"ee".repeat(32)));
    }
}
