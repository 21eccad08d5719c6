//! Limits how much of our balance a peer can burn as fees, by publishing an old commitment.
//!
//! The funder of a channel chooses the commitment's fee rate, and pays that fee. For example, a peer that has funded
//! 1,000,000 sat has us sign a commitment with a fee of 600,000 sat. It lowers the rate, pays us 990,000 sat, and publishes
//! the old commitment. Our penalty takes all its outputs, but those hold only 400,000 sat.
//!
//! So our balance may exceed [the least penalty](holdfast_commit::penalties) by at most 75,000 sat. Incoming HTLCs
//! beyond that fail, and pending ones count as paid. In the example, the peer can pay us 475,000 sat. A later commitment
//! adds only its dust, because the peer must pay its fee from the balance that it has left.
//!
//! Refusing the fee rate instead would close the channels of honest peers in a fee spike. This limit closes none, but the
//! rest of an honest peer's balance can be stranded until the channel closes.
//!
//! An HTLC is checked once, before it is forwarded, held or claimed. After that, somebody may have been paid for it.

use std::collections::BTreeSet;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::queue::CommitQueue;
use holdfast_gossip::first_hop::commitment_fee::{has_anchors, htlc_count, least_kept_msat};
use holdfast_lightning::{channels::fee_bumper::ANCHOR_SAT, ldk::ChainMonitor};
use lightning::{
    chain::channelmonitor::Balance,
    ln::{channel_state::ChannelDetails, types::ChannelId},
};

/// A commitment with anchors and 128 HTLCs burns 57,850 sat at 10 sat/vB, which is the most that LND chooses by default.
const MAX_BURN_SAT: u64 = 75_000;

/// Decides how much more a peer may pay us in a channel that it has funded.
pub struct BurnLimit {
    /// The operator trusts these peers not to publish an old commitment.
    exempt: BTreeSet<PublicKey>,
}

/// A channel in which the peer has more than we accept from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StrandedBalance {
    pub channel: [u8; 32],
    /// How much more the peer can pay us.
    pub receivable_sat: u64,
    /// How much it could pay beyond that, without the limit.
    pub stranded_sat: u64,
}

impl BurnLimit {
    pub fn new(exempt: BTreeSet<PublicKey>) -> Self {
        Self { exempt }
    }

    /// Whether the pending HTLCs of an open channel take it beyond the limit.
    pub(crate) fn is_exceeded(&self, queue: &CommitQueue, channel: &ChannelDetails) -> bool {
        self.max_balance_of(queue, channel).is_some_and(|max_sat| listed_balance_sat(channel) > max_sat)
    }

    /// Like [`Self::is_exceeded`], but also for a channel that has closed. Until a block has the close, the peer can still
    /// publish an old commitment.
    pub(crate) fn is_exceeded_in(&self, queue: &CommitQueue, monitors: &ChainMonitor, channel: ChannelId) -> bool {
        let Ok(monitor) = monitors.get_monitor(channel) else { return false };
        let Some(max_sat) = self.max_balance_sat(queue, &channel, &monitor.get_counterparty_node_id()) else {
            return false;
        };
        monitored_balance_sat(&monitor.get_claimable_balances()).is_some_and(|sat| sat > max_sat)
    }

    /// Returns `None` if the peer can pay us all that the channel itself allows.
    pub fn stranded(&self, queue: &CommitQueue, channel: &ChannelDetails) -> Option<StrandedBalance> {
        let receivable_sat = self.max_balance_of(queue, channel)?.saturating_sub(listed_balance_sat(channel));
        let payable_msat = channel.inbound_capacity_msat.saturating_sub(least_kept_msat(channel, htlc_count(channel)));
        let stranded_sat = (payable_msat / 1000).saturating_sub(receivable_sat);
        (stranded_sat > 0).then_some(StrandedBalance { channel: channel.channel_id.0, receivable_sat, stranded_sat })
    }

    /// Whether a payer could run into the limit with this amount. An invoice does not name such a channel.
    pub(crate) fn may_refuse(&self, queue: &CommitQueue, channel: &ChannelDetails, amount_msat: Option<u64>) -> bool {
        self.stranded(queue, channel).is_some_and(|limited| limited.receivable_sat * 1000 < amount_msat.unwrap_or(1))
    }

    fn max_balance_of(&self, queue: &CommitQueue, channel: &ChannelDetails) -> Option<u64> {
        if channel.is_outbound {
            return None;
        }
        self.max_balance_sat(queue, &channel.channel_id, &channel.counterparty.node_id)
    }

    /// The most that we let ourselves own in a channel that this peer has funded. `None` if there is no limit.
    fn max_balance_sat(&self, queue: &CommitQueue, channel: &ChannelId, peer: &PublicKey) -> Option<u64> {
        if self.exempt.contains(peer) {
            return None;
        }
        Some(queue.least_penalties.sat(channel)?.saturating_add(MAX_BURN_SAT))
    }
}

/// Our balance with all pending HTLCs, in a channel that the peer has funded. LDK lists the peer's balance without its
/// reserve and the anchors.
fn listed_balance_sat(channel: &ChannelDetails) -> u64 {
    let anchors_sat = if has_anchors(channel) { 2 * ANCHOR_SAT } else { 0 };
    let kept_sat = channel.counterparty.unspendable_punishment_reserve + anchors_sat;
    channel.channel_value_satoshis.saturating_sub(channel.inbound_capacity_msat.div_ceil(1000) + kept_sat)
}

/// Our balance with all pending HTLCs, in our newest commitment. `None` if we have funded the channel, or if a block has its
/// close.
fn monitored_balance_sat(balances: &[Balance]) -> Option<u64> {
    let mut settled_sat = None;
    let mut htlcs_sat = 0;
    for balance in balances {
        match balance {
            Balance::ClaimableOnChannelClose {
                balance_candidates,
                confirmed_balance_candidate_index,
                outbound_payment_htlc_rounded_msat: sent,
                outbound_forwarded_htlc_rounded_msat: forwarded,
                inbound_claiming_htlc_rounded_msat: claimed,
                inbound_htlc_rounded_msat: offered,
            } => {
                let ours = balance_candidates.get(*confirmed_balance_candidate_index)?;
                // LDK reports the commitment's fee only to the funder.
                settled_sat = (ours.transaction_fee_satoshis == 0).then_some(ours.amount_satoshis);
                htlcs_sat += (sent + forwarded + claimed + offered) / 1000;
            }
            Balance::MaybePreimageClaimableHTLC { amount_satoshis, .. }
            | Balance::MaybeTimeoutClaimableHTLC { amount_satoshis, .. } => htlcs_sat += amount_satoshis,
            _ => {}
        }
    }
    Some(settled_sat? + htlcs_sat)
}
