//! Sizes the reserve: the coins that pay the fees if all channels with anchors have to be closed at once.

use std::collections::HashSet;

use bitcoin::Amount;
use holdfast_chain::MAX_FEE_RATE;
pub use holdfast_model::ReservePolicy;
use holdfast_wallet::Reserve;
use lightning::{
    chain::channelmonitor::Balance,
    ln::{channel_state::ChannelDetails, types::ChannelId},
};

use super::{fee_bumper::weights, unfunded::Unfunded};
use crate::ldk::{ChainMonitor, ChannelManager};

/// How well the wallet's confirmed coins cover the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReserveState {
    pub total_sat: u64,
    pub missing_sat: u64,
    /// The highest fee rate at which they pay for all channels with their HTLCs. `None` if no channel needs any.
    pub covered_sat_per_vb: Option<u32>,
}

/// The channels whose close the wallet may have to pay for.
pub struct Exposure {
    policy: ReservePolicy,
    channels: Vec<Exposed>,
}

#[derive(Clone, Copy, Debug)]
struct Exposed {
    /// No claim pays more than it is worth.
    worth_sat: u64,
    /// HTLCs with an output of their own.
    htlcs: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Its funding is unconfirmed, so it has no HTLCs yet.
    Opening,
    Open,
    /// Its commitment is unconfirmed.
    Closing,
    /// Only HTLCs are left.
    Closed,
}

impl Exposure {
    pub fn of(policy: ReservePolicy, manager: &ChannelManager, monitors: &ChainMonitor, unfunded: &Unfunded) -> Self {
        let open = manager.list_channels();
        let ids: HashSet<ChannelId> = open.iter().map(|channel| channel.channel_id).collect();
        let closed = monitors.list_monitors().into_iter().filter(|id| !ids.contains(id)).filter_map(|id| {
            let monitor = monitors.get_monitor(id).ok()?;
            let anchors = monitor.channel_type_features().requires_anchors_zero_fee_htlc_tx();
            Exposed::closed(&unfunded.left_in(&monitor)).filter(|_| anchors)
        });
        Self { policy, channels: open.iter().filter_map(Exposed::open).chain(closed).collect() }
    }

    /// Adds a channel that is about to be opened.
    pub(crate) fn with_new(mut self, capacity_sat: u64) -> Self {
        self.channels.push(Exposed { worth_sat: capacity_sat, htlcs: 0, stage: Stage::Opening });
        self
    }

    pub fn reserve(&self) -> Reserve {
        let rate = self.policy.fee_rate_sat_per_vb;
        let slots = u64::from(self.policy.htlcs_per_channel);
        let share = |channel: &Exposed| {
            // HTLCs in flight do not count, or peers could block withdrawals with them.
            let htlcs = if channel.takes_htlcs() { slots } else { channel.htlcs };
            self.policy.per_channel_sat.unwrap_or_else(|| channel.cost_sat(htlcs, rate))
        };
        let sum = |with_opening: bool| {
            let counted = self.channels.iter().filter(|channel| with_opening || channel.stage != Stage::Opening);
            Amount::from_sat(counted.map(share).fold(0, u64::saturating_add)).min(Amount::MAX_MONEY)
        };
        let total = sum(true);
        let least_coin = Amount::from_sat(2 * fee_sat(weights::COIN, rate)).min(total / 2);
        Reserve { total, confirmed: sum(false), least_coin }
    }

    /// `coins_sat` are the wallet's confirmed coins.
    pub fn state(&self, coins_sat: &[u64]) -> ReserveState {
        let Reserve { total, confirmed, least_coin } = self.reserve();
        let held_sat: u64 = coins_sat.iter().filter(|sat| **sat >= least_coin.to_sat()).sum();
        let missing_sat = confirmed.to_sat().saturating_sub(held_sat);
        ReserveState { total_sat: total.to_sat(), missing_sat, covered_sat_per_vb: self.covered_rate(coins_sat) }
    }

    fn covered_rate(&self, coins_sat: &[u64]) -> Option<u32> {
        let channels: Vec<_> = self.channels.iter().filter(|channel| channel.stage != Stage::Opening).collect();
        let mut coins = coins_sat.to_vec();
        coins.sort_unstable_by(|a, b| b.cmp(a));
        // The cost of a channel includes one coin. Each further coin pays for itself first.
        let (first, further) = coins.split_at(coins.len().min(channels.len()));
        let slots = u64::from(self.policy.htlcs_per_channel);
        let covers = |rate: &u32| {
            let htlcs =
                |channel: &Exposed| if channel.takes_htlcs() { channel.htlcs.max(slots) } else { channel.htlcs };
            let cost: u64 = channels.iter().map(|channel| channel.cost_sat(htlcs(channel), *rate)).sum();
            let further = further.iter().map(|sat| sat.saturating_sub(fee_sat(weights::COIN, *rate)));
            first.iter().copied().chain(further).sum::<u64>() >= cost
        };
        let rates: Vec<u32> = (1..=MAX_FEE_RATE / 250).collect();
        (!channels.is_empty()).then(|| rates.partition_point(covers).try_into().unwrap_or(u32::MAX))
    }
}

impl Exposed {
    fn open(channel: &ChannelDetails) -> Option<Self> {
        // A channel of ours has anchors unless the peer refuses them.
        let anchors = channel.channel_type.as_ref().is_none_or(|kind| kind.requires_anchors_zero_fee_htlc_tx());
        let is_funded = channel.is_channel_ready || channel.confirmations.is_some_and(|depth| depth > 0);
        let inbound = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.is_dust);
        let outbound = channel.pending_outbound_htlcs.iter().map(|htlc| htlc.is_dust);
        // Anybody can ask for a channel, and never fund it.
        (anchors && (is_funded || channel.is_outbound)).then(|| Self {
            worth_sat: channel.channel_value_satoshis,
            htlcs: inbound.chain(outbound).filter(|is_dust| !is_dust).count() as u64,
            stage: if is_funded { Stage::Open } else { Stage::Opening },
        })
    }

    fn closed(balances: &[Balance]) -> Option<Self> {
        let mut channel = Self { worth_sat: 0, htlcs: 0, stage: Stage::Closed };
        for balance in balances {
            match balance {
                Balance::ClaimableOnChannelClose { .. } => {
                    channel.stage = Stage::Closing;
                    channel.worth_sat += balance.claimable_amount_satoshis();
                }
                Balance::ContentiousClaimable { amount_satoshis, .. }
                | Balance::MaybeTimeoutClaimableHTLC { amount_satoshis, .. }
                | Balance::MaybePreimageClaimableHTLC { amount_satoshis, .. } => {
                    channel.htlcs += 1;
                    channel.worth_sat += amount_satoshis;
                }
                // These pay their fees themselves.
                Balance::ClaimableAwaitingConfirmations { .. } | Balance::CounterpartyRevokedOutputClaimable { .. } => {
                }
            }
        }
        (channel.worth_sat > 0).then_some(channel)
    }

    /// LDK does not list the HTLCs of a closing channel whose preimage we know, so that stage counts as well.
    fn takes_htlcs(&self) -> bool {
        self.stage != Stage::Closed
    }

    /// The fees of a close in which each HTLC needs a transaction of its own.
    fn cost_sat(&self, htlcs: u64, sat_per_vb: u32) -> u64 {
        let own = weights::FRAME + weights::COIN + weights::CHANGE;
        let commitment = match self.stage {
            Stage::Closed => 0,
            _ => weights::COMMITMENT + htlcs * weights::P2WSH_OUTPUT + own + weights::ANCHOR,
        };
        fee_sat(commitment + htlcs * (own + weights::htlc(true)), sat_per_vb).min(self.worth_sat)
    }
}

fn fee_sat(weight: u64, sat_per_vb: u32) -> u64 {
    weight.div_ceil(4) * u64::from(sat_per_vb)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: ReservePolicy =
        ReservePolicy { fee_rate_sat_per_vb: 300, htlcs_per_channel: 2, per_channel_sat: None };

    fn exposure(policy: ReservePolicy, channels: &[(u64, u64)]) -> Exposure {
        let open =
            |(worth_sat, htlcs): &(u64, u64)| Exposed { worth_sat: *worth_sat, htlcs: *htlcs, stage: Stage::Open };
        Exposure { policy, channels: channels.iter().map(open).collect() }
    }

    #[test]
    fn the_reserve_covers_the_stated_rate_and_no_more() {
        let ten = exposure(POLICY, &[(5_000_000, 1); 10]);
        let total = ten.reserve().total.to_sat();
        assert_eq!(total, 10 * 329_400);
        assert_eq!(ten.covered_rate(&[total]), Some(300));
        assert_eq!(ten.covered_rate(&[total / 10; 10]), Some(300));
        assert_eq!(ten.covered_rate(&[total - 1]), Some(299));
        assert_eq!(ten.covered_rate(&[]), Some(0));
        assert_eq!(ten.covered_rate(&[100 * total]), Some(1000));
        assert!(ten.covered_rate(&vec![3294; 1000]) < Some(50), "such coins pay mostly for themselves");
    }

    #[test]
    fn many_htlcs_lower_the_covered_rate_but_hold_back_no_more_coins() {
        let (quiet, busy) = (exposure(POLICY, &[(5_000_000, 0)]), exposure(POLICY, &[(5_000_000, 30)]));
        assert_eq!(busy.reserve(), quiet.reserve());
        assert!(busy.covered_rate(&[quiet.reserve().total.to_sat()]) < Some(40));
    }

    #[test]
    fn a_small_channel_needs_at_most_its_capacity_and_a_new_one_no_confirmed_coins() {
        let reserve = exposure(POLICY, &[(20_000, 0)]).with_new(50_000).reserve();
        assert_eq!([reserve.total, reserve.confirmed].map(Amount::to_sat), [70_000, 20_000]);
        assert_eq!(exposure(POLICY, &[]).with_new(50_000).covered_rate(&[]), None);
    }

    #[test]
    fn a_fixed_amount_replaces_the_computed_one() {
        let fixed = exposure(ReservePolicy { per_channel_sat: Some(10_000), ..POLICY }, &[(5_000_000, 0); 3]);
        assert_eq!(fixed.reserve().total.to_sat(), 30_000);
        assert_eq!(fixed.covered_rate(&[30_000]), Some(9));
    }
}
