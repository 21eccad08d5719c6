//! One connection to a peer, as the leader sees it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_wire::{Mailbox, bolt8::MAX_MESSAGE};
use lightning::ln::msgs::Init;
use tokio_util::sync::CancellationToken;

/// With this many unsent bytes, we hang up. LDK retransmits the messages that matter on the next connection.
const MAX_UNSENT: usize = 16 << 20;
/// Two connections in opposite directions within this time mean that both sides have dialed simultaneously.
const AT_ONCE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    pub node_id: PublicKey,
    /// As `host:port`.
    pub address: String,
    pub inbound: bool,
    /// The name of the front that holds the socket.
    pub front: String,
}

pub struct Connection {
    pub peer: PeerInfo,
    pub init: Init,
    pub unsent: Mailbox,
    /// Once this is cancelled, no further message of the connection reaches LDK.
    pub ended: CancellationToken,
    /// Whether LDK knows of the connection, or is about to.
    pub introduced: AtomicBool,
    since: Instant,
}

impl Connection {
    pub fn new(peer: PeerInfo, init: Init, ended: CancellationToken) -> Self {
        Self { peer, init, unsent: Mailbox::default(), ended, introduced: false.into(), since: Instant::now() }
    }

    pub fn is_open(&self) -> bool {
        !self.ended.is_cancelled()
    }

    pub fn is_introduced(&self) -> bool {
        self.introduced.load(Ordering::SeqCst)
    }

    pub fn send(&self, messages: Vec<Vec<u8>>) {
        if self.unsent.bytes() > MAX_UNSENT || messages.iter().any(|message| message.len() > MAX_MESSAGE) {
            return self.hang_up("cannot send to the peer");
        }
        self.unsent.push(messages);
    }

    /// Ends the connection. Queued messages are still sent.
    pub fn hang_up(&self, why: &str) {
        if self.is_open() {
            tracing::debug!(peer = %self.peer.node_id, front = self.peer.front, why, "a connection ends");
        }
        self.unsent.close();
        self.ended.cancel();
    }

    /// Whether to keep this connection although the peer has a `newer` one. Usually the older one is dead. But if both
    /// sides dialed simultaneously, both must keep the same connection: the one that the smaller node id dialed.
    pub fn outranks(&self, newer: &PeerInfo, us: &PublicKey) -> bool {
        let they_are_smaller = self.peer.node_id.serialize() < us.serialize();
        self.since.elapsed() < AT_ONCE && self.peer.inbound != newer.inbound && self.peer.inbound == they_are_smaller
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use lightning::types::features::InitFeatures;

    use super::*;

    fn connection(node_id: PublicKey, inbound: bool) -> Connection {
        let peer = PeerInfo { node_id, address: String::new(), inbound, front: String::new() };
        let init = Init { features: InitFeatures::empty(), networks: None, remote_network_address: None };
        Connection::new(peer, init, CancellationToken::new())
    }

    #[test]
    fn after_simultaneous_dials_both_sides_keep_the_one_of_the_smaller_id() {
        let mut ids = [1, 2].map(|byte| SecretKey::from_slice(&[byte; 32]).unwrap().public_key(&Secp256k1::new()));
        ids.sort_by_key(PublicKey::serialize);
        let [smaller, larger] = ids;
        for (us, them, keeps_inbound) in [(smaller, larger, false), (larger, smaller, true)] {
            let (mut kept, other) = (connection(them, keeps_inbound), connection(them, !keeps_inbound));
            assert!(kept.outranks(&other.peer, &us) && !other.outranks(&kept.peer, &us));
            assert!(!kept.outranks(&kept.peer, &us), "a second dial of the same side replaces the first");
            kept.since -= AT_ONCE;
            assert!(!kept.outranks(&other.peer, &us), "an older connection is taken for dead");
        }
    }
}
