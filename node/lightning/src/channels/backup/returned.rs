//! Compares the backups that peers return with the database, to find channels that it has lost.

use std::{sync::Arc, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, queue::CommitQueue};
use holdfast_model::{ReadError, Reader};
use tokio::task::block_in_place;

use super::ChannelBackups;
use crate::peers::storage::{NAMESPACE, NamedEntry, PeerStorage};

/// How long to wait before asking an unavailable database again.
const RETRY: Duration = Duration::from_secs(1);

/// Keeps the returned entries of channels that the database does not have.
pub struct ReturnedBackups {
    pub storage: Arc<PeerStorage>,
    /// Reads from the primary, because a standby may lag.
    pub reader: Arc<dyn Reader>,
    pub queue: Arc<CommitQueue>,
    pub kv: Arc<BufferedKv>,
    pub backups: Arc<ChannelBackups>,
}

impl ReturnedBackups {
    /// Checks whatever peers return, until dropped.
    pub async fn run(self) {
        loop {
            for (peer, channels) in self.storage.next_returned().await {
                self.check(&peer, channels).await;
            }
        }
    }

    async fn check(&self, peer: &PublicKey, channels: Vec<NamedEntry>) {
        let with_peer =
            |(id, entry): &NamedEntry| Some((id.0, entry.counterparty.parse::<PublicKey>().ok()?.serialize()));
        let named: Vec<_> = channels.iter().filter_map(with_peer).collect();
        // The database also knows channels that closed long ago, so an old backup raises no false alarm.
        let known = loop {
            match self.reader.known_channels(&named).await {
                Ok(known) => break known,
                // The outage is logged elsewhere.
                Err(ReadError::Unavailable(_)) => tokio::time::sleep(RETRY).await,
                Err(error) => {
                    tracing::error!(%error, %peer, "cannot look up the channels of a returned backup; the peer keeps it");
                    return;
                }
            }
        };
        let lost = channels.into_iter().filter(|(id, _)| !known.contains(&id.0)).collect();
        let kept = block_in_place(|| {
            self.queue.with_state(|locked| {
                let kept = self.keep(lost);
                if !kept.is_empty() {
                    self.backups.refresh(locked);
                }
                kept
            })
        });
        if !kept.is_empty() {
            tracing::warn!(
                %peer,
                channels = kept.join(" "),
                "a peer returned our backup, and it names channels that this database does not know: \
                 `holdfast channel-backup export` shows them, see docs/how-to/recover.md"
            );
        }
        // The peer's copy may be replaced only once the entries are durable. If the commit loop has ended, nothing is
        // sent anyway.
        if self.queue.committed().await {
            self.storage.checked(peer);
        }
    }

    /// Writes new entries of lost channels, and returns the channels' ids.
    fn keep(&self, lost: Vec<NamedEntry>) -> Vec<String> {
        let mut kept = Vec::new();
        for (id, entry) in lost {
            let name = hex::encode(id.0);
            // Another peer may have returned it meanwhile, or the channel may have been opened.
            let is_kept = self.kv.get(NAMESPACE, &name).is_some();
            if is_kept || self.backups.knows(&id, &entry) || self.backups.is_recovered(&name) {
                continue;
            }
            match serde_json::to_vec(&entry) {
                Ok(bytes) => {
                    self.kv.put(NAMESPACE, &name, bytes);
                    kept.push(name);
                }
                Err(error) => tracing::error!(%error, channel = name, "cannot encode a returned entry"),
            }
        }
        kept
    }
}
