//! Finds the channels in an encoded manager, so that they can be changed before LDK reads them.
//!
//! This depends on the encoding of LDK 0.2. The crash harness fails if another version encodes them differently.

use std::collections::HashSet;

use lightning::{ln::types::ChannelId, sign::ecdsa::EcdsaChannelSigner};

use super::monitors::ReadMonitor;

pub struct EncodedChannel {
    pub id: ChannelId,
    pub state: u32,
    /// The offset of the channel's state in the encoded manager.
    pub at: usize,
}

/// The number of channels follows the manager's version, its chain and its newest block.
pub const BEFORE_COUNT: usize = 2 + 32 + 4 + 32;

/// An encoded channel begins with its version, the low half of its user id, 8 zero bytes, its id and its state.
pub const VERSION: [u8; 2] = [4, 4];
pub const USER_ID: usize = 8;
pub const ZEROS: usize = 8;
const BEFORE_ID: usize = VERSION.len() + USER_ID + ZEROS;

// Flags of the state.
pub const AWAITING_READY: u32 = 1 << 3;
pub const SENT_READY: u32 = 1 << 5;
pub const READY: u32 = 1 << 6;
pub const PEER_DISCONNECTED: u32 = 1 << 7;
pub const SHUTDOWN: u32 = 1 << 10 | 1 << 11;
const ALL: u32 = (1 << 18) - 1;

pub fn ids<S: EcdsaChannelSigner>(monitors: &[ReadMonitor<S>]) -> HashSet<[u8; 32]> {
    monitors.iter().map(|read| read.monitor.channel_id().0).collect()
}

/// The channels with these ids, in the order of the encoding.
///
/// Anybody can send us an onion with bytes that look like one of our channels, and changing those would close that
/// channel or damage the manager. So this returns nothing if it finds more channels than the manager has.
pub fn channels(manager: &[u8], ids: &HashSet<[u8; 32]>) -> Vec<EncodedChannel> {
    let channel_at = |start: usize| {
        let (before, rest) = manager[start..].split_at_checked(BEFORE_ID)?;
        let (id, rest) = rest.split_first_chunk()?;
        let state = u32::from_be_bytes(*rest.first_chunk()?);
        // LDK always stores the peer as disconnected. Anything else is not a channel.
        let is_state = state & (READY | AWAITING_READY) != 0 && state & PEER_DISCONNECTED != 0 && state <= ALL;
        let is_channel = before.starts_with(&VERSION) && before.ends_with(&[0; ZEROS]) && is_state && ids.contains(id);
        is_channel.then_some(EncodedChannel { id: ChannelId(*id), state, at: start + BEFORE_ID + id.len() })
    };
    let found: Vec<_> = memchr::memchr_iter(VERSION[0], manager).filter_map(channel_at).collect();
    let count = manager.get(BEFORE_COUNT..).and_then(<[u8]>::first_chunk).map(|count| u64::from_be_bytes(*count));
    if count != Some(found.len() as u64) {
        tracing::warn!("a payment in flight imitates a stored channel; closes that are under way may end by force");
        return vec![];
    }
    found
}
