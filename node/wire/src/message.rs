//! Messages as in BOLT 1: two bytes for the type, then the payload.

use lightning::{ln::wire::Type, util::ser::LengthReadable};

pub fn encode(message: &impl Type) -> Vec<u8> {
    let mut bytes = message.type_id().to_be_bytes().to_vec();
    // Writing to a `Vec` cannot fail.
    message.write(&mut bytes).expect("writing to memory");
    bytes
}

/// Returns `None` if the message is malformed, or of another type.
pub fn decode<T: LengthReadable + Type>(bytes: &[u8]) -> Option<T> {
    let message = T::read_from_fixed_length_buffer(&mut bytes.get(2..)?).ok()?;
    (kind::of(bytes) == Some(message.type_id())).then_some(message)
}

/// The types of messages that a front looks at.
pub mod kind {
    pub const PING: u16 = 18;
    pub const PONG: u16 = 19;
    pub const CHANNEL_READY: u16 = 36;
    pub const CHANNEL_REESTABLISH: u16 = 136;
    pub const CHANNEL_ANNOUNCEMENT: u16 = 256;
    pub const NODE_ANNOUNCEMENT: u16 = 257;
    pub const CHANNEL_UPDATE: u16 = 258;
    pub const QUERY_SHORT_CHANNEL_IDS: u16 = 261;
    pub const REPLY_SHORT_CHANNEL_IDS_END: u16 = 262;
    pub const QUERY_CHANNEL_RANGE: u16 = 263;
    pub const REPLY_CHANNEL_RANGE: u16 = 264;
    pub const GOSSIP_TIMESTAMP_FILTER: u16 = 265;

    pub fn of(message: &[u8]) -> Option<u16> {
        message.first_chunk().copied().map(u16::from_be_bytes)
    }

    /// Whether a message is about a channel between the two sides. Such a message makes sense only to the LDK that has seen
    /// the connection's earlier ones.
    pub fn is_about_channel(message: &[u8]) -> bool {
        // `stfu`, peer storage, `error`, the two ranges for channels, and `announcement_signatures`.
        matches!(of(message), Some(2 | 7 | 9 | 17 | 32..=255 | 259))
    }
}
