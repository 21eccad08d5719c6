//! Loads channels that were closing as open, so that they close again as soon as their peer is back.
//!
//! When LDK 0.2 restarts, it forgets two things about a closing channel: how to fail HTLCs back through it, and that
//! the peer still owes a `commitment_signed`. Either turns a cooperative close into a force-close. For an open channel,
//! it forgets neither. So this clears the two shutdown flags in the stored manager before LDK reads it, and records
//! that the channel was closing ([`CloseRecords`]). The peers' gate sends `shutdown` again when the peer resumes the
//! channel.

use std::collections::HashSet;

use lightning::{ln::types::ChannelId, sign::ecdsa::EcdsaChannelSigner};

use super::{
    encoded::{self, EncodedChannel, SHUTDOWN},
    monitors::ReadMonitor,
};
use crate::commit::queue::CommitQueue;

#[cfg(doc)]
use crate::commit::close_records::CloseRecords;

/// Clears the shutdown flags of every channel in the encoded `manager` and records those channels as closing.
pub fn reopen_closing<S: EcdsaChannelSigner>(queue: &CommitQueue, manager: &mut [u8], monitors: &[ReadMonitor<S>]) {
    for channel in clear_shutdown(manager, &encoded::ids(monitors)) {
        tracing::info!(%channel, "this channel was closing; closing it again when its peer is back");
        queue.begin_close(channel, None);
    }
}

/// Returns the channels that had a flag to clear.
fn clear_shutdown(manager: &mut [u8], ids: &HashSet<[u8; 32]>) -> Vec<ChannelId> {
    let mut closing = Vec::new();
    for EncodedChannel { id, state, at } in encoded::channels(manager, ids) {
        if state & SHUTDOWN != 0 {
            manager[at..at + 4].copy_from_slice(&(state & !SHUTDOWN).to_be_bytes());
            closing.push(id);
        }
    }
    closing
}

#[cfg(test)]
mod tests {
    use super::{
        encoded::{BEFORE_COUNT, PEER_DISCONNECTED, READY, USER_ID, VERSION, ZEROS},
        *,
    };

    const OPEN: u32 = READY | PEER_DISCONNECTED;

    fn channel(id: [u8; 32], state: u32) -> Vec<u8> {
        [&VERSION[..], &[7; USER_ID], &[0; ZEROS], &id, &state.to_be_bytes()].concat()
    }

    fn manager(channels: &[Vec<u8>], rest: &[u8]) -> Vec<u8> {
        [&[1; BEFORE_COUNT][..], &(channels.len() as u64).to_be_bytes(), &channels.concat(), rest].concat()
    }

    #[test]
    fn an_onion_that_looks_like_a_channel_closes_nothing() {
        let stored = manager(&[channel([1; 32], OPEN)], &channel([1; 32], OPEN | SHUTDOWN));
        let mut loaded = stored.clone();
        assert!(clear_shutdown(&mut loaded, &HashSet::from([[1; 32]])).is_empty());
        assert_eq!(loaded, stored);
    }

    #[test]
    fn only_closing_channels_are_changed() {
        let (open, closing, other) = ([1; 32], [2; 32], [3; 32]);
        let known = HashSet::from([open, closing]);
        let encode = |flags| {
            // The same id elsewhere is not the channel.
            let elsewhere = [&[0; ZEROS][..], &closing, &(OPEN | SHUTDOWN).to_be_bytes()].concat();
            let rest = [elsewhere, channel(other, OPEN | SHUTDOWN)].concat();
            manager(&[channel(open, OPEN), channel(closing, OPEN | flags)], &rest)
        };
        for flags in [1 << 10, 1 << 11, SHUTDOWN] {
            let mut manager = encode(flags);
            assert_eq!(clear_shutdown(&mut manager, &known), [ChannelId(closing)]);
            assert_eq!(manager, encode(0));
            assert!(clear_shutdown(&mut manager, &known).is_empty());
        }
    }

    #[test]
    fn a_truncated_manager_is_left_alone() {
        let whole = manager(&[channel([0; 32], OPEN | SHUTDOWN)], &[]);
        for length in 0..whole.len() {
            assert!(clear_shutdown(&mut whole[..length].to_vec(), &HashSet::from([[0; 32]])).is_empty());
        }
        assert_eq!(clear_shutdown(&mut whole.clone(), &HashSet::from([[0; 32]])).len(), 1);
    }
}
