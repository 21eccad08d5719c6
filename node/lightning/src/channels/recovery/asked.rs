//! Remembers which peers were told that we have lost our channel with them.

use std::collections::{HashMap, HashSet};

use bitcoin::secp256k1::PublicKey;
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};

/// Remembers only channels that are being recovered. Otherwise, a peer could fill our memory.
#[derive(Default)]
pub struct Asked(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    recovering: HashMap<ChannelId, PublicKey>,
    asked: HashSet<ChannelId>,
}

impl Asked {
    /// Notes that a peer resumed a channel that the database does not have, and that LDK tells it so.
    pub fn told(&self, peer: &PublicKey, channel: &ChannelId) {
        let mut inner = self.inner();
        if inner.recovering.get(channel) == Some(peer) && inner.asked.insert(*channel) {
            tracing::info!(%channel, %peer, "told the peer that we have lost the channel: it should close the channel now");
        }
    }

    pub(crate) fn recovers(&self, channel: ChannelId, peer: PublicKey) {
        self.inner().recovering.insert(channel, peer);
    }

    pub fn closed(&self, channel: &ChannelId) {
        let mut inner = self.inner();
        inner.recovering.remove(channel);
        inner.asked.remove(channel);
    }

    pub fn is_recovering(&self, channel: &ChannelId) -> bool {
        self.inner().recovering.contains_key(channel)
    }

    pub(crate) fn was_asked(&self, channel: &ChannelId) -> bool {
        self.inner().asked.contains(channel)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_channels_own_peer_is_remembered_as_asked() {
        let key = |byte: u8| {
            let secret = bitcoin::secp256k1::SecretKey::from_slice(&[byte; 32]).unwrap();
            secret.public_key(&bitcoin::secp256k1::Secp256k1::new())
        };
        let (channel, other) = (ChannelId([1; 32]), ChannelId([2; 32]));
        let asked = Asked::default();
        asked.recovers(channel, key(1));
        asked.told(&key(2), &channel);
        asked.told(&key(1), &other);
        assert!(!asked.was_asked(&channel) && !asked.was_asked(&other));
        asked.told(&key(1), &channel);
        assert!(asked.was_asked(&channel));
        asked.closed(&channel);
        assert!(!asked.was_asked(&channel));
    }
}
