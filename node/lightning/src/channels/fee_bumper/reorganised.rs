//! Keeps a force-close going through a reorganisation.
//!
//! LDK 0.2 forgets each claim that began in a block that is undone, even the claim of the funding output: if an HTLC's
//! deadline began it, or if six blocks are undone. Nothing would broadcast our commitment again, or raise its fee.

use std::ops::Deref;

use lightning::{
    chain::{
        BestBlock,
        chaininterface::{BroadcasterInterface, FeeEstimator},
        channelmonitor::{Balance, ChannelMonitor},
    },
    sign::ecdsa::EcdsaChannelSigner,
    util::logger::Logger,
};

/// Whether LDK is trying to get our commitment into a block.
pub fn is_closing<S: EcdsaChannelSigner>(monitor: &ChannelMonitor<S>) -> bool {
    let is_unconfirmed = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
    monitor.has_pending_claims() && monitor.get_claimable_balances().iter().any(is_unconfirmed)
}

/// Undoes the monitor's blocks above `fork`.
pub fn disconnect<S: EcdsaChannelSigner>(
    monitor: &ChannelMonitor<S>,
    fork: BestBlock,
    broadcaster: &impl Deref<Target: BroadcasterInterface>,
    fees: &impl Deref<Target: FeeEstimator>,
    logger: &impl Deref<Target: Logger>,
) {
    // A channel that was funded while a block came or went can have a monitor without that block. LDK would panic.
    if monitor.current_best_block().height <= fork.height {
        return;
    }
    let was_closing = is_closing(monitor);
    monitor.blocks_disconnected(fork, &**broadcaster, &**fees, logger);
    if was_closing && !monitor.has_pending_claims() {
        monitor.broadcast_latest_holder_commitment_txn(broadcaster, fees, logger);
    }
}
