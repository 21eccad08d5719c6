//! Finds payments that only a takeover can fail.
//!
//! A payment can enter a channel just after a block has closed it. Its monitor has already failed the HTLCs that the
//! commitment lacks, and LDK 0.2 notices the new one only when it loads. A timer must not fail such a payment, because it
//! cannot know that no HTLC is out. So the doctor advises a handover.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_lightning::ldk::{ChainMonitor, ChannelManager};
use lightning::{
    chain::channelmonitor::{ANTI_REORG_DELAY, Balance},
    ln::{channel_state::ChannelDetails, channelmanager::RecentPaymentDetails},
    types::payment::PaymentHash,
};
use parking_lot::Mutex;

/// An HTLC that has ended on chain keeps its payment pending until that is final. This leaves as many blocks to spare.
const STUCK_BLOCKS: u32 = 2 * ANTI_REORG_DELAY;

/// For each pending payment without an HTLC, the height at which it was first seen so.
#[derive(Default)]
pub(crate) struct StuckPayments(Mutex<BTreeMap<PaymentHash, u32>>);

impl StuckPayments {
    /// Returns those that an earlier call has found without an HTLC too, [`STUCK_BLOCKS`] ago.
    pub(super) fn find(&self, manager: &ChannelManager, monitors: &ChainMonitor) -> Vec<PaymentHash> {
        let (height, found) = (manager.current_best_block().height, without_htlc(manager, monitors));
        let mut since = self.0.lock();
        since.retain(|hash, _| found.contains(hash));
        found.into_iter().filter(|hash| *since.entry(*hash).or_insert(height) + STUCK_BLOCKS <= height).collect()
    }
}

fn without_htlc(manager: &ChannelManager, monitors: &ChainMonitor) -> BTreeSet<PaymentHash> {
    let unended = |payment| match payment {
        RecentPaymentDetails::Pending { payment_hash, .. } | RecentPaymentDetails::Abandoned { payment_hash, .. } => {
            Some(payment_hash)
        }
        _ => None,
    };
    let mut payments: BTreeSet<_> = manager.list_recent_payments().into_iter().filter_map(unended).collect();
    if payments.is_empty() {
        return payments;
    }
    let open = manager.list_channels();
    for htlc in open.iter().flat_map(|channel| &channel.pending_outbound_htlcs) {
        payments.remove(&htlc.payment_hash);
    }
    if payments.is_empty() {
        return payments;
    }
    let open: Vec<&ChannelDetails> = open.iter().collect();
    for balance in monitors.get_claimable_balances(&open) {
        match balance {
            Balance::MaybeTimeoutClaimableHTLC { payment_hash, .. } => _ = payments.remove(&payment_hash),
            // HTLCs that are too small for an output wait for this commitment, and LDK does not name their payments.
            Balance::ClaimableOnChannelClose { outbound_payment_htlc_rounded_msat: 1.., .. } => payments.clear(),
            _ => {}
        }
    }
    payments
}
