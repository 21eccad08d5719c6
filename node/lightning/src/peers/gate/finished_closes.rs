//! Cooperative closes that the peer has finished, but we have not.
//!
//! Such a peer holds the fully signed closing transaction, and answers as if it had never known the channel. If we
//! force-closed because of that, our commitment would compete with the closing transaction.

use std::collections::HashMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::close_records::CloseRecords;
use lightning::ln::types::ChannelId;
use parking_lot::Mutex;

use super::view::{ChannelView, ClosingState};

/// How many blocks we wait for the peer's closing transaction. No HTLC is pending in such a channel, so waiting costs only
/// time. After that, the peer must have lost its data.
pub const PATIENCE_BLOCKS: u32 = 432;

/// The channels that wait for their closing transaction, each with its peer and the height at which the wait began.
#[derive(Default)]
pub struct FinishedCloses(Mutex<HashMap<ChannelId, (PublicKey, u32)>>);

impl FinishedCloses {
    /// Whether to ignore that the peer does not know the channel, and wait for the chain.
    pub fn wait_for(
        &self,
        manager: &(impl ChannelView + ?Sized),
        records: &CloseRecords,
        (peer, channel): (&PublicKey, &ChannelId),
    ) -> bool {
        let negotiating = |peer: &PublicKey, channel: &ChannelId| match manager.closing_state(peer, channel) {
            ClosingState::Negotiating => true,
            // It was loaded as open, and is about to be closed again.
            ClosingState::Open | ClosingState::Initiated => {
                records.has_begun(channel) && manager.is_idle(peer, channel)
            }
            ClosingState::Unknown | ClosingState::Resolving => false,
        };
        let mut waiting = self.0.lock();
        waiting.retain(|channel, (peer, _)| negotiating(peer, channel));
        if !negotiating(peer, channel) {
            return false;
        }
        let height = manager.height();
        let (_, since) = *waiting.entry(*channel).or_insert((*peer, height));
        let is_patient = height.saturating_sub(since) < PATIENCE_BLOCKS;
        if is_patient {
            tracing::info!(%channel, "the peer has closed a channel that we were closing; waiting for the chain");
        }
        is_patient
    }

    #[cfg(test)]
    pub fn channels(&self) -> Vec<ChannelId> {
        self.0.lock().keys().copied().collect()
    }
}
