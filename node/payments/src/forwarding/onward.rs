//! Finds out whether a forward may leave through a channel that a watchtower may be unable to defend: one that is
//! unconfirmed, or has no anchors. The signers limit such forwards.
//!
//! LDK does not show where a parked HTLC goes. So the node opens the onion a second time.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::secp256k1::{PublicKey, SECP256K1};
use holdfast_commit::encode::encode;
use holdfast_encoding::EncodedManager;
use holdfast_gossip::logger::TracingLogger;
use holdfast_signer_client::RemoteKeys;
use lightning::{
    chain::transaction::OutPoint,
    ln::{
        channel_state::{ChannelDetails, InboundHTLCStateDetails},
        channelmanager::{AChannelManager, PendingHTLCRouting},
        msgs::UpdateAddHTLC,
        onion_payment::peel_payment_onion,
        types::ChannelId,
    },
};
use parking_lot::{Mutex, MutexGuard};

/// The signers count a channel as confirmed from this depth on.
const SIGNERS_DEPTH: u32 = 3;
/// No channel has more incoming HTLCs (BOLT 2). Each takes 1.5 kB.
const MOST_OF_CHANNEL: usize = 483;

#[derive(Default)]
pub struct Onward(Mutex<State>);

#[derive(Default)]
struct State {
    /// The peers whose channels may have become weak since the last search.
    ready: BTreeSet<PublicKey>,
    /// Those with a weak channel then. `None` until all channels were searched once.
    weak: Option<BTreeSet<PublicKey>>,
    /// By channel, so that no peer can push out an HTLC that waits in another.
    arrived: HashMap<ChannelId, BTreeMap<u64, (UpdateAddHTLC, Arc<RemoteKeys>)>>,
    has_new_channel: bool,
}

impl Onward {
    /// Call it before LDK handles a peer's `channel_ready`.
    pub fn ready(&self, peer: PublicKey) {
        self.lock().ready.insert(peer);
    }

    /// Returns whether [`Self::forget_ended`] is due.
    pub fn arrived(&self, htlc: &UpdateAddHTLC, keys: &Arc<RemoteKeys>) -> bool {
        let mut state = self.lock();
        state.has_new_channel |= !state.arrived.contains_key(&htlc.channel_id);
        let of_channel = state.arrived.entry(htlc.channel_id).or_default();
        of_channel.insert(htlc.htlc_id, (htlc.clone(), Arc::clone(keys)));
        if of_channel.len() > MOST_OF_CHANNEL {
            of_channel.pop_first();
        }
        state.has_new_channel
    }

    /// Takes over the HTLCs that wait for their sender's revocation, which can be held back until a takeover.
    pub fn inherit(&self, manager: &impl AChannelManager, channels: &[ChannelDetails], keys: &Arc<RemoteKeys>) {
        let mut states = channels.iter().flat_map(|channel| &channel.pending_inbound_htlcs).map(|htlc| &htlc.state);
        if states.any(|state| *state == Some(InboundHTLCStateDetails::AwaitingRemoteRevokeToAdd)) {
            let bytes = encode(manager.get_cm(), 0);
            for channel in EncodedManager::parse(&bytes).iter().flat_map(|manager| &manager.channels) {
                channel.unrevoked_adds(&bytes).for_each(|htlc| _ = self.arrived(&htlc, keys));
            }
        }
    }

    /// `receiving` are the channels that list incoming HTLCs. A channel does not list its newest ones before they are signed.
    pub(super) fn forget_ended(&self, manager: &impl AChannelManager, receiving: &[ChannelDetails]) {
        let mut state = self.lock();
        for channel in receiving {
            let listed: BTreeSet<_> = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.htlc_id).collect();
            if let Some(of_channel) = state.arrived.get_mut(&channel.channel_id) {
                of_channel.retain(|id, _| Some(id) > listed.last() || listed.contains(id));
            }
        }
        if std::mem::take(&mut state.has_new_channel) {
            let mut closed: HashSet<_> = state.arrived.keys().copied().collect();
            drop(state);
            manager.get_cm().list_channels().iter().for_each(|open| _ = closed.remove(&open.channel_id));
            self.lock().arrived.retain(|channel, _| !closed.contains(channel));
        }
    }

    /// All channels of the peers that have a weak one, because LDK may choose any channel with the next peer.
    pub(super) fn channels(&self, manager: &impl AChannelManager) -> Vec<ChannelDetails> {
        let (manager, mut state) = (manager.get_cm(), self.lock());
        let ready = std::mem::take(&mut state.ready);
        let peers = state.weak.take().map(|weak| &weak | &ready);
        drop(state);
        let mut channels = match peers {
            Some(peers) => peers.iter().flat_map(|peer| manager.list_channels_with_counterparty(peer)).collect(),
            None => manager.list_channels(),
        };
        let weak: BTreeSet<_> = channels.iter().filter(|of| is_weak(of)).map(|of| of.counterparty.node_id).collect();
        channels.retain(|of| of.is_channel_ready && weak.contains(&of.counterparty.node_id));
        self.lock().weak = Some(weak);
        channels
    }

    /// The weak ones among `channels` that an HTLC may take. All of them, if its next hop is unknown.
    pub(super) fn of(&self, htlc: (ChannelId, u64), channels: &[ChannelDetails], height: u32) -> Vec<OutPoint> {
        let next = if channels.is_empty() { None } else { self.next_hop(htlc, height).map(|(id, _)| id) };
        let named = channels.iter().find(|of| [of.short_channel_id, of.outbound_scid_alias].contains(&next));
        let peer = named.map(|named| named.counterparty.node_id);
        let may_take = |of: &&ChannelDetails| is_weak(of) && (next.is_none() || peer == Some(of.counterparty.node_id));
        channels.iter().filter(may_take).filter_map(|of| of.funding_txo).collect()
    }

    /// The short channel id and the amount in the onion. `None` if an earlier leader was about to forward it.
    pub(super) fn next_hop(&self, htlc: (ChannelId, u64), height: u32) -> Option<(u64, u64)> {
        let (message, keys) = self.lock().arrived.get(&htlc.0)?.get(&htlc.1).cloned()?;
        let peeled = peel_payment_onion(&message, keys, &TracingLogger, SECP256K1, height, false).ok()?;
        match peeled.routing {
            PendingHTLCRouting::Forward { short_channel_id, .. } => Some((short_channel_id, peeled.outgoing_amt_msat)),
            _ => None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

fn is_weak(channel: &ChannelDetails) -> bool {
    let has_anchors = channel.channel_type.as_ref().is_some_and(|kind| kind.supports_anchors_zero_fee_htlc_tx());
    !has_anchors || channel.confirmations < Some(SIGNERS_DEPTH)
}
