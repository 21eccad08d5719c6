//! A checkpoint names a block up to which a channel's funding is unspent. It replaces the full write of a large monitor:
//! the next leader moves the stored monitor to that block, and replays only the later ones.
//!
//! It is a fact about the chain, so it stays true after a reorganisation or a restore. Without it, the replay is longer.

use bitcoin::{BlockHash, hashes::Hash};
use holdfast_model::{KvKey, KvWrite};
use lightning::{
    chain::channelmonitor::{Balance, ChannelMonitor},
    ln::types::ChannelId,
    sign::ecdsa::EcdsaChannelSigner,
};

use super::{kv::BufferedKv, stored};

const NAMESPACE: &str = "monitor-checkpoints";

/// Whether the monitor has seen no spend of its funding, and attempts none.
pub fn is_open<S: EcdsaChannelSigner>(monitor: &ChannelMonitor<S>) -> bool {
    let is_unspent = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
    !monitor.has_pending_claims() && monitor.get_claimable_balances().iter().any(is_unspent)
}

pub fn read(kv: &BufferedKv, channel: ChannelId) -> Option<BlockHash> {
    stored::read_or_skip(kv, NAMESPACE, &key(channel).key, |bytes| BlockHash::from_slice(bytes).ok())
}

pub(super) fn put(channel: ChannelId, block: BlockHash) -> KvWrite {
    KvWrite::Put { key: key(channel), value: block.to_byte_array().to_vec() }
}

pub(super) fn remove(channel: ChannelId) -> KvWrite {
    KvWrite::Remove { key: key(channel) }
}

fn key(channel: ChannelId) -> KvKey {
    KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: hex::encode(channel.0) }
}
