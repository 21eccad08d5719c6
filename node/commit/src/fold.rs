//! Makes a large monitor's full encoding from the stored one, because payments would wait while LDK encodes its own.
//!
//! The copy takes the steps that the next leader would take: the stored updates, then the [checkpoint](super::checkpoints).

use bitcoin::{BlockHash, Transaction, block::Header};
use holdfast_encoding::update::is_off_chain;
use holdfast_model::LoadedMonitor;
use lightning::{
    chain::{
        chaininterface::{BroadcasterInterface, ConfirmationTarget, FEERATE_FLOOR_SATS_PER_KW, FeeEstimator},
        channelmonitor::{ChannelMonitor, ChannelMonitorUpdate},
    },
    sign::{InMemorySigner, KeysManager},
    util::{
        logger::{Logger, Record},
        ser::{Readable, ReadableArgs},
    },
};

use super::{checkpoints::is_open, encode::encode_monitor};

/// `stored` must have seen its funding. `None` unless its updates end at `update_id`, and the channel stays open.
pub(super) fn fold(stored: LoadedMonitor, update_id: u64, checkpoint: Option<(Header, u32)>) -> Option<Vec<u8>> {
    let LoadedMonitor { full, updates, .. } = stored;
    let (copy, about) = (read_copy(&full)?, full.len());
    drop(full);
    for (id, bytes) in updates {
        if id <= copy.get_latest_update_id() {
            continue;
        }
        let update = ChannelMonitorUpdate::read(&mut bytes.as_slice()).ok()?;
        if update.update_id != copy.get_latest_update_id() + 1 || !is_off_chain(&bytes) {
            return None;
        }
        copy.update_monitor(&update, &&Inert, &&Inert, &&Inert).ok()?;
    }
    if let Some((header, height)) = checkpoint.filter(|(_, height)| *height > copy.current_best_block().height) {
        copy.block_connected(&header, &[], height, &Inert, &Inert, &&Inert);
    }
    let is_quiet = is_open(&copy) && copy.get_and_clear_pending_monitor_events().is_empty();
    (is_quiet && copy.get_latest_update_id() == update_id).then(|| encode_monitor(&copy, about))
}

pub(super) fn read_copy(mut bytes: &[u8]) -> Option<ChannelMonitor<InMemorySigner>> {
    // These are not the node's keys. LDK encodes no signer, and uses it only to close the channel, which discards the copy.
    let keys = KeysManager::new(&[0; 32], 0, 0, true);
    <(BlockHash, ChannelMonitor<_>)>::read(&mut bytes, (&keys, &keys)).ok().map(|(_, copy)| copy)
}

/// Keeps the copy from having any effect.
struct Inert;

impl BroadcasterInterface for Inert {
    fn broadcast_transactions(&self, _: &[&Transaction]) {}
}

impl FeeEstimator for Inert {
    fn get_est_sat_per_1000_weight(&self, _: ConfirmationTarget) -> u32 {
        FEERATE_FLOOR_SATS_PER_KW
    }
}

impl Logger for Inert {
    fn log(&self, _: Record) {}
}
