//! Reads from a closed channel's monitor which claimed HTLCs their payers have timed out on chain.
//!
//! We never fail an HTLC that we have claimed. So if the closing transaction has no output for it, it is in our balance, or
//! it is dust. Either way, the payer cannot get it back.

use bitcoin::hashes::{Hash, ripemd160};
use holdfast_commit::encode::encode_monitor;
use holdfast_encoding::EncodedMonitor;
use lightning::{
    chain::channelmonitor::{ANTI_REORG_DELAY, Balance, ChannelMonitor},
    sign::ecdsa::EcdsaChannelSigner,
};

/// A smaller output may cost more to claim than it is worth, so that neither side ever spends it. No payment waits for one.
const WORTH_CLAIMING_SAT: u64 = 1000;

pub(super) struct Timeouts {
    /// The payment hashes of the HTLCs that may still go to either side.
    undecided: Vec<[u8; 32]>,
    /// The RIPEMD-160 of the payment hash of each HTLC that has gone back.
    timed_out: Vec<[u8; 20]>,
}

impl Timeouts {
    /// Returns `None` while the funding is unspent, a penalty is under way, or a transaction of the close has fewer than six
    /// confirmations.
    pub(super) fn read<S: EcdsaChannelSigner>(monitor: &ChannelMonitor<S>) -> Option<Self> {
        let mut undecided = Vec::new();
        for balance in monitor.get_claimable_balances() {
            match balance {
                Balance::ClaimableOnChannelClose { .. } | Balance::CounterpartyRevokedOutputClaimable { .. } => {
                    return None;
                }
                Balance::ContentiousClaimable { payment_hash, amount_satoshis, .. }
                | Balance::MaybePreimageClaimableHTLC { payment_hash, amount_satoshis, .. } => {
                    undecided.extend((amount_satoshis >= WORTH_CLAIMING_SAT).then_some(payment_hash.0));
                }
                Balance::ClaimableAwaitingConfirmations { .. } | Balance::MaybeTimeoutClaimableHTLC { .. } => {}
            }
        }
        let tip = monitor.current_best_block().height;
        if monitor.get_relevant_txids().iter().any(|(_, height, _)| height + ANTI_REORG_DELAY > tip + 1) {
            return None;
        }
        let bytes = encode_monitor(monitor, 0);
        let encoded = EncodedMonitor::parse(&bytes)?;
        // A cooperative close has no HTLCs. In a commitment that is newer than the database, the monitor finds none.
        if encoded.has_unknown_close() {
            undecided.extend(encoded.commitments.incoming_hashes()?);
        }
        Some(Self { undecided, timed_out: encoded.timed_out_incoming()? })
    }

    /// Returns how many incoming HTLCs with this hash have gone back, or `None` if one still may.
    pub(super) fn count(&self, hash: &[u8; 32]) -> Option<usize> {
        if self.undecided.contains(hash) {
            return None;
        }
        let in_script = ripemd160::Hash::hash(hash).to_byte_array();
        Some(self.timed_out.iter().filter(|other| **other == in_script).count())
    }
}
