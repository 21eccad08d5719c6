//! Keeps what operators want to know about a closed channel, and LDK forgets: its size, its short id and how it ended.
//!
//! The records only inform. One that is missing or unreadable leaves fields empty.

use std::sync::Arc;

use bitcoin::{OutPoint, Transaction};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_proto::{
    node::{count, signed, v1},
    scid,
};
use lightning::{
    chain::channelmonitor::{Balance, BalanceSource},
    events::ClosureReason,
    ln::{channel_state::ChannelDetails, types::ChannelId},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::message::htlc_on_chain;
use crate::ldk::ChainMonitor;

/// By funding output.
const NAMESPACE: &str = "channel-history";
const ANCHOR_SAT: u64 = 330;
/// BOLT 3 puts this into the highest byte of a commitment's lock time.
const COMMITMENT_MARK: u32 = 0x20;

pub struct History {
    kv: Arc<BufferedKv>,
    monitors: Arc<ChainMonitor>,
    /// Held while a record changes.
    changing: Mutex<()>,
}

/// What is known about a channel when it closes.
pub struct Closure<'a> {
    pub reason: &'a ClosureReason,
    pub capacity_sat: Option<u64>,
    pub local_msat: Option<u64>,
    /// What its monitor can still claim.
    pub left: &'a [Balance],
    pub is_unfunded: bool,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    capacity_sat: u64,
    short_id: Option<u64>,
    initiator: bool,
    announced: bool,
    /// A `v1::CloseKind`.
    kind: i32,
    /// The `v1::CloseKind` of the transaction that has confirmed. Both sides may have published one.
    confirmed_kind: Option<i32>,
    /// Whether no block had its funding transaction at the close.
    was_unfunded: bool,
    /// With the outbound HTLCs.
    local_msat: u64,
    /// Outbound and inbound, at the close.
    htlcs_msat: [u64; 2],
    closing_txid: String,
    closing_height: Option<u32>,
    has_anchors: Option<bool>,
    closed_by_us: Option<bool>,
    closing_fee_sat: u64,
}

impl Record {
    /// LDK reports a force-close also for a channel without a funding output. That holds only if the commitment confirms.
    fn close_kind(&self) -> v1::CloseKind {
        use v1::CloseKind::{ForcedByPeer, ForcedByUs, Unfunded};
        match v1::CloseKind::try_from(self.confirmed_kind.unwrap_or(self.kind)).unwrap_or_default() {
            ForcedByUs | ForcedByPeer if self.was_unfunded && self.closing_height.is_none() => Unfunded,
            kind => kind,
        }
    }
}

impl History {
    pub fn new(kv: Arc<BufferedKv>, monitors: Arc<ChainMonitor>) -> Self {
        Self { kv, monitors, changing: Mutex::default() }
    }

    /// Call it whenever a channel may have appeared, or got its short id.
    pub fn saw_open(&self, channels: &[ChannelDetails]) {
        for channel in channels {
            let Some(funding) = channel.funding_txo else { continue };
            self.change(funding.into_bitcoin_outpoint(), |record| {
                let record = record.get_or_insert_default();
                record.capacity_sat = channel.channel_value_satoshis;
                record.short_id = channel.short_channel_id;
                record.has_anchors = channel.channel_type.as_ref().map(|it| it.requires_anchors_zero_fee_htlc_tx());
                (record.initiator, record.announced) = (channel.is_outbound, channel.is_announced);
            });
        }
    }

    pub fn closed(&self, funding: OutPoint, closure: Closure<'_>) {
        let Closure { reason, capacity_sat, local_msat, left, is_unfunded } = closure;
        self.change(funding, |record| {
            let record = record.get_or_insert_default();
            // A channel can close before anybody has seen it open.
            record.capacity_sat = capacity_sat.unwrap_or(record.capacity_sat);
            record.was_unfunded = is_unfunded;
            (record.kind, record.local_msat) = (kind(reason).into(), local_msat.unwrap_or(0));
            record.htlcs_msat = [false, true].map(|inbound| {
                let htlcs = left.iter().filter_map(htlc_on_chain).filter(|htlc| htlc.inbound == inbound);
                htlcs.map(|htlc| htlc.amount_msat.unsigned_abs()).sum()
            });
            record.closed_by_us = match reason {
                ClosureReason::LocallyInitiatedCooperativeClosure => Some(true),
                ClosureReason::CounterpartyInitiatedCooperativeClosure => Some(false),
                _ => None,
            };
        });
    }

    /// Says who has closed a channel, and why. Call it after [`Self::closed`].
    ///
    /// LDK's own text says that the peer has force-closed whenever the peer sends an error, although it is LDK that
    /// publishes a commitment then.
    pub fn explain(&self, funding: Option<OutPoint>, reason: &ClosureReason) -> String {
        use ClosureReason::{CommitmentTxConfirmed, CounterpartyForceClosed, HolderForceClosed};
        use v1::CloseKind::{Cooperative, ForcedByPeer, ForcedByUs, Unfunded};
        const BY_US: &str = "this node force-closed the channel";
        let record = funding.and_then(|funding| self.get(&funding.to_string()));
        match (reason, record.map_or(Unfunded, |record| record.close_kind())) {
            (CommitmentTxConfirmed, ForcedByPeer) => "the peer force-closed the channel".into(),
            (CommitmentTxConfirmed, ForcedByUs) => format!("{BY_US}, through its watchtower or an earlier leader"),
            (_, Cooperative | Unfunded) => reason.to_string(),
            (CounterpartyForceClosed { peer_msg }, _) => format!("{BY_US} because the peer sent an error: {peer_msg}"),
            (HolderForceClosed { message, .. }, _) => format!("{BY_US}: {message}"),
            _ if kind(reason) == ForcedByUs => {
                format!("{BY_US} {}", reason.to_string().trim_start_matches("Channel closed "))
            }
            _ => reason.to_string(),
        }
    }

    /// Notes a transaction that the node broadcasts, or that the block at `height` has, if it closes a channel.
    pub fn saw_spend(&self, tx: &Transaction, height: Option<u32>) {
        let [input] = &tx.input[..] else { return };
        self.change(input.previous_output, |record| {
            let Some(record) = record.as_mut().filter(|record| height.is_some() || record.closing_height.is_none())
            else {
                return;
            };
            let txid = tx.compute_txid().to_string();
            let is_known = record.closing_txid == txid;
            let was_sent_by_us = is_known && record.closing_height.is_none();
            if height.is_some() && (was_sent_by_us || !is_known) {
                let kind = if tx.lock_time.to_consensus_u32() >> 24 != COMMITMENT_MARK {
                    v1::CloseKind::Cooperative
                } else if was_sent_by_us || self.has_our_commitment_confirmed(input.previous_output) {
                    v1::CloseKind::ForcedByUs
                } else {
                    v1::CloseKind::ForcedByPeer
                };
                record.confirmed_kind = Some(kind.into());
            }
            (record.closing_txid, record.closing_height) = (txid, height);
            let paid = tx.output.iter().map(|output| output.value.to_sat()).filter(|sat| *sat != ANCHOR_SAT);
            record.closing_fee_sat = record.capacity_sat.saturating_sub(paid.sum());
        });
    }

    /// Recognises our commitment also if the watchtower has sent it. The monitor knows it until our balance has matured.
    fn has_our_commitment_confirmed(&self, funding: OutPoint) -> bool {
        let Ok(index) = u16::try_from(funding.vout) else { return false };
        let is_ours = |balance: &Balance| {
            matches!(balance, Balance::ClaimableAwaitingConfirmations { source: BalanceSource::HolderForceClosed, .. })
        };
        let channel = ChannelId::v1_from_funding_txid(funding.txid.as_ref(), index);
        self.monitors.get_monitor(channel).is_ok_and(|monitor| monitor.get_claimable_balances().iter().any(is_ours))
    }

    /// Adds what is known to the message of a closed channel.
    pub fn complete(&self, mut channel: v1::Channel) -> v1::Channel {
        let Some(record) = self.get(&channel.funding_outpoint) else { return channel };
        if record.kind == i32::from(v1::CloseKind::ForcedByUs) && record.close_kind() == v1::CloseKind::ForcedByPeer {
            channel.close_reason.insert_str(0, "the peer's commitment confirmed, although ");
        }
        let [outbound_msat, inbound_msat] = record.htlcs_msat;
        let channel_type = match record.has_anchors {
            Some(true) => v1::ChannelType::Anchors,
            Some(false) => v1::ChannelType::StaticRemoteKey,
            None => v1::ChannelType::Unspecified,
        };
        v1::Channel {
            capacity_sat: signed(record.capacity_sat),
            short_channel_id: record.short_id.map(scid::format).unwrap_or_default(),
            initiator: record.initiator,
            announced: record.announced,
            close_kind: record.close_kind().into(),
            local_msat: signed(record.local_msat.saturating_sub(outbound_msat)),
            remote_msat: signed((record.capacity_sat * 1000).saturating_sub(record.local_msat + inbound_msat)),
            channel_type: channel_type.into(),
            closed_by_us: record.closed_by_us,
            closing_fee_sat: signed(record.closing_fee_sat),
            closing_txid: record.closing_txid,
            closing_height: record.closing_height.map(count),
            ..channel
        }
    }

    pub fn capacity_sat(&self, funding: OutPoint) -> Option<u64> {
        self.get(&funding.to_string()).map(|record| record.capacity_sat).filter(|sat| *sat > 0)
    }

    fn get(&self, funding: &str) -> Option<Record> {
        stored::read_or_skip(&self.kv, NAMESPACE, funding, stored::json)
    }

    fn change(&self, funding: OutPoint, change: impl FnOnce(&mut Option<Record>)) {
        let (_changing, funding) = (self.changing.lock(), funding.to_string());
        let before = self.get(&funding);
        let mut after = before.clone();
        change(&mut after);
        if after != before
            && let Ok(bytes) = serde_json::to_vec(&after)
        {
            self.kv.put(NAMESPACE, &funding, bytes);
        }
    }
}

fn kind(reason: &ClosureReason) -> v1::CloseKind {
    use ClosureReason::*;
    match reason {
        LegacyCooperativeClosure | CounterpartyInitiatedCooperativeClosure | LocallyInitiatedCooperativeClosure => {
            v1::CloseKind::Cooperative
        }
        CommitmentTxConfirmed => v1::CloseKind::ForcedByPeer,
        FundingTimedOut
        | DisconnectedPeer
        | CounterpartyCoopClosedUnfundedChannel
        | LocallyCoopClosedUnfundedChannel
        | FundingBatchClosure => v1::CloseKind::Unfunded,
        _ => v1::CloseKind::ForcedByUs,
    }
}

#[cfg(test)]
mod tests {
    use v1::CloseKind::{Cooperative, ForcedByPeer, ForcedByUs, Unfunded};

    use super::*;

    #[test]
    fn a_force_close_without_funding_counts_as_unfunded_until_a_commitment_confirms() {
        for (kind, was_unfunded, closing_height, shown) in [
            (ForcedByUs, true, None, Unfunded),
            (ForcedByPeer, true, None, Unfunded),
            (ForcedByUs, true, Some(7), ForcedByUs),
            (ForcedByUs, false, None, ForcedByUs),
            (Cooperative, true, None, Cooperative),
        ] {
            let record = Record { kind: kind.into(), was_unfunded, closing_height, ..Record::default() };
            assert_eq!(record.close_kind(), shown);
        }
    }
}
