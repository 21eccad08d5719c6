//! Applies the decisions about a database that has [lost commits](holdfast_requests::restore) to the channels that peers resume.

use std::{sync::Arc, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_lightning::peers::gate::hooks::GateHooks;
use holdfast_requests::restore::{Restore, Resumption};
use lightning::ln::{
    msgs::{ChannelReestablish, MessageSendEvent, UpdateAddHTLC},
    types::ChannelId,
};
use tokio::time::Instant;

use super::{proofs::Proofs, resume::Resume};

pub struct Restored {
    pub resume: Resume,
    pub proofs: Proofs,
    pub restore: Arc<Restore>,
}

// A new hook must reach `Resume` too.
#[deny(clippy::missing_trait_methods)]
impl GateHooks for Restored {
    fn may_resume(&self, message: &ChannelReestablish) -> bool {
        self.proofs.saw_ours(message);
        let (agrees, is_behind) = (self.resume.may_resume(message), self.resume.is_behind(message));
        if !agrees && !is_behind {
            self.resume.note_forgotten(&self.restore, message.channel_id);
        }
        match self.restore.resumes(message.channel_id, is_behind) {
            Resumption::Resume => agrees,
            Resumption::Wait => false,
            Resumption::AskToClose => true,
        }
    }

    fn proves_old_state(&self, peer: &PublicKey, message: &ChannelReestablish) -> bool {
        self.proofs.check(peer, message)
    }

    /// An operator may recover channels before accepting the loss.
    fn is_suspended(&self, peer: &PublicKey, channel: &ChannelId) -> bool {
        let is_ignored = self.restore.ignores(channel) || self.proofs.may_be_in_newer_image(peer, channel);
        self.resume.is_suspended(peer, channel) || is_ignored && !self.resume.asked().is_recovering(channel)
    }

    fn complete(&self, message: &mut MessageSendEvent) {
        if let MessageSendEvent::SendChannelReestablish { node_id, msg } = message
            && self.restore.is_given_up(&msg.channel_id)
        {
            tracing::info!(channel = %msg.channel_id, peer = %node_id, "asking the peer to close a channel whose state is lost");
            // BOLT 2 obliges the peer to fail the channel. LND would ignore an `error`, and LDK our true numbers.
            (msg.next_local_commitment_number, msg.next_remote_commitment_number) = (0, 0);
            msg.your_last_per_commitment_secret = [1; 32];
        }
        self.resume.complete(message);
    }

    fn unknown(&self, peer: &PublicKey, channel: &ChannelId) {
        self.resume.unknown(peer, channel);
    }

    fn has_repeated(&self, peer: &PublicKey, since: Instant) -> bool {
        self.resume.has_repeated(peer, since)
    }

    fn close_signed(&self, channel: &ChannelId) -> bool {
        self.resume.close_signed(channel)
    }

    fn without_adding(&self, resume: &mut dyn FnMut()) {
        self.resume.without_adding(resume);
    }

    fn ends_here(&self, message: &UpdateAddHTLC, linger: Duration) -> bool {
        self.resume.ends_here(message, linger)
    }

    fn has_fatal_onion(&self, message: &UpdateAddHTLC) -> bool {
        self.resume.has_fatal_onion(message)
    }

    fn htlc_arrived(&self, message: &UpdateAddHTLC) {
        self.resume.htlc_arrived(message);
    }

    fn disconnected(&self, peer: PublicKey) {
        self.resume.disconnected(peer);
    }

    fn channel_ready(&self, peer: PublicKey) {
        self.resume.channel_ready(peer);
    }

    fn committed_by(&self, peer: PublicKey) {
        self.resume.committed_by(peer);
    }
}
