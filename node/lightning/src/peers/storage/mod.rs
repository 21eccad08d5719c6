//! Our encrypted channel backup, which peers keep for us (BOLT 1's `peer_storage`).
//!
//! The backup holds [entries](entry) without channel state, so a peer that returns an old one does no harm. Nothing is
//! restored from it automatically: entries of channels that the database does not know are kept beside the backup, and
//! logged.
//!
//! LDK's own peer storage is unfinished in 0.2, and not used. It holds state, and stops the process if a peer returns
//! a newer one.

mod blob;
mod book;
pub mod entry;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::queue::{CommitLock, CommitQueue};
use lightning::{
    ln::{
        msgs::{self, BaseMessageHandler, Init, MessageSendEvent, SendOnlyMessageHandler},
        types::ChannelId,
    },
    sign::PeerStorageKey,
    types::features::{InitFeatures, NodeFeatures},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use self::{
    blob::{Channel, Seal},
    book::{Book, Content},
    entry::BackupEntry,
};
pub use blob::NamedEntry;

/// The namespace of entries that a peer returned and the database did not have, by channel id in hex.
pub const NAMESPACE: &str = "channel-backup-returned";

/// Sends the backup to peers, and reads what they return.
pub struct PeerStorage {
    queue: Arc<CommitQueue>,
    seal: Seal,
    /// Whether peers get our backup. We read returned backups either way.
    sends: bool,
    book: Mutex<Book>,
    /// Notified when a peer has returned entries that must be looked up.
    returned: Notify,
    unreadable: Unreadables,
}

impl PeerStorage {
    pub fn new(key: &PeerStorageKey, node_id: PublicKey, queue: Arc<CommitQueue>, sends: bool) -> Self {
        let (book, returned, unreadable) = Default::default();
        Self { queue, seal: Seal::new(key, node_id), sends, book, returned, unreadable }
    }

    /// Sets the content of the backup as of the next commit, and the `peers` with an open channel. Call it after the writes
    /// were pushed.
    pub fn changed(&self, _: &CommitLock<'_>, channels: &BTreeMap<ChannelId, BackupEntry>, peers: BTreeSet<PublicKey>) {
        let channels = channels.iter().filter_map(|(id, entry)| Channel::of(*id, entry)).collect();
        self.book().changed(Content { channels, peers }, self.queue.next_commit());
    }

    /// Notes that a peer resumes a channel. If it keeps a backup of ours, it has returned that by now.
    pub fn heard(&self, peer: &PublicKey) {
        self.book().heard(peer);
    }

    /// Reads the data that a peer returned. No input can make this fail.
    pub fn returned(&self, peer: &PublicKey, blob: &[u8]) {
        let mut book = self.book();
        if !book.expects(peer) {
            tracing::debug!(%peer, "ignored a second backup from a peer");
            return;
        }
        let opened = self.seal.open(peer, blob).and_then(|content| Ok((content.channels(peer)?, content)));
        match opened {
            Ok((channels, content)) => {
                tracing::debug!(%peer, channels = channels.len(), "a peer returned our backup");
                if book.gave_back(peer, content, channels) {
                    self.returned.notify_one();
                }
            }
            Err(why) => {
                book.gave_unreadable(peer);
                self.unreadable.log(peer, &why);
            }
        }
    }

    /// Waits until peers have returned entries that the database may not have, and returns those.
    pub(crate) async fn next_returned(&self) -> Vec<(PublicKey, Vec<NamedEntry>)> {
        self.returned.notified().await;
        self.book().take_unknown()
    }

    /// Notes that everything useful that `peer` returned is durable, so the peer may get a new backup.
    pub fn checked(&self, peer: &PublicKey) {
        self.book().checked(peer);
    }

    /// Whether a connected peer holds our backup.
    pub(crate) fn is_held_by(&self, peer: &PublicKey) -> bool {
        self.book().is_held_by(peer)
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock()
    }
}

impl BaseMessageHandler for PeerStorage {
    fn get_and_clear_pending_msg_events(&self) -> Vec<MessageSendEvent> {
        let due = self.book().due(self.queue.commits(), Instant::now());
        let send = |(node_id, content)| {
            let mut nonce = [0; 24];
            getrandom::fill(&mut nonce).ok()?;
            tracing::debug!(peer = %node_id, "sent our backup to a peer");
            let data = self.seal.seal(&node_id, &content, nonce);
            Some(MessageSendEvent::SendPeerStorage { node_id, msg: msgs::PeerStorage { data } })
        };
        due.into_iter().filter_map(send).collect()
    }

    fn peer_connected(&self, their_node_id: PublicKey, init: &Init, _inbound: bool) -> Result<(), ()> {
        let keeps = self.sends && init.features.supports_provide_storage();
        self.book().connected(their_node_id, keeps, Instant::now());
        Ok(())
    }

    fn peer_disconnected(&self, their_node_id: PublicKey) {
        self.book().disconnected(&their_node_id);
    }

    fn provided_node_features(&self) -> NodeFeatures {
        NodeFeatures::empty()
    }

    fn provided_init_features(&self, _their_node_id: PublicKey) -> InitFeatures {
        InitFeatures::empty()
    }
}

impl SendOnlyMessageHandler for PeerStorage {}

/// Logs returned blobs that are not our backup, at most once a minute.
#[derive(Default)]
struct Unreadables {
    unlogged: AtomicU64,
    logged: Mutex<Option<Instant>>,
}

impl Unreadables {
    fn log(&self, peer: &PublicKey, why: &blob::Unreadable) {
        self.unlogged.fetch_add(1, Ordering::Relaxed);
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed().as_secs() >= 60) {
            *logged = Some(Instant::now());
            let times = self.unlogged.swap(0, Ordering::Relaxed);
            tracing::info!(last = %peer, %why, times, "ignored returned data that is not our backup");
        }
    }
}

#[cfg(test)]
mod tests;
