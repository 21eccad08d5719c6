//! The gate between peers and the channel manager. Every message about a channel passes through it, in both directions.
//!
//! Outgoing messages wait for their commit ([`HeldMessages`]). Incoming ones are delayed or dropped where LDK would
//! otherwise turn a cooperative close into a force-close ([`close_again`], [`finished_closes`], [`deferred_shutdowns`],
//! [`close_fees`], [`fee_changes`]), close a channel over its [`dust`], or
//! never announce it ([`early_signatures`]). Incoming HTLCs are marked, so that they wait for the signer's consent
//! ([`parking`]). A burst of [`policies`] is signed in the background. The signer learns of a peer's [`claims`].
//! The gate resumes [`pending_channels`] itself if their peer does not, and fails HTLCs whose [`final_hop`] would panic LDK.
//! It disconnects a peer that proposes a fee rate below LDK's floor, over which LDK would close the channel. It does the
//! same for [`peer_errors`] that a new connection fixes. While a channel opens, it guards against [`open_requests`] that
//! replace each other, ids that were used before, and a `channel_ready` for [`unsigned_fundings`].
//!
//! LDK force-closes a channel as soon as the peer sends a value that it does not accept. The gate prevents that only where an
//! honest peer sends such a value and the channel can continue. It cannot undo an update that the peer has signed, because
//! the peer repeats it on every new connection. So these still close a channel:
//!
//! | the peer sends | why the channel closes |
//! |---|---|
//! | without anchors, a lower fee rate that is far below the market | nobody could raise that commitment's fee later |
//! | a rate above our limit, or one that the peer cannot afford | the fee would burn the channel's money |
//! | an HTLC beyond the channel's limits, or with an expiry that is no block height | the peer has agreed to these limits |
//! | a closing fee outside the ranges, our limit or the funder's balance, or a dust output to a legacy address | the channel is ending anyway, and that transaction would cost more or not be relayed |
//! | an error, or that it does not know the channel, unless a cooperative close may be complete | BOLT 1 demands it, and a peer that has lost its data depends on it |
//! | a wrong signature, preimage, secret, point, HTLC id or commitment number | the two sides no longer agree on the state |
//! | a message out of turn | BOLT 2 forbids it |

mod claims;
mod close_again;
pub mod close_fees;
mod deferred_shutdowns;
pub mod dust;
mod early_signatures;
mod fee_changes;
pub mod fee_rates;
pub mod final_hop;
mod finished_closes;
pub mod hooks;
mod incoming;
pub mod open_requests;
pub mod parking;
pub mod peer_errors;
mod pending_channels;
pub mod policies;
mod splicing;
pub mod unanswered;
mod unsigned_fundings;
mod view;

use std::{collections::BTreeSet, mem, ops::Deref, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{
    close_records::CloseRecords,
    held_messages::{Address, HeldMessages, drop_messages_for},
    queue::{CommitLock, CommitQueue},
};
use holdfast_proto::closing::MOST_HTLCS;
use lightning::{
    ln::{
        msgs::{self, BaseMessageHandler, ChannelMessageHandler, ErrorAction, MessageSendEvent},
        types::ChannelId,
    },
    types::features::{InitFeatures, NodeFeatures},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use self::{
    claims::Claims,
    close_again::CloseAgain,
    close_fees::LimitFees,
    deferred_shutdowns::DeferredShutdowns,
    dust::LimitDust,
    early_signatures::EarlySignatures,
    fee_changes::FeeChanges,
    finished_closes::FinishedCloses,
    hooks::{GateHooks, NoHooks},
    open_requests::OpenRequests,
    peer_errors::PeerErrors,
    pending_channels::PendingChannels,
    policies::Policies,
    unanswered::Unanswered,
    unsigned_fundings::UnsignedFundings,
    view::ChannelView,
};
use super::storage::PeerStorage;

type OnFunding = Box<dyn Fn(&CommitLock<'_>, Address) + Send + Sync>;

/// The channel manager, for the hub.
pub struct MessageGate<CM: Deref> {
    manager: CM,
    queue: Arc<CommitQueue>,
    hooks: Box<dyn GateHooks>,
    storage: Option<Arc<PeerStorage>>,
    close_fees: Option<Box<dyn LimitFees>>,
    dust: Option<Box<dyn LimitDust>>,
    policies: Option<Arc<Policies>>,
    on_funding: OnFunding,
    /// Returns how many HTLCs we offer at most in a new channel.
    new_slots: Box<dyn Fn() -> u16 + Send + Sync>,
    /// The peers who may make a channel of ours ready without confirmations.
    zero_conf_peers: BTreeSet<PublicKey>,
    /// Whether the manager can park HTLCs. Otherwise, it would fail those with the mark.
    parks: bool,
    /// Messages that have left the manager, and that were not processed yet.
    fresh: Mutex<Vec<MessageSendEvent>>,
    held: Mutex<HeldMessages>,
    shutdowns: Mutex<DeferredShutdowns>,
    signatures: Mutex<EarlySignatures>,
    fee_changes: Mutex<FeeChanges>,
    claims: Mutex<Claims>,
    pub unanswered: Arc<Unanswered>,
    pub peer_errors: Arc<PeerErrors>,
    pub open_requests: Arc<OpenRequests>,
    pending: Mutex<PendingChannels>,
    unsigned_fundings: UnsignedFundings,
    close_again: CloseAgain,
    finished_closes: FinishedCloses,
    /// The channels of connected peers: all channels of a peer that has resumed one, and each channel that became
    /// ready.
    live: Mutex<BTreeSet<Address>>,
    /// The connected peers for whom the hooks have seen each of our `channel_reestablish`.
    checked: Mutex<BTreeSet<PublicKey>>,
    /// The peers that we are disconnecting because of a message that LDK has not seen.
    dismissed: Mutex<BTreeSet<PublicKey>>,
    /// The live channels whose peer has sent `stfu`. Without splices, only a new connection ends that.
    quiescent: Mutex<BTreeSet<Address>>,
}

impl<CM: Deref> MessageGate<CM>
where
    CM::Target: ChannelMessageHandler + ChannelView,
{
    pub fn new(manager: CM, queue: Arc<CommitQueue>) -> Self {
        Self::with_hooks(manager, queue, Box::new(NoHooks))
    }

    pub fn with_hooks(manager: CM, queue: Arc<CommitQueue>, hooks: Box<dyn GateHooks>) -> Self {
        Self {
            held: Mutex::new(HeldMessages::new(queue.clone())),
            parks: manager.provided_node_features().supports_htlc_hold(),
            manager,
            queue,
            hooks,
            storage: None,
            close_fees: None,
            dust: None,
            policies: None,
            on_funding: Box::new(|_, _| ()),
            new_slots: Box::new(|| MOST_HTLCS),
            zero_conf_peers: BTreeSet::new(),
            fresh: Mutex::default(),
            shutdowns: Mutex::default(),
            signatures: Mutex::default(),
            fee_changes: Mutex::default(),
            claims: Mutex::default(),
            unanswered: Arc::default(),
            peer_errors: Arc::default(),
            open_requests: Arc::default(),
            pending: Mutex::default(),
            unsigned_fundings: UnsignedFundings::default(),
            close_again: CloseAgain::default(),
            finished_closes: FinishedCloses::default(),
            live: Mutex::default(),
            checked: Mutex::default(),
            dismissed: Mutex::default(),
            quiescent: Mutex::default(),
        }
    }

    /// Passes backups that peers return on to `storage`. Without this, they are ignored.
    pub fn with_storage(self, storage: Arc<PeerStorage>) -> Self {
        Self { storage: Some(storage), ..self }
    }

    /// Limits what cooperative closes may cost. Without this, LDK's defaults apply.
    pub fn with_close_fees(self, fees: impl LimitFees + 'static) -> Self {
        Self { close_fees: Some(Box::new(fees)), ..self }
    }

    /// Keeps channels open whose fee rate changes while they hold much dust. Without this, LDK closes them.
    pub fn with_dust_limits(self, limits: impl LimitDust + 'static) -> Self {
        Self { dust: Some(Box::new(limits)), ..self }
    }

    /// Limits the HTLCs that we offer in new channels. Without this, only their peers do.
    pub fn with_new_slots(self, slots: impl Fn() -> u16 + Send + Sync + 'static) -> Self {
        Self { new_slots: Box::new(slots), ..self }
    }

    pub fn with_zero_conf_peers(self, zero_conf_peers: BTreeSet<PublicKey>) -> Self {
        Self { zero_conf_peers, ..self }
    }

    pub fn with_policies(self, policies: Arc<Policies>) -> Self {
        Self { policies: Some(policies), ..self }
    }

    /// Reports each channel whose peer has named a funding output. LDK's own event comes only after a commit, and never
    /// if the channel closes first.
    pub fn on_funding(self, report: impl Fn(&CommitLock<'_>, Address) + Send + Sync + 'static) -> Self {
        Self { on_funding: Box::new(report), ..self }
    }

    /// Whether the connected peer has this channel with us.
    pub fn is_live(&self, peer: PublicKey, channel: ChannelId) -> bool {
        self.live().contains(&(peer, channel))
    }

    fn records(&self) -> &CloseRecords {
        self.queue.close_records()
    }

    /// Whether the peer does not know the channel only because it has finished a cooperative close before us.
    fn has_finished_close(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        self.finished_closes.wait_for(&*self.manager, self.records(), (peer, channel))
    }

    /// Passes LDK the deferred `shutdown`s of peers that have finished repeating older messages, once our funding has
    /// its confirmations.
    fn show_shutdowns(&self) {
        let has_repeated = |peer: &PublicKey, since| self.hooks.has_repeated(peer, since);
        let due = self.shutdowns().take_due(has_repeated, |address| self.lacks_confirmations(address));
        for (peer, msg) in due {
            self.show_shutdown(peer, &msg);
        }
    }

    /// Whether we fund the channel, and must not begin its close yet. One that has begun must go on, or LDK force-closes.
    fn lacks_confirmations(&self, (peer, channel): &Address) -> bool {
        self.manager.missing_confirmations(peer, channel) > Some(0)
            && self.manager.closing_state(peer, channel) == view::ClosingState::Open
    }

    /// Returns whether it has resumed any. The hooks must have seen all that LDK had to say at `now`.
    fn resume_pending(&self, now: Instant) -> bool {
        // Held throughout, so that no message reaches LDK after its connection has ended.
        let mut pending = self.pending();
        let due = pending.take_due(now, |(peer, channel)| {
            let is_closing = self.records().has_begun(channel) || self.hooks.close_signed(channel);
            !is_closing && !self.hooks.is_suspended(peer, channel) && self.manager.pending_with(peer).contains(channel)
        });
        due.iter().for_each(|(peer, msg)| self.manager.handle_channel_reestablish(*peer, msg));
        !due.is_empty()
    }

    /// Ends the connection instead of passing a message on. The peer's later updates build on that message, and LDK would
    /// close the channel over them. So they are dropped too, as if the connection had ended already.
    fn disconnect(&self, (node_id, channel_id): Address, why: &str) {
        self.dismissed().insert(node_id);
        let msg = msgs::WarningMessage { channel_id, data: why.to_owned() };
        let action = ErrorAction::DisconnectPeerWithWarning { msg };
        self.fresh().push(MessageSendEvent::HandleError { node_id, action });
    }

    fn is_dismissed(&self, peer: &PublicKey) -> bool {
        self.dismissed().contains(peer)
    }

    fn show_commitment(&self, peer: PublicKey, msg: &msgs::CommitmentSigned) {
        let (address, handle) = ((peer, msg.channel_id), || self.manager.handle_commitment_signed(peer, msg));
        let ids = self.claims().take(&address);
        let is_live = self.live().contains(&address);
        let Some(signer) = self.queue.signer().filter(|_| is_live) else { return handle() };
        let claimed = if ids.is_empty() { vec![] } else { self.manager.offered(&peer, &msg.channel_id, &ids) };
        signer.with_claimed(msg.channel_id, &claimed, handle);
    }

    fn show_shutdown(&self, peer: PublicKey, msg: &msgs::Shutdown) {
        if self.manager.missing_confirmations(&peer, &msg.channel_id).is_some() {
            // LDK counts a block before it passes it to the channels. Blocks are connected under this mutex.
            self.queue.with_state(|_| ());
        }
        if let Some(fees) = &self.close_fees {
            fees.raise_limit(&peer, &msg.channel_id);
        }
        self.manager.handle_shutdown(peer, msg);
    }

    /// Passes LDK the peer's `announcement_signatures` for this short channel id, if they wait.
    fn show_signatures(&self, address: Address, short_channel_id: u64) {
        let waiting = self.signatures().take(address, short_channel_id);
        if let Some(msg) = waiting {
            self.manager.handle_announcement_signatures(address.0, &msg);
        }
    }

    fn take_from_manager(&self) {
        if self.close_again.is_empty() {
            return self.fetch_from_manager();
        }
        // A channel cannot be closed during a monitor update. The manager would complete the update and send the HTLCs that
        // waited for it in one step, and the peer would force-close because of them.
        self.hooks.without_adding(&mut || {
            self.queue.with_state(|_| {
                self.manager.complete_updates();
                self.close_again.run(&*self.manager, self.records());
                self.fetch_from_manager();
                self.close_again.run(&*self.manager, self.records());
            });
        });
    }

    /// Fetches the manager's messages, except those that would resume a suspended channel.
    fn fetch_from_manager(&self) {
        let mut fresh = self.fresh();
        let mut events = self.manager.get_and_clear_pending_msg_events();
        events.iter_mut().for_each(parking::conceal);
        events.iter_mut().for_each(|event| early_signatures::ask_only_when_ready(&*self.manager, event));
        events.iter().for_each(|event| self.fee_changes().answered(event));
        events.iter().for_each(|event| self.unsigned_fundings.saw(event));
        if let Some(fees) = &self.close_fees {
            fees.limit_offers(&mut events);
        }
        fresh.extend(events.into_iter().filter(|event| match event {
            // LDK says this about a channel that it does not know, so that the peer closes it.
            MessageSendEvent::SendChannelReestablish { node_id, msg } if msg.next_local_commitment_number == 0 => {
                self.hooks.unknown(node_id, &msg.channel_id);
                true
            }
            MessageSendEvent::SendChannelReestablish { msg, .. } => self.hooks.may_resume(msg),
            _ => true,
        }));
    }

    fn live(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.live.lock()
    }

    fn checked(&self) -> MutexGuard<'_, BTreeSet<PublicKey>> {
        self.checked.lock()
    }

    fn dismissed(&self) -> MutexGuard<'_, BTreeSet<PublicKey>> {
        self.dismissed.lock()
    }

    fn quiescent(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.quiescent.lock()
    }

    fn fresh(&self) -> MutexGuard<'_, Vec<MessageSendEvent>> {
        self.fresh.lock()
    }

    fn shutdowns(&self) -> MutexGuard<'_, DeferredShutdowns> {
        self.shutdowns.lock()
    }

    fn signatures(&self) -> MutexGuard<'_, EarlySignatures> {
        self.signatures.lock()
    }

    fn pending(&self) -> MutexGuard<'_, PendingChannels> {
        self.pending.lock()
    }

    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock()
    }

    fn fee_changes(&self) -> MutexGuard<'_, FeeChanges> {
        self.fee_changes.lock()
    }

    fn held(&self) -> MutexGuard<'_, HeldMessages> {
        self.held.lock()
    }
}

impl<CM: Deref> BaseMessageHandler for MessageGate<CM>
where
    CM::Target: ChannelMessageHandler + ChannelView,
{
    fn get_and_clear_pending_msg_events(&self) -> Vec<MessageSendEvent> {
        self.show_shutdowns();
        let is_changing = |address @ (peer, channel): &Address| {
            self.manager.unacknowledged_adds(peer, channel) || self.fee_changes().is_unanswered(address)
        };
        let (mut held, now) = (self.held(), Instant::now());
        self.take_from_manager();
        if self.resume_pending(now) {
            self.take_from_manager();
        }
        let mut out: Vec<_> =
            mem::take(&mut *self.fresh()).into_iter().filter_map(|event| held.take_in(event, is_changing)).collect();
        out.extend(held.release(is_changing));
        let needs_commit = held.take_needs_commit();
        drop(held);
        if needs_commit {
            self.queue.wake();
        }
        for event in &out {
            if let MessageSendEvent::UpdateHTLCs { node_id, channel_id, .. } = event {
                self.unanswered.sent((*node_id, *channel_id));
            }
            if let MessageSendEvent::SendAnnouncementSignatures { node_id, msg } = event {
                self.show_signatures((*node_id, msg.channel_id), msg.short_channel_id);
            }
        }
        self.policies.iter().for_each(|policies| policies.sort(&mut out));
        // This waits for the signer outside of LDK's locks, so LDK's clock must be stopped; see `tick_manager`.
        let _leaving = self.queue.lock_leaving();
        out.iter_mut().for_each(|event| self.hooks.complete(event));
        out
    }

    fn peer_disconnected(&self, their_node_id: PublicKey) {
        self.pending().disconnected(&their_node_id);
        self.held().disconnected(&their_node_id);
        drop_messages_for(&their_node_id, &mut self.fresh());
        self.shutdowns().disconnected(&their_node_id);
        self.signatures().disconnected(&their_node_id);
        self.fee_changes().disconnected(&their_node_id);
        self.claims().disconnected(&their_node_id);
        self.unanswered.disconnected(&their_node_id);
        self.dust.iter().for_each(|dust| dust.disconnected(&their_node_id));
        self.policies.iter().for_each(|policies| policies.disconnected(&their_node_id));
        self.close_again.disconnected(&their_node_id);
        self.checked().remove(&their_node_id);
        self.dismissed().remove(&their_node_id);
        self.quiescent().retain(|(peer, _)| *peer != their_node_id);
        self.live().retain(|(peer, _)| *peer != their_node_id);
        self.manager.peer_disconnected(their_node_id);
        self.open_requests.disconnected(&their_node_id);
        if !self.manager.channels_with(&their_node_id).is_empty() {
            self.hooks.disconnected(their_node_id);
        }
    }

    fn provided_node_features(&self) -> NodeFeatures {
        let mut features = self.manager.provided_node_features();
        features.clear_splicing();
        features.clear_htlc_hold();
        features
    }

    fn provided_init_features(&self, their_node_id: PublicKey) -> InitFeatures {
        let mut features = self.manager.provided_init_features(their_node_id);
        features.clear_splicing();
        features.clear_htlc_hold();
        features
    }

    fn peer_connected(&self, their_node_id: PublicKey, init: &msgs::Init, inbound: bool) -> Result<(), ()> {
        self.manager.peer_connected(their_node_id, init, inbound)?;
        let channels = self.manager.pending_with(&their_node_id);
        self.pending().connected(their_node_id, channels);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
