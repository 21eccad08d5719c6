//! What the loops of one connection share.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use holdfast_proto::front::v1;
use holdfast_wire::Mailbox;
use tokio::sync::Notify;

#[derive(Default)]
pub struct State {
    /// Who the peer is, and the ticket that proves it to the next leader.
    pub peer: v1::Resume,
    /// The peer's first message.
    pub init: Vec<u8>,
    pub to_leader: Mailbox,
    pub to_peer: Mailbox,
    /// The peer's gossip queries and filters.
    pub queries: Mailbox,
    /// Whether a message about a channel has gone to or come from a leader. The connection then ends with that leader.
    pub bound: AtomicBool,
    /// Set by each message from the peer.
    pub heard: AtomicBool,
    /// Set by each message to or from the leader.
    pub relayed: AtomicBool,
    /// Whether we have dialed the peer, or have a channel with it.
    pub known: AtomicBool,
    /// Notified once, when that becomes so.
    pub became_known: Notify,
}

impl State {
    /// Anybody can be a stranger, any number of times. So strangers get tight limits, and we do not ask them for gossip.
    pub fn is_stranger(&self) -> bool {
        !self.known.load(Relaxed)
    }

    pub fn set_known(&self) {
        if !self.known.swap(true, Relaxed) {
            self.became_known.notify_one();
        }
    }
}
