//! HTLCs whose incoming channel has closed, so that only the chain can settle them.
//!
//! When such a forward settles, LDK reports it without a fee and without anything that identifies the HTLC, and repeats
//! the report after each restart. The store therefore drops a forward without a fee if it has one like it. To tell a new
//! forward from a repeated one, this records the channel's unsettled HTLCs at the close. Each accounts for one forward, once
//! the monitor has its preimage.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use holdfast_commit::{encode::encode_monitor, kv::BufferedKv, queue::CommitLock, stored};
use holdfast_encoding::EncodedMonitor;
use holdfast_lightning::ldk::{ChainMonitor, ChannelManager};
use holdfast_requests::restore::Restore;
use lightning::{
    chain::channelmonitor::Balance,
    ln::{channel_state::ChannelDetails, types::ChannelId},
};
use serde::{Deserialize, Serialize};

const NAMESPACE: &str = "closed-inbound";

pub struct ClosedChannels {
    pub kv: Arc<BufferedKv>,
    pub monitors: Arc<ChainMonitor>,
    pub restore: Arc<Restore>,
}

/// An incoming HTLC whose preimage we did not know at the close.
#[derive(Serialize, Deserialize)]
struct Unsettled {
    hash: [u8; 32],
    amount_sat: u64,
    /// It has no output, so the amount is that of the outgoing HTLC.
    #[serde(default)]
    is_dust: bool,
}

impl ClosedChannels {
    pub fn closed(&self, _: &CommitLock<'_>, channel: ChannelId, open: &[ChannelDetails]) {
        if self.kv.get(NAMESPACE, &channel.to_string()).is_none() {
            let mut htlcs = self.unsettled(channel);
            htlcs.extend(self.forwarded_dust(channel, &htlcs, open).unwrap_or_default());
            self.store(channel, &htlcs);
        }
        // HTLCs that timed out stay in their record until the monitor is archived.
        let monitored = self.monitors.list_monitors();
        for name in self.kv.names(NAMESPACE) {
            let mut id = [0; 32];
            if hex::decode_to_slice(&name, &mut id).is_err() || !monitored.contains(&ChannelId(id)) {
                self.kv.delete(NAMESPACE, &name);
            }
        }
    }

    /// Records the channels that new blocks have closed. Call it after the monitors have the blocks, and before the
    /// manager asks them for events: it learns of a close only then, together with the preimages that the blocks reveal.
    pub fn saw_blocks(&self, locked: &CommitLock<'_>, listed: Vec<ChannelDetails>) {
        let is_unspent = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
        let has_lost_htlcs = |channel: &ChannelDetails| {
            !channel.pending_inbound_htlcs.is_empty() && !self.balances(channel.channel_id).iter().any(is_unspent)
        };
        let open: Vec<_> = listed.into_iter().filter(|channel| !has_lost_htlcs(channel)).collect();
        let is_open: HashSet<_> = open.iter().map(|channel| channel.channel_id).collect();
        for channel in self.monitors.list_monitors().into_iter().filter(|id| !is_open.contains(id)) {
            if self.kv.get(NAMESPACE, &channel.to_string()).is_none() && !self.unsettled(channel).is_empty() {
                self.closed(locked, channel, &open);
            }
        }
    }

    /// The fee of a forward from this closed channel, before the cost of claiming it; zero if its HTLC has no output.
    /// `None` if the forward was reported before, or if the record of the close lacks it.
    pub(crate) fn fee_of_new_forward(
        &self,
        _: &CommitLock<'_>,
        incoming: ChannelId,
        forwarded_msat: u64,
    ) -> Option<u64> {
        let sat = forwarded_msat / 1000;
        let htlc = self.take(incoming, |htlc| htlc.amount_sat == sat || htlc.amount_sat > sat && !htlc.is_dust)?;
        Some((htlc.amount_sat * 1000).saturating_sub(forwarded_msat))
    }

    /// LDK has reported a forward with its fee. If the manager did not know of the close yet, the record has that HTLC,
    /// which must not account for a repeat of the report.
    pub(crate) fn reported_with_fee(&self, _: &CommitLock<'_>, incoming: ChannelId, received_msat: u64) {
        self.take(incoming, |htlc| htlc.amount_sat == received_msat / 1000);
    }

    /// Removes a forwarded HTLC from the record of the close.
    fn take(&self, incoming: ChannelId, fits: impl Fn(&Unsettled) -> bool) -> Option<Unsettled> {
        let mut htlcs: Vec<Unsettled> = stored::read_or_skip(&self.kv, NAMESPACE, &incoming.to_string(), stored::json)?;
        let bytes = self.encoded(incoming)?;
        let preimages = EncodedMonitor::parse(&bytes)?.preimages;
        let is_forwarded = |hash| preimages.iter().any(|entry| entry.hash == hash && entry.is_forward);
        let candidates = htlcs.iter().enumerate().filter(|(_, htlc)| fits(htlc) && is_forwarded(htlc.hash));
        // The smallest leaves the larger ones for the forwards that need them.
        let (index, _) = candidates.min_by_key(|(_, htlc)| htlc.amount_sat)?;
        let htlc = htlcs.swap_remove(index);
        self.store(incoming, &htlcs);
        Some(htlc)
    }

    /// It looks only at the channels of this one's peer.
    pub fn has_closed(&self, _: &CommitLock<'_>, manager: &ChannelManager, channel: ChannelId) -> bool {
        let peer = self.monitors.get_monitor(channel).ok().map(|monitor| monitor.get_counterparty_node_id());
        let open = peer.map(|peer| manager.list_channels_with_counterparty(&peer));
        open.unwrap_or_default().iter().all(|open| open.channel_id != channel)
    }

    /// Whether claiming a payment of this amount would bring it in whole. A close gives HTLCs that are too small
    /// for an output to the miners. A channel that has moved on in lost commits may have returned its HTLCs.
    pub(crate) fn can_claim(
        &self,
        _: &CommitLock<'_>,
        manager: &ChannelManager,
        hash: [u8; 32],
        amount_msat: u64,
    ) -> bool {
        let mut open = manager.list_channels();
        open.retain(|channel| !self.restore.has_moved_on(&channel.channel_id));
        let htlcs = open.iter().flat_map(|channel| &channel.pending_inbound_htlcs);
        let open_msat: u64 = htlcs.filter(|htlc| htlc.payment_hash.0 == hash).map(|htlc| htlc.amount_msat).sum();
        if open_msat >= amount_msat {
            return true;
        }
        let is_closed =
            |id: &ChannelId| !self.restore.has_moved_on(id) && open.iter().all(|channel| channel.channel_id != *id);
        let outputs = self.monitors.list_monitors().into_iter().filter(is_closed).flat_map(|id| self.unsettled(id));
        // An output lacks the last three digits of its HTLC's amount.
        let closed_msat: u64 = outputs.filter(|htlc| htlc.hash == hash).map(|htlc| htlc.amount_sat * 1000 + 999).sum();
        open_msat + closed_msat >= amount_msat
    }

    fn unsettled(&self, channel: ChannelId) -> Vec<Unsettled> {
        let unsettled = |balance| match balance {
            Balance::MaybePreimageClaimableHTLC { payment_hash, amount_satoshis, .. } => {
                Some(Unsettled { hash: payment_hash.0, amount_sat: amount_satoshis, is_dust: false })
            }
            _ => None,
        };
        self.balances(channel).into_iter().filter_map(unsettled).collect()
    }

    /// LDK does not list the dust of a closed channel. So this looks in the monitor's encoding for the hashes of the HTLCs
    /// that we offer in `open` channels. A false match is harmless, because the monitor never gets its preimage.
    fn forwarded_dust(
        &self,
        channel: ChannelId,
        outputs: &[Unsettled],
        open: &[ChannelDetails],
    ) -> Option<Vec<Unsettled>> {
        let mut offered: BTreeMap<&[u8], Vec<Unsettled>> = BTreeMap::new();
        for htlc in open.iter().flat_map(|channel| &channel.pending_outbound_htlcs) {
            let dust = Unsettled { hash: htlc.payment_hash.0, amount_sat: htlc.amount_msat / 1000, is_dust: true };
            offered.entry(&htlc.payment_hash.0).or_default().push(dust);
        }
        // An outgoing HTLC with one of these hashes may be the forward of another incoming one.
        let incoming = open.iter().flat_map(|channel| &channel.pending_inbound_htlcs).map(|htlc| htlc.payment_hash.0);
        for hash in incoming.chain(outputs.iter().map(|htlc| htlc.hash)) {
            offered.remove(&hash[..]);
        }
        if offered.is_empty() {
            return None;
        }
        let bytes = self.encoded(channel)?;
        let monitor = EncodedMonitor::parse(&bytes)?;
        for settled in &monitor.preimages {
            offered.remove(&settled.hash[..]);
        }
        Some(monitor.commitments.htlc_hashes().filter_map(|hash| offered.remove(hash)).flatten().collect())
    }

    fn store(&self, channel: ChannelId, htlcs: &[Unsettled]) {
        match serde_json::to_vec(htlcs) {
            Ok(bytes) if !htlcs.is_empty() => self.kv.put(NAMESPACE, &channel.to_string(), bytes),
            _ => self.kv.delete(NAMESPACE, &channel.to_string()),
        }
    }

    /// Empty if the channel's monitor is archived.
    fn balances(&self, channel: ChannelId) -> Vec<Balance> {
        self.monitors.get_monitor(channel).map_or(vec![], |monitor| monitor.get_claimable_balances())
    }

    fn encoded(&self, channel: ChannelId) -> Option<Vec<u8>> {
        self.monitors.get_monitor(channel).ok().map(|monitor| encode_monitor(&*monitor, 0))
    }
}
