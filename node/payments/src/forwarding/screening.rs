//! Checks each HTLC before it is forwarded, and fails those back that break a limit or that the signer would not sign for.
//!
//! LDK 0.2 has no hook for that. But it parks an HTLC whose sender asks it to hold it, after all of its own checks. So
//! the gate marks each possible forward that way, and this module releases or fails it. Parked HTLCs are part of the
//! committed manager, and LDK fails them itself before they expire.
//!
//! For the signer's sake, a forward fails with `temporary_channel_failure` if:
//!
//! - the hash belongs to an invoice or a running payment of ours, or to a forward that was paid or has lost its
//!   incoming HTLC, and has not ended;
//! - the incoming channel has closed, or has too few confirmations: three if the peer opened it, and one if we did;
//! - the node is three or more blocks behind the signer, so the HTLC may have expired;
//! - it exceeds the daily loss limit.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    time::Duration,
};

use bitcoin::{
    hashes::{Hash, HashEngine, sha256},
    secp256k1::PublicKey,
};
use holdfast_commit::{kv::BufferedKv, queue::CommitQueue};
use holdfast_encoding::Slots;
use holdfast_lightning::peers::{blocklist::is_blocked, restriction::Restriction};
use holdfast_requests::metrics::NodeMetrics;
use holdfast_signer_client::{Cover, Forward};
use lightning::{
    blinded_path::message::AsyncPaymentsContext,
    ln::{
        channel_state::{ChannelDetails, InboundHTLCDetails},
        channelmanager::{AChannelManager, InterceptId, MIN_CLTV_EXPIRY_DELTA, RecentPaymentDetails},
        types::ChannelId,
    },
    onion_message::async_payments::{AsyncPaymentsMessageHandler, ReleaseHeldHtlc},
    types::payment::PaymentHash,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::{sync::Notify, task::block_in_place, time::sleep};

use super::{
    burn_limit::BurnLimit,
    failures::{FailureLimit, HtlcCounts},
    next_channel::NextChannels,
    onward::Onward,
    share::{HtlcId, InFlight, Next},
    slots::KnownSlots,
    switch,
};

/// LDK offers no HTLC that expires this soon, in blocks.
const TOO_SOON: u32 = 3;
/// When to ask again if the signer could not judge an HTLC yet.
const RETRY: Duration = Duration::from_millis(50);

pub struct Screening {
    /// See [`share`](super::share).
    percent: u8,
    metrics: NodeMetrics,
    /// A decision holds this for writing, from its question to the signer until it has released the HTLCs. Invoices hold it
    /// for reading while they are signed, so they wait for a decision, but not for each other.
    deciding: RwLock<InFlight>,
    due: Notify,
    /// The peers that may have offered an HTLC. `None` until all channels were searched once.
    senders: Mutex<Option<BTreeSet<PublicKey>>>,
    /// A search of the channels empties `senders` and fills it again. A second search meanwhile would miss HTLCs.
    searching: Mutex<()>,
    pub onward: Onward,
    pub slots: KnownSlots,
    pub failures: FailureLimit,
    pub burn_limit: BurnLimit,
}

impl Screening {
    pub fn new(percent: u8, burn_limit: BurnLimit, metrics: NodeMetrics) -> Self {
        let (deciding, due, senders, searching, onward, slots, failures) = Default::default();
        Self { percent, metrics, deciding, due, senders, searching, onward, slots, failures, burn_limit }
    }

    /// Runs until dropped. It begins with the HTLCs that the last leader has left.
    pub async fn run(&self, manager: &impl AChannelManager, queue: &CommitQueue, kv: &BufferedKv) {
        loop {
            match block_in_place(|| self.decide(manager, queue, kv)) {
                true => self.due.notified().await,
                false => sleep(RETRY).await,
            }
        }
    }

    /// Call it when LDK may have parked HTLCs.
    pub fn wake(&self) {
        self.due.notify_one();
    }

    /// Call it when LDK has handled a peer's `commitment_signed`. From then on, LDK lists the HTLCs in it.
    pub fn committed_by(&self, peer: PublicKey) {
        self.senders().iter_mut().for_each(|senders| _ = senders.insert(peer));
    }

    /// Releases or fails the parked HTLCs, and returns whether none is left. LDK carries that out when it processes
    /// forwards again. Blocks while the signer is unavailable. Do not hold the commit queue's mutex.
    pub fn decide(&self, manager: &impl AChannelManager, queue: &CommitQueue, kv: &BufferedKv) -> bool {
        let mut in_flight = self.deciding.write();
        let receiving = self.receiving(manager);
        let (mut parked, height) = (parked(manager, &receiving), manager.get_cm().current_best_block().height);
        self.onward.forget_ended(manager, &receiving);
        if !parked.is_empty() {
            self.apply_limits(&mut parked, &mut in_flight, manager, queue, kv);
        }
        let (parked, forwards): (Vec<_>, Vec<_>) = parked.into_iter().unzip();
        let Some(signer) = queue.signer().filter(|_| !parked.is_empty()) else { return true };
        let channels = self.onward.channels(manager);
        let onward: Vec<_> =
            parked.iter().map(|of| self.onward.of((of.channel, of.htlc_id), &channels, height)).collect();
        let covers = signer.check_forwards_into(&forwards, &onward);
        // While LDK releases an HTLC, it is in none of its lists, and a commit would lose it.
        queue.with_state(|_| {
            for ((parked, forward), cover) in parked.into_iter().zip(&forwards).zip(&covers) {
                match cover {
                    Cover::Covered => {
                        if let Some(next) = parked.crowded_peer {
                            self.failures.charge((parked.peer, next));
                        }
                        parked.release(manager);
                    }
                    Cover::Uncovered(why) => {
                        let Forward { payment_hash, amount_msat, .. } = forward;
                        tracing::info!(%payment_hash, amount_msat, why, "failed a forward that the signer would refuse");
                        self.metrics.forward_refused("signer");
                        parked.fail_temporarily(manager);
                    }
                    Cover::Unknown => {}
                }
            }
        });
        !covers.contains(&Cover::Unknown)
    }

    /// Fails and removes the HTLCs that the operator's settings, the [`BurnLimit`] or the [`FailureLimit`] rule out.
    fn apply_limits(
        &self,
        parked: &mut Vec<(Parked, Forward)>,
        in_flight: &mut InFlight,
        manager: &impl AChannelManager,
        queue: &CommitQueue,
        kv: &BufferedKv,
    ) {
        let (channels, height) = (self.slots.channels(manager), manager.get_cm().current_best_block().height);
        let mut peers = HashMap::new();
        for (channel, _) in &channels {
            let ids = [channel.short_channel_id, channel.outbound_scid_alias].into_iter().flatten();
            peers.extend(ids.map(|id| (id, channel.counterparty.node_id)));
        }
        let ids: HashSet<_> = parked.iter().map(|(htlc, _)| (htlc.channel, htlc.htlc_id)).collect();
        let mut next_channels = NextChannels::new(&channels, &self.slots.close_limits);
        in_flight.leaving(&channels, &ids).into_iter().for_each(|next| next_channels.add(next));
        let mut headroom = in_flight.headroom(&channels, &ids, &our_hashes(manager), self.percent);
        let mut counts = HtlcCounts::of(channels.iter().map(|(channel, _)| channel));
        let listed = channels.iter().map(|(channel, _)| channel);
        let beyond_burn_limit: HashSet<_> =
            listed.filter(|it| self.burn_limit.is_exceeded(queue, it)).map(|it| it.channel_id).collect();
        let mut deposits = HashMap::new();
        let mut refusal = |htlc: &mut Parked, forward: &Forward| {
            if !switch::is_on(kv) {
                return Some("disabled");
            }
            if beyond_burn_limit.contains(&htlc.channel) {
                return Some("burn");
            }
            let hash = forward.payment_hash;
            if *deposits.entry(hash).or_insert_with(|| self.may_be_deposit(hash, &channels, &ids, height)) {
                return Some("signer");
            }
            let id = (htlc.channel, htlc.htlc_id);
            let next = self.onward.next_hop(id, height);
            if next.is_some_and(|(short_id, msat)| !Restriction::of(kv, short_id).allows(msat)) {
                return Some("amount");
            }
            let peer = next.and_then(|(short_id, _)| peers.get(&short_id).copied());
            // After a takeover, the next hop may be unknown.
            let may_be_blocked = || next.is_none() && peers.values().any(|peer| is_blocked(kv, peer));
            if is_blocked(kv, &htlc.peer) || peer.map_or_else(may_be_blocked, |peer| is_blocked(kv, &peer)) {
                return Some("blocked");
            }
            htlc.crowded_peer = peer.filter(|peer| counts.is_crowded(peer));
            if htlc.crowded_peer.is_some_and(|next| !self.failures.allows(&(htlc.peer, next))) {
                return Some("failures");
            }
            let onward = peer.zip(next).map(|(peer, (_, msat))| Next { peer, msat });
            if onward.is_some_and(|next| !next_channels.allow(next)) {
                return Some("balance");
            }
            if !headroom.admit(id, onward, forward.payment_hash, forward.amount_msat) {
                return Some("share");
            }
            if let Some(next) = onward {
                counts.add(next.peer);
                next_channels.add(next);
            }
            None
        };
        parked.retain_mut(|(htlc, forward)| {
            let Some(reason) = refusal(htlc, forward) else { return true };
            let Forward { payment_hash, amount_msat, .. } = forward;
            tracing::debug!(%payment_hash, amount_msat, reason, "refused a forward");
            self.metrics.forward_refused(reason);
            queue.with_state(|_| htlc.fail_temporarily(manager));
            false
        });
    }

    /// Whether a payment to us may have this hash. A forward's grant would take its receipt.
    ///
    /// The signers cannot tell a keysend from a forward until a commitment settles it, which its sender can delay.
    fn may_be_deposit(
        &self,
        hash: PaymentHash,
        channels: &[(ChannelDetails, Slots)],
        parked: &HashSet<HtlcId>,
        height: u32,
    ) -> bool {
        let mut outgoing = channels.iter().flat_map(|(channel, _)| &channel.pending_outbound_htlcs);
        let has_grant = outgoing.any(|htlc| htlc.payment_hash == hash);
        let mut incoming = channels.iter().flat_map(|(channel, _)| {
            let parts = channel.pending_inbound_htlcs.iter().filter(move |htlc| htlc.payment_hash == hash);
            parts.map(move |htlc| (channel.channel_id, htlc.htlc_id))
        });
        !has_grant && incoming.any(|id| !parked.contains(&id) && self.onward.next_hop(id, height).is_none())
    }

    /// Signs an invoice for a hash that others may know, unless an HTLC with that hash has come in. The signer may
    /// have agreed to forward it, and would refuse that once it has signed the invoice.
    pub(crate) fn unless_forwarding<T>(
        &self,
        manager: &impl AChannelManager,
        hash: PaymentHash,
        sign: impl FnOnce() -> T,
    ) -> Option<T> {
        let _no_decision = self.deciding.read();
        let channels = self.receiving(manager);
        let mut incoming = channels.iter().flat_map(|channel| &channel.pending_inbound_htlcs);
        incoming.all(|htlc| htlc.payment_hash != hash).then(sign)
    }

    /// The channels with incoming HTLCs. It takes no time for peers that are idle.
    fn receiving(&self, manager: &impl AChannelManager) -> Vec<ChannelDetails> {
        let _searching = self.searching.lock();
        let (manager, senders) = (manager.get_cm(), self.senders().replace(BTreeSet::new()));
        let mut channels = match senders {
            Some(senders) => senders.iter().flat_map(|peer| manager.list_channels_with_counterparty(peer)).collect(),
            None => manager.list_channels(),
        };
        channels.retain(|channel| !channel.pending_inbound_htlcs.is_empty());
        channels.iter().for_each(|channel| self.committed_by(channel.counterparty.node_id));
        channels
    }

    fn senders(&self) -> MutexGuard<'_, Option<BTreeSet<PublicKey>>> {
        self.senders.lock()
    }
}

/// How LDK finds a parked HTLC.
struct Parked {
    peer: PublicKey,
    channel: ChannelId,
    intercept_id: InterceptId,
    prev_outbound_scid_alias: u64,
    htlc_id: u64,
    /// The next peer, if its release counts against the [`FailureLimit`].
    crowded_peer: Option<PublicKey>,
}

impl Parked {
    fn release(&self, manager: &impl AChannelManager) {
        let Self { intercept_id, prev_outbound_scid_alias, htlc_id, .. } = *self;
        let context = AsyncPaymentsContext::ReleaseHeldHtlc { intercept_id, prev_outbound_scid_alias, htlc_id };
        manager.get_cm().handle_release_held_htlc(ReleaseHeldHtlc {}, context);
    }

    /// LDK fails a parked HTLC only as `unknown_next_peer`, after which payers drop the channel. So this sets the outgoing
    /// amount to zero, which any channel refuses as `temporary_channel_failure`. LDK's debug assertions must be off.
    fn fail_temporarily(&self, manager: &impl AChannelManager) {
        match manager.get_cm().forward_intercepted_htlc(self.intercept_id, &self.channel, self.peer, 0) {
            Ok(()) => self.release(manager),
            Err(_) => drop(manager.get_cm().fail_intercepted_htlc(self.intercept_id)),
        }
    }
}

/// Leaves out those of closed channels, which stay until they time out.
fn parked(manager: &impl AChannelManager, channels: &[ChannelDetails]) -> Vec<(Parked, Forward)> {
    let manager = manager.get_cm();
    let height = manager.current_best_block().height;
    let describe = |channel: &ChannelDetails, htlc: &InboundHTLCDetails| {
        let InboundHTLCDetails { htlc_id, amount_msat, cltv_expiry: expiry, payment_hash, .. } = *htlc;
        let intercept_id = intercept_id(channel, htlc_id);
        manager.intercepted_htlc_inbound_amount_msat(intercept_id)?;
        // LDK does not show the outgoing HTLC, but has checked these limits.
        let outgoing_expiry = height + TOO_SOON..=expiry.saturating_sub(MIN_CLTV_EXPIRY_DELTA.into());
        let forward = Forward { funding: channel.funding_txo?, payment_hash, amount_msat, expiry, outgoing_expiry };
        let prev_outbound_scid_alias = channel.outbound_scid_alias?;
        Some((
            Parked {
                peer: channel.counterparty.node_id,
                channel: channel.channel_id,
                intercept_id,
                prev_outbound_scid_alias,
                htlc_id,
                crowded_peer: None,
            },
            forward,
        ))
    };
    let mut parked = Vec::new();
    for channel in channels {
        parked.extend(channel.pending_inbound_htlcs.iter().filter_map(|htlc| describe(channel, htlc)));
    }
    parked
}

fn our_hashes(manager: &impl AChannelManager) -> HashSet<PaymentHash> {
    let hash = |payment| match payment {
        RecentPaymentDetails::Pending { payment_hash, .. } | RecentPaymentDetails::Abandoned { payment_hash, .. } => {
            Some(payment_hash)
        }
        RecentPaymentDetails::Fulfilled { payment_hash, .. } => payment_hash,
        RecentPaymentDetails::AwaitingInvoice { .. } => None,
    };
    manager.get_cm().list_recent_payments().into_iter().filter_map(hash).collect()
}

/// LDK keeps this function private. If another version changes it, no forward in the crash harness ends.
fn intercept_id(channel: &ChannelDetails, htlc_id: u64) -> InterceptId {
    let mut engine = sha256::Hash::engine();
    engine.input(&htlc_id.to_be_bytes());
    engine.input(&channel.channel_id.0);
    engine.input(&channel.counterparty.node_id.serialize());
    InterceptId(sha256::Hash::from_engine(engine).to_byte_array())
}
