//! Looks in each peer's `channel_reestablish` for a proof that our state is old, over which LDK would panic.
//!
//! The message has the newest secret that we have released. If our state has not revoked that commitment, the peer could
//! take the whole channel as soon as we publish it.

use std::{collections::HashMap, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_lightning::ldk::{ChainMonitor, ChannelManager};
use holdfast_requests::restore::Restore;
use holdfast_signer_client::RemoteKeys;
use lightning::ln::{msgs::ChannelReestablish, types::ChannelId};
use parking_lot::{Mutex, MutexGuard};

use super::{resume::Resume, state::Core};

pub struct Proofs {
    keys: Arc<RemoteKeys>,
    restore: Arc<Restore>,
    manager: Arc<ChannelManager>,
    monitors: Arc<ChainMonitor>,
    /// The channels that this term has loaded. No other copy of the node knows the later ones.
    channels: Mutex<HashMap<ChannelId, Loaded>>,
}

#[derive(Clone, Copy)]
struct Loaded {
    keys_id: [u8; 32],
    is_lost: bool,
    /// The signers have released or judged the secrets up to this number.
    judged: Option<u64>,
    /// The number of our commitment in LDK when the peer connected. Absent if LDK had closed the channel before.
    current: Option<u64>,
}

impl Proofs {
    pub fn new(core: &Core, resume: &Resume, channel_keys: &[(ChannelId, [u8; 32])]) -> Self {
        let lost = resume.lost();
        let loaded = channel_keys.iter().map(|&(id, keys_id)| {
            (id, Loaded { keys_id, is_lost: lost.contains(&id), judged: resume.revoked(&id), current: None })
        });
        Self {
            keys: core.shared.keys.clone(),
            restore: core.restore.clone(),
            manager: core.manager.clone(),
            monitors: core.chain_monitor.clone(),
            channels: Mutex::new(loaded.collect()),
        }
    }

    /// Notes how far LDK has come, from our own `channel_reestablish`.
    pub fn saw_ours(&self, ours: &ChannelReestablish) {
        if let Some(channel) = self.channels().get_mut(&ours.channel_id) {
            channel.current = ours.next_local_commitment_number.checked_sub(1);
        }
    }

    /// Whether the peer proves that LDK's commitment is revoked. Blocks while the signer is unavailable.
    pub fn check(&self, peer: &PublicKey, theirs: &ChannelReestablish) -> bool {
        let id = theirs.channel_id;
        let is_theirs = self.monitors.get_monitor(id).is_ok_and(|monitor| monitor.get_counterparty_node_id() == *peer);
        let loaded = self.channels().get(&id).copied();
        let Some(channel) = loaded else { return false };
        if !is_theirs {
            return false;
        }
        let is_revoked = self.judge(channel, theirs);
        if is_revoked {
            tracing::error!(channel = %id, %peer, "the peer has proved that our state of this channel is old");
            self.restore.note_proof(id, channel.is_lost);
        }
        self.restore.heard(&id);
        is_revoked
    }

    /// Whether LDK would ask the peer to close a channel that it lacks, although a newer image may have it.
    pub fn may_be_in_newer_image(&self, peer: &PublicKey, id: &ChannelId) -> bool {
        (self.restore.is_listening() || self.restore.is_old_image())
            && self.manager.list_channels_with_counterparty(peer).iter().all(|open| open.channel_id != *id)
    }

    fn judge(&self, channel: Loaded, theirs: &ChannelReestablish) -> bool {
        let Some(number) = theirs.next_remote_commitment_number.checked_sub(1) else { return false };
        // If only the database lacks this secret, the channel is suspended already.
        if Some(number) <= channel.judged {
            return false;
        }
        let Some(signers) = self.keys.show_secret(channel.keys_id, number, &theirs.your_last_per_commitment_secret)
        else {
            return false;
        };
        self.restore.saw_old_copies(signers);
        self.channels().entry(theirs.channel_id).and_modify(|channel| channel.judged = Some(number));
        // The channel may have advanced since the peer connected, and a secret from that time must not stop the node (P9).
        let is_released = || self.keys.channel_state(channel.keys_id).is_ok_and(|it| Some(number) <= it.holder_revoked);
        channel.current.map_or(signers.held, |current| number >= current) && !is_released()
    }

    fn channels(&self) -> MutexGuard<'_, HashMap<ChannelId, Loaded>> {
        self.channels.lock()
    }
}
