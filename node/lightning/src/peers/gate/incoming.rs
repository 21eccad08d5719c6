//! What the gate does with each message of a peer.

use std::ops::Deref;

use bitcoin::{constants::ChainHash, secp256k1::PublicKey};
use holdfast_proto::closing::MOST_HTLCS;
use holdfast_routing::failure::BAD_ONION;
use lightning::{
    chain::chaininterface::FEERATE_FLOOR_SATS_PER_KW,
    ln::{
        msgs::{self, ChannelMessageHandler},
        types::ChannelId,
    },
};

use super::{
    MessageGate, final_hop, parking, splicing,
    view::{ChannelView, ClosingState},
};

/// The largest backup that LDK keeps for a peer.
const MAX_PEER_STORAGE: usize = 1024;
/// The confirmations that a channel of ours needs at least, unless a trusted peer takes it with none.
const LEAST_DEPTH: u32 = lightning::chain::channelmonitor::ANTI_REORG_DELAY;

/// Passes messages on unchanged.
macro_rules! pass {
    ($($name:ident($message:ty)),* $(,)?) => {
        $(fn $name(&self, their_node_id: PublicKey, msg: $message) {
            if !self.is_dismissed(&their_node_id) {
                self.manager.$name(their_node_id, msg);
            }
        })*
    };
}

impl<CM: Deref> ChannelMessageHandler for MessageGate<CM>
where
    CM::Target: ChannelMessageHandler + ChannelView,
{
    /// Never reaches LDK, which would mistake our backup for a newer state of its own and stop the process.
    fn handle_peer_storage_retrieval(&self, their_node_id: PublicKey, msg: msgs::PeerStorageRetrieval) {
        if let Some(storage) = &self.storage {
            storage.returned(&their_node_id, &msg.data);
        }
    }

    fn handle_channel_reestablish(&self, their_node_id: PublicKey, msg: &msgs::ChannelReestablish) {
        let channel = msg.channel_id;
        if let Some(storage) = &self.storage {
            storage.heard(&their_node_id);
        }
        // Our own `channel_reestablish` has been in the manager since the peer connected. Check it before LDK sees the
        // peer's. That visits every channel of the node, so it happens once for each connection.
        if !self.checked().contains(&their_node_id) || !self.close_again.is_empty() {
            self.take_from_manager();
            self.checked().insert(their_node_id);
        }
        // Before the proof, whose check may end the time in which unknown channels are suspended.
        let is_suspended = self.hooks.is_suspended(&their_node_id, &channel);
        if self.hooks.proves_old_state(&their_node_id, msg) && !is_suspended {
            // The peer may have our `channel_reestablish`, and LDK would close the channel over its next update.
            return self.disconnect((their_node_id, channel), "this channel is suspended");
        }
        if is_suspended {
            tracing::warn!(%channel, "the peer resumes a suspended channel; ignoring it");
            return;
        }
        // This is how LDK and LND say that they do not know the channel.
        if msg.next_local_commitment_number == 0 {
            // LDK would send the same answer, and two LDK nodes would go on forever.
            if self.manager.closing_state(&their_node_id, &channel) == ClosingState::Unknown {
                tracing::debug!(%channel, "neither we nor the peer know this channel");
                return;
            }
            if self.has_finished_close(&their_node_id, &channel) {
                return;
            }
        }
        // LDK would answer that it does not know a channel that it closed cooperatively, and the peer would force-close.
        if self.records().is_signed(&channel)
            && self.manager.closing_state(&their_node_id, &channel) == ClosingState::Unknown
        {
            tracing::info!(%channel, "the peer resumes a channel whose closing transaction is signed; it will see that on chain");
            return;
        }
        // Only for channels that exist: otherwise a peer could fill our memory.
        let is_live = || self.is_live(their_node_id, channel);
        if !is_live() {
            // Adds all channels of the peer, because listing them again for each would take too long.
            let theirs = self.manager.channels_with(&their_node_id);
            self.live().extend(theirs.into_iter().map(|channel| (their_node_id, channel)));
            self.dust.iter().for_each(|dust| dust.restore(&their_node_id));
        }
        if is_live() {
            self.shutdowns().resumed(their_node_id, channel);
        }
        let was_resumed = self.pending().answered(&(their_node_id, channel));
        // LDK closes a channel that is resumed twice. That is right only if the peer does not know the channel.
        if was_resumed && msg.next_local_commitment_number != 0 {
            if (msg.next_local_commitment_number, msg.next_remote_commitment_number) != (1, 0) {
                self.disconnect((their_node_id, channel), "channel_reestablish came too late");
            }
            return;
        }
        if !self.records().has_begun(&channel) && !self.hooks.close_signed(&channel) {
            return self.manager.handle_channel_reestablish(their_node_id, msg);
        }
        // LDK can close a channel only after its peer has resumed it, so for a moment this one is open. The peer would
        // force-close if it got another HTLC.
        self.hooks.without_adding(&mut || {
            self.queue.with_state(|_| {
                self.manager.handle_channel_reestablish(their_node_id, msg);
                self.close_again.add(their_node_id, channel);
                self.close_again.run(&*self.manager, self.records());
            });
        });
    }

    /// After a reconnection, an LDK peer repeats its `shutdown` before the HTLCs that preceded it, and our LDK force-closes
    /// because of that. So a `shutdown` waits until the peer must have repeated everything.
    fn handle_shutdown(&self, their_node_id: PublicKey, msg: &msgs::Shutdown) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        self.shutdowns().defer(their_node_id, msg);
        self.show_shutdowns();
    }

    /// All HTLCs of the peer are resolved, so its `shutdown` need not wait any longer.
    fn handle_closing_signed(&self, their_node_id: PublicKey, msg: &msgs::ClosingSigned) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        // It has crossed our last one. LDK would answer with an error, and the peer would force-close.
        if self.manager.closing_state(&their_node_id, &msg.channel_id) == ClosingState::Unknown {
            return;
        }
        // It would release the peer's `shutdown`. No honest peer sends it, because the funder makes the first offer.
        if self.lacks_confirmations(&(their_node_id, msg.channel_id)) {
            return;
        }
        let shutdown = self.shutdowns().take(their_node_id, msg.channel_id);
        if let Some(shutdown) = shutdown {
            self.show_shutdown(their_node_id, &shutdown);
        }
        if !self.close_fees.as_ref().is_some_and(|fees| fees.insists(&their_node_id, msg)) {
            self.manager.handle_closing_signed(their_node_id, msg);
        }
    }

    fn handle_error(&self, their_node_id: PublicKey, msg: &msgs::ErrorMessage) {
        if self.disconnect_if_recoverable(their_node_id, msg) {
            return;
        }
        if !msg.channel_id.is_zero() && self.has_finished_close(&their_node_id, &msg.channel_id) {
            return;
        }
        self.manager.handle_error(their_node_id, msg);
    }

    /// LDK has no setting for the number of our own HTLCs, but it obeys the peer's.
    fn handle_open_channel(&self, their_node_id: PublicKey, msg: &msgs::OpenChannel) {
        if !self.is_dismissed(&their_node_id) {
            let mut msg = msg.clone();
            lower_slots(&mut msg.common_fields.max_accepted_htlcs, (self.new_slots)());
            let pass_on = || self.manager.handle_open_channel(their_node_id, &msg);
            if !self.open_requests.asked(their_node_id, &msg, pass_on) {
                self.disconnect(
                    (their_node_id, msg.common_fields.temporary_channel_id),
                    "too many or too large open_channel",
                );
            }
        }
    }

    /// LDK closes a ready channel as soon as the block with its funding is replaced, and LND is content with one block.
    fn handle_accept_channel(&self, their_node_id: PublicKey, msg: &msgs::AcceptChannel) {
        let mut msg = msg.clone();
        let depth = &mut msg.common_fields.minimum_depth;
        if *depth > 0 || !self.zero_conf_peers.contains(&their_node_id) {
            *depth = LEAST_DEPTH.max(*depth);
        }
        lower_slots(&mut msg.common_fields.max_accepted_htlcs, (self.new_slots)());
        self.manager.handle_accept_channel(their_node_id, &msg);
    }

    fn handle_funding_created(&self, their_node_id: PublicKey, msg: &msgs::FundingCreated) {
        let channel = ChannelId::v1_from_funding_txid(msg.funding_txid.as_ref(), msg.funding_output_index);
        if self.queue.used_ids.has(&channel) {
            return self.manager.abandon(&their_node_id, &msg.temporary_channel_id, "another channel has had this id");
        }
        self.unsigned_fundings.add((their_node_id, channel));
        self.manager.handle_funding_created(their_node_id, msg);
        self.unsigned_fundings.forget_gone(&*self.manager, &their_node_id);
        // Only for channels that exist: otherwise a stranger could keep the mutex busy.
        if self.manager.closing_state(&their_node_id, &channel) != ClosingState::Unknown {
            self.queue.with_state(|locked| (self.on_funding)(locked, (their_node_id, channel)));
        }
    }

    fn handle_channel_ready(&self, their_node_id: PublicKey, msg: &msgs::ChannelReady) {
        if self.unsigned_fundings.has(&(their_node_id, msg.channel_id)) {
            return self.disconnect((their_node_id, msg.channel_id), "channel_ready came before funding_signed");
        }
        let is_live = self.is_live(their_node_id, msg.channel_id);
        if !is_live && self.manager.closing_state(&their_node_id, &msg.channel_id) != ClosingState::Unknown {
            self.live().insert((their_node_id, msg.channel_id));
            self.dust.iter().for_each(|dust| dust.restore(&their_node_id));
        }
        if self.is_live(their_node_id, msg.channel_id) {
            self.hooks.channel_ready(their_node_id);
        }
        self.manager.handle_channel_ready(their_node_id, msg);
        self.pending().ready(&(their_node_id, msg.channel_id));
    }

    /// The hook asks the signer about the HTLC, so a peer must not reach it with channels that do not exist.
    fn handle_update_add_htlc(&self, their_node_id: PublicKey, msg: &msgs::UpdateAddHTLC) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        // LDK would only disconnect too, without checking the id. So the hook's copy could replace that of a real HTLC.
        if self.quiescent().contains(&(their_node_id, msg.channel_id)) {
            return self.disconnect((their_node_id, msg.channel_id), "update_add_htlc came after stfu");
        }
        let mut spoiled = None;
        if self.is_live(their_node_id, msg.channel_id) {
            self.hooks.htlc_arrived(msg);
            spoiled = self.hooks.has_fatal_onion(msg).then(|| final_hop::spoil(msg));
        }
        let msg = spoiled.as_ref().unwrap_or(msg);
        let marked = self.parks.then(|| parking::mark(msg, !self.hooks.ends_here(msg, self.queue.linger_time())));
        self.manager.handle_update_add_htlc(their_node_id, marked.as_ref().unwrap_or(msg));
    }

    fn handle_update_fulfill_htlc(&self, their_node_id: PublicKey, msg: msgs::UpdateFulfillHTLC) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        if self.is_live(their_node_id, msg.channel_id) {
            self.claims().add((their_node_id, msg.channel_id), msg.htlc_id);
        }
        self.manager.handle_update_fulfill_htlc(their_node_id, msg);
    }

    /// LDK closes the channel if the code lacks this flag, which older versions of LND leave out. No signature covers it.
    fn handle_update_fail_malformed_htlc(&self, their_node_id: PublicKey, msg: &msgs::UpdateFailMalformedHTLC) {
        if !self.is_dismissed(&their_node_id) {
            let mut msg = msg.clone();
            msg.failure_code |= BAD_ONION;
            self.manager.handle_update_fail_malformed_htlc(their_node_id, &msg);
        }
    }

    fn handle_update_fee(&self, their_node_id: PublicKey, msg: &msgs::UpdateFee) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        // Only for channels that exist: otherwise a peer could fill our memory.
        if self.is_live(their_node_id, msg.channel_id) {
            // LND before 0.21.5 proposes such a rate in a cheap market. It never signs it, and forgets it with the connection.
            if msg.feerate_per_kw < FEERATE_FLOOR_SATS_PER_KW {
                tracing::warn!(
                    peer = %their_node_id, channel = %msg.channel_id, sat_per_kw = msg.feerate_per_kw,
                    "disconnecting a peer that proposes less than 1 sat/vB; if the channel stays unusable, force-close it"
                );
                return self.disconnect((their_node_id, msg.channel_id), "update_fee must be at least 253 sat/kw");
            }
            self.fee_changes().proposed((their_node_id, msg.channel_id));
            self.dust.iter().for_each(|dust| dust.propose(their_node_id, msg));
        }
        self.manager.handle_update_fee(their_node_id, msg);
    }

    fn handle_commitment_signed(&self, their_node_id: PublicKey, msg: &msgs::CommitmentSigned) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        self.fee_changes().signed((their_node_id, msg.channel_id));
        match self.dust.as_ref().and_then(|dust| Some((dust, dust.take_proposed(their_node_id, msg.channel_id)?))) {
            Some((dust, feerate)) => self.hooks.without_adding(&mut || {
                dust.raise(&their_node_id, &msg.channel_id, feerate);
                self.show_commitment(their_node_id, msg);
                dust.restore(&their_node_id);
            }),
            None => self.show_commitment(their_node_id, msg),
        }
        self.shutdowns().signed(their_node_id, msg.channel_id);
        self.hooks.committed_by(their_node_id);
    }

    fn handle_revoke_and_ack(&self, their_node_id: PublicKey, msg: &msgs::RevokeAndACK) {
        if !self.is_dismissed(&their_node_id) {
            self.unanswered.answered(&(their_node_id, msg.channel_id));
            self.manager.handle_revoke_and_ack(their_node_id, msg);
            self.dust.iter().for_each(|dust| dust.revoked(their_node_id, msg.channel_id));
        }
    }

    fn handle_announcement_signatures(&self, their_node_id: PublicKey, msg: &msgs::AnnouncementSignatures) {
        // Kept before we look at the channel, because another thread may be making it ready.
        let channels = self.manager.channels_with(&their_node_id);
        self.signatures().keep(their_node_id, msg, &channels);
        if let Some(short_channel_id) = self.manager.short_id(&their_node_id, &msg.channel_id) {
            self.show_signatures((their_node_id, msg.channel_id), short_channel_id);
        }
    }

    /// LDK would warn about a larger backup, and about one from a peer without a channel. Core Lightning sends its backup
    /// to every peer, after every change of a channel.
    fn handle_peer_storage(&self, their_node_id: PublicKey, msg: msgs::PeerStorage) {
        if msg.data.len() <= MAX_PEER_STORAGE && !self.manager.channels_with(&their_node_id).is_empty() {
            self.manager.handle_peer_storage(their_node_id, msg);
        } else {
            tracing::debug!(peer = %their_node_id, bytes = msg.data.len(), "not keeping the peer's backup");
        }
    }

    fn handle_stfu(&self, their_node_id: PublicKey, msg: &msgs::Stfu) {
        if self.is_dismissed(&their_node_id) {
            return;
        }
        if self.is_live(their_node_id, msg.channel_id) {
            self.quiescent().insert((their_node_id, msg.channel_id));
        }
        self.manager.handle_stfu(their_node_id, msg);
    }

    fn handle_splice_init(&self, their_node_id: PublicKey, msg: &msgs::SpliceInit) {
        self.fresh().push(splicing::refuse(their_node_id, msg));
    }

    pass! {
        handle_open_channel_v2(&msgs::OpenChannelV2),
        handle_accept_channel_v2(&msgs::AcceptChannelV2),
        handle_funding_signed(&msgs::FundingSigned),
        handle_splice_ack(&msgs::SpliceAck),
        handle_splice_locked(&msgs::SpliceLocked),
        handle_tx_add_input(&msgs::TxAddInput),
        handle_tx_add_output(&msgs::TxAddOutput),
        handle_tx_remove_input(&msgs::TxRemoveInput),
        handle_tx_remove_output(&msgs::TxRemoveOutput),
        handle_tx_complete(&msgs::TxComplete),
        handle_tx_signatures(&msgs::TxSignatures),
        handle_tx_init_rbf(&msgs::TxInitRbf),
        handle_tx_ack_rbf(&msgs::TxAckRbf),
        handle_tx_abort(&msgs::TxAbort),
        handle_update_fail_htlc(&msgs::UpdateFailHTLC),
        handle_channel_update(&msgs::ChannelUpdate),
    }

    fn handle_commitment_signed_batch(
        &self,
        their_node_id: PublicKey,
        channel_id: ChannelId,
        batch: Vec<msgs::CommitmentSigned>,
    ) {
        self.manager.handle_commitment_signed_batch(their_node_id, channel_id, batch);
    }

    fn get_chain_hashes(&self) -> Option<Vec<ChainHash>> {
        self.manager.get_chain_hashes()
    }

    fn message_received(&self) {
        self.manager.message_received();
    }
}

/// Leaves a number that BOLT 2 forbids as it is, so that LDK rejects the channel.
fn lower_slots(max_accepted_htlcs: &mut u16, most: u16) {
    if (most..=MOST_HTLCS).contains(max_accepted_htlcs) {
        *max_accepted_htlcs = most;
    }
}
