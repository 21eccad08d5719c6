//! Compares each channel with the signer's record when the term begins, and before it resumes (P6). Also asks the signer for
//! shared secrets before LDK needs them.
//!
//! The signer's record is never behind: the last leader stored the facts that the signer did not know yet, and the
//! signer has received those that can go ([`stored_facts`]). If the record is ahead of the database, the database has lost
//! something: it was restored from a backup, or a standby was not up to date. Such a channel is not resumed. The signer
//! would refuse to sign or revoke a state twice anyway, and LDK would then force-close the channel. This way, the
//! operator or the peer decides.
//!
//! If the signer has not seen what the database has committed, it has lost its record. It would refuse LDK's requests,
//! and LDK would force-close the channel as well. This is checked only when a channel first resumes in a term: later,
//! the node is ahead of what the signer reported at the start.
//!
//! If an operator has accepted that the signer lost its record, the channel is closed instead ([`close_lost`]). As long
//! as the guard may still be repaired, the channel resumes, and waits because the signer signs no new state.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    thread,
    time::Duration,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{policy_signatures, queue::CommitQueue};
use holdfast_encoding::{CommitmentNumbers, EncodedChannel};
use holdfast_lightning::{channels::recovery::asked::Asked, ldk::ChannelManager, peers::gate::hooks::GateHooks};
use holdfast_payments::forwarding::forwards::Forwards;
use holdfast_proto::error::Error;
use holdfast_requests::restore::{Forgotten, Restore};
use holdfast_signer_client::{RemoteKeys, v1};
use lightning::ln::{
    msgs::{ChannelReestablish, MessageSendEvent, UpdateAddHTLC},
    types::ChannelId,
};
use parking_lot::{Mutex, MutexGuard};

#[cfg(doc)]
use holdfast_commit::committer::stored_facts;

/// How many requests the signer gets at a time.
const AT_ONCE: usize = 16;
/// Fewer channels are not worth another request.
const FEW: usize = 16;
/// After a takeover, an onion's secret may queue behind handshakes. Without it, the HTLC would wait for all peers.
const BUSY_SIGNER: Duration = Duration::from_millis(250);

/// The signer's records as of the start of this term.
pub struct Resume {
    keys: Arc<RemoteKeys>,
    states: HashMap<ChannelId, v1::GetChannelStateResponse>,
    /// Channels that are not resumed.
    suspended: Mutex<BTreeSet<ChannelId>>,
    asked: Arc<Asked>,
    /// Channels that were checked in this term.
    resumed: Mutex<BTreeSet<ChannelId>>,
    forwards: Arc<Forwards>,
}

impl Resume {
    /// Asks the signer about each channel. Blocks while it is unavailable.
    pub fn ask(
        keys: Arc<RemoteKeys>,
        forwards: Arc<Forwards>,
        channels: &[(ChannelId, [u8; 32])],
    ) -> Result<Self, Error> {
        let share = channels.len().div_ceil(AT_ONCE).max(FEW);
        let states = thread::scope(|scope| {
            let asked: Vec<_> = channels
                .chunks(share)
                .map(|share| {
                    let keys = &keys;
                    scope.spawn(move || {
                        let (ids, keys_ids): (Vec<ChannelId>, Vec<[u8; 32]>) = share.iter().copied().unzip();
                        keys.expected_states(&keys_ids).map(|states| ids.into_iter().zip(states))
                    })
                })
                .collect();
            let mut states = HashMap::with_capacity(channels.len());
            for asking in asked {
                match asking.join() {
                    Ok(answers) => states.extend(answers?),
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            Ok::<_, Error>(states)
        })?;
        Ok(Self {
            keys,
            states,
            forwards,
            suspended: Mutex::default(),
            asked: Arc::default(),
            resumed: Mutex::default(),
        })
    }

    /// Peers that were told that we have lost our channel with them.
    pub fn asked(&self) -> Arc<Asked> {
        self.asked.clone()
    }

    /// The channels whose commitment the signer has signed for broadcast, and the commitment's number.
    pub fn signed_for_broadcast(&self) -> HashMap<ChannelId, u64> {
        signed_for_broadcast(&self.states)
    }

    /// The channels that can only be closed, because an operator has accepted that the signer lost their records.
    pub fn lost(&self) -> BTreeSet<ChannelId> {
        // The operator may still put the newest guard back.
        if self.keys.info().old_copies.is_some_and(|copies| copies.held) {
            return BTreeSet::new();
        }
        self.states.iter().filter(|(_, state)| state.lost).map(|(channel, _)| *channel).collect()
    }

    /// The newest commitment of ours that the signer has revoked.
    pub fn revoked(&self, channel: &ChannelId) -> Option<u64> {
        self.states.get(channel)?.holder_revoked
    }

    /// The channels for which the signer would sign further states. Only those can have moved on under a newer guard.
    pub fn active(&self) -> impl Iterator<Item = ChannelId> {
        let is_active = |state: &v1::GetChannelStateResponse| {
            state.known && !state.lost && !state.close_signed && state.holder_signed.is_none()
        };
        self.states.iter().filter(move |(_, state)| is_active(state)).map(|(channel, _)| *channel)
    }

    /// Finds the `stored` channels of which the signer has a newer state, without waiting for their peers. Otherwise, the
    /// node could repeat a lost payment through another channel.
    pub fn find_stale(&self, stored: &[EncodedChannel], restore: &Restore) {
        for channel in stored {
            if let Some(why) = self.states.get(&channel.id).and_then(|state| stale(state, channel.numbers)) {
                tracing::error!(channel = %channel.id, why, "database behind signer: this channel is suspended");
                restore.note_stale(channel.id);
            }
        }
    }

    /// Finds the channels that the signer has no record of, without waiting for their peers.
    pub fn find_forgotten(&self, manager: &ChannelManager, restore: &Restore) {
        if !self.states.values().any(is_blank) {
            return;
        }
        for open in manager.list_channels() {
            // A channel that the peer opens is stored before we sign its first commitment.
            let was_signed = open.is_outbound || open.is_channel_ready || open.confirmations > Some(0);
            if was_signed && self.states.get(&open.channel_id).is_some_and(is_blank) {
                tracing::error!(channel = %open.channel_id, "signer behind database: it has no record of this channel");
                self.note_forgotten(restore, open.channel_id);
            }
        }
    }

    /// An accepted loss explains a missing record. It does not explain an outdated one, which it would have marked.
    pub fn note_forgotten(&self, restore: &Restore, channel: ChannelId) {
        let is_accepted = self.keys.info().accepted_losses > 0 && self.states.get(&channel).is_some_and(is_blank);
        restore.set_forgotten(channel, if is_accepted { Forgotten::GivenUp } else { Forgotten::Suspended });
    }

    /// Whether the signer has a newer state of the channel than the one that we would resume.
    pub fn is_behind(&self, ours: &ChannelReestablish) -> bool {
        let (next_holder, next_revocation) = (ours.next_local_commitment_number, ours.next_remote_commitment_number);
        self.states.get(&ours.channel_id).is_some_and(|state| behind(state, next_holder, next_revocation).is_some())
    }

    fn suspended(&self) -> MutexGuard<'_, BTreeSet<ChannelId>> {
        self.suspended.lock()
    }
}

impl GateHooks for Resume {
    fn may_resume(&self, message: &ChannelReestablish) -> bool {
        let Some(state) = self.states.get(&message.channel_id) else { return true };
        let (next_holder, next_revocation) =
            (message.next_local_commitment_number, message.next_remote_commitment_number);
        if let Some(why) = behind(state, next_holder, next_revocation) {
            if self.suspended().insert(message.channel_id) {
                tracing::error!(channel = %message.channel_id, why, "database behind signer: this channel is suspended");
            }
            return false;
        }
        if self.suspended().contains(&message.channel_id) {
            return false;
        }
        let first = self.resumed.lock().insert(message.channel_id);
        if first && let Some(why) = forgotten(state, next_holder, next_revocation) {
            self.suspended().insert(message.channel_id);
            tracing::error!(channel = %message.channel_id, why, "signer behind database: this channel is suspended");
            return false;
        }
        true
    }

    fn unknown(&self, peer: &PublicKey, channel: &ChannelId) {
        self.asked.told(peer, channel);
    }

    fn is_suspended(&self, _: &PublicKey, channel: &ChannelId) -> bool {
        self.suspended().contains(channel)
    }

    fn close_signed(&self, channel: &ChannelId) -> bool {
        self.states.get(channel).is_some_and(|state| state.close_signed)
    }

    fn without_adding(&self, resume: &mut dyn FnMut()) {
        self.forwards.pause(resume);
    }

    fn complete(&self, message: &mut MessageSendEvent) {
        policy_signatures::complete(message, |update| self.keys.channel_update_signature(update));
    }

    fn ends_here(&self, message: &UpdateAddHTLC, linger: Duration) -> bool {
        if let Ok(point) = message.onion_routing_packet.public_key
            && self.forwards.receives_early()
        {
            self.keys.has_ecdh(&point, BUSY_SIGNER);
        }
        let ends_here = holdfast_lightning::peers::gate::parking::ends_here(message, &self.keys, linger);
        if !ends_here {
            self.forwards.expect();
        }
        ends_here
    }

    fn has_fatal_onion(&self, message: &UpdateAddHTLC) -> bool {
        holdfast_lightning::peers::gate::final_hop::is_fatal(message, &self.keys)
    }

    fn htlc_arrived(&self, message: &UpdateAddHTLC) {
        if let Ok(point) = message.onion_routing_packet.public_key {
            self.keys.prefetch_ecdh([point]);
        }
        if self.forwards.screening.onward.arrived(message, &self.keys) {
            self.forwards.screening.wake();
        }
    }

    fn channel_ready(&self, peer: PublicKey) {
        self.forwards.screening.onward.ready(peer);
    }

    fn committed_by(&self, peer: PublicKey) {
        self.forwards.screening.committed_by(peer);
    }

    fn disconnected(&self, peer: PublicKey) {
        self.forwards.absent.add(peer);
    }
}

/// Explains why the database's state of a channel, as in its `channel_reestablish` (BOLT 2), is older than the
/// signer's.
///
/// The signer may be ahead of a commit only by what the protocol's order allows: it revokes our commitment n - 1 only after n
/// is committed, and signs the peer's commitment k + 2 only after the revocation of k is committed.
fn behind(signer: &v1::GetChannelStateResponse, next_holder: u64, next_revocation: u64) -> Option<String> {
    if let Some(revoked) = signer.holder_revoked.filter(|revoked| *revoked + 1 >= next_holder) {
        return Some(format!("our commitment {revoked} is revoked, but the database has none after it"));
    }
    if let Some(signed) = signer.counterparty_number.filter(|signed| *signed > next_revocation + 1) {
        return Some(format!(
            "the peer's commitment {signed} is signed, but the database has only {next_revocation} revocations"
        ));
    }
    if let Some(revoked) = signer.counterparty_revoked.filter(|revoked| *revoked > next_revocation) {
        return Some(format!(
            "the peer revoked commitment {revoked}, but the database has only {next_revocation} revocations"
        ));
    }
    None
}

/// Like [`behind`], and also notices a signed commitment that the peer has not answered yet. The node commits each one
/// before it asks for the signature (P2), but `channel_reestablish` does not show that.
fn stale(signer: &v1::GetChannelStateResponse, stored: CommitmentNumbers) -> Option<String> {
    let built = stored.next_revocation + u64::from(stored.awaits_revocation);
    match signer.counterparty_number {
        Some(signed) if signed > built => {
            Some(format!("the peer's commitment {signed} is signed, but the database has none after {built}"))
        }
        _ => behind(signer, stored.next_holder, stored.next_revocation),
    }
}

/// Whether a sound guard says that nothing was ever signed for the channel.
fn is_blank(signer: &v1::GetChannelStateResponse) -> bool {
    signer.counterparty_number.is_none() && !signer.lost && !signer.uncertain
}

/// Explains what the database has committed and the signer does not know, although it has heard the stored facts.
fn forgotten(signer: &v1::GetChannelStateResponse, next_holder: u64, next_revocation: u64) -> Option<String> {
    // LDK can close a lost channel only after its peer has resumed it.
    if signer.lost || signer.uncertain {
        return None;
    }
    // The first commitment is committed before the signer gets the parameters to validate it.
    if next_holder > 1 && signer.holder_number.is_none_or(|number| number + 1 < next_holder) {
        return Some(format!("our commitment {} is committed, but the signer has no record of it", next_holder - 1));
    }
    if next_revocation > 0 && signer.counterparty_revoked.is_none_or(|revoked| revoked + 1 < next_revocation) {
        return Some(format!(
            "the peer revoked commitment {}, but the signer has no record of it",
            next_revocation - 1
        ));
    }
    None
}

fn signed_for_broadcast(signer: &HashMap<ChannelId, v1::GetChannelStateResponse>) -> HashMap<ChannelId, u64> {
    signer.iter().filter_map(|(channel, state)| Some((*channel, state.holder_signed?))).collect()
}

/// Closes those of the `open` channels whose record the signer has lost, because it refuses their payments. Each comes
/// with its number of pending HTLCs. The peers' gate begins the close as soon as the peer has resumed the channel.
pub fn close_lost(queue: &CommitQueue, lost: &BTreeSet<ChannelId>, open: impl IntoIterator<Item = (ChannelId, usize)>) {
    for (channel, htlcs) in open.into_iter().filter(|(channel, _)| lost.contains(channel)) {
        queue.begin_close(channel, None);
        match htlcs {
            0 => tracing::warn!(
                %channel,
                "the signer has lost its record of this channel: closing it when its peer is connected"
            ),
            // To remove them, the signer would have to sign a new state.
            _ => tracing::error!(
                %channel,
                htlcs,
                "the signer has lost its record of this channel, and pending HTLCs prevent a cooperative close: ask \
                 the peer's operator to force-close; otherwise, the peer does so when an HTLC expires"
            ),
        }
    }
}

/// Completes the force-closes that a crash has interrupted after our commitment was `signed` for broadcast. Leaves out the
/// channels whose stored state is in doubt. Blocks.
pub fn finish_force_closes(manager: &ChannelManager, restore: &Restore, signed: &HashMap<ChannelId, u64>) {
    for open in manager.list_channels() {
        let (channel, peer) = (open.channel_id, open.counterparty.node_id);
        if signed.contains_key(&channel) && restore.doubt(&channel).is_none() {
            tracing::warn!(%channel, "completing a force-close that a crash has interrupted");
            // If it fails, the channel stays open, and `warn_of_broadcasts` names it.
            let _ = manager.force_close_broadcasting_latest_txn(&channel, &peer, "closed before a restart".to_owned());
        }
    }
}

/// Warns about channels that are `open` although our commitment is `signed` for broadcast: a crash interrupted their
/// force-close. The signer reveals no more secrets for them, so they cannot be used. Returns how many there are.
pub fn warn_of_broadcasts(signed: &HashMap<ChannelId, u64>, open: impl IntoIterator<Item = ChannelId>) -> usize {
    let stuck = open.into_iter().filter_map(|channel| Some((channel, signed.get(&channel)?)));
    stuck
        .inspect(|(channel, number)| {
            tracing::error!(
                %channel,
                "our commitment {number} is signed for broadcast and the channel is open: the signer refuses to revoke it, \
                 so the channel cannot be used; run `holdfast channel close {channel} --force`"
            );
        })
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer(holder_revoked: Option<u64>, signed: Option<u64>, revoked: Option<u64>) -> v1::GetChannelStateResponse {
        v1::GetChannelStateResponse {
            known: true,
            counterparty_number: signed,
            counterparty_revoked: revoked,
            holder_revoked,
            ..Default::default()
        }
    }

    #[test]
    fn a_new_channel_resumes() {
        assert_eq!(behind(&signer(None, None, None), 1, 0), None);
        assert_eq!(behind(&signer(None, Some(0), None), 1, 0), None);
    }

    /// A crash between the signer's answer and the commit leaves the signer ahead by as much as the protocol's order
    /// allows.
    #[test]
    fn a_channel_resumes_after_a_crash_between_an_answer_and_its_commit() {
        // The database has our commitment 5, so 6 is next, and the peer's revocations up to 4. The signer has revoked
        // our commitment 4, signed the peer's 6, and knows that the peer revoked 5.
        assert_eq!(behind(&signer(Some(4), Some(6), Some(5)), 6, 5), None);
    }

    #[test]
    fn p8_a_signer_that_lost_its_record_does_not_resume() {
        let state = |holder_number, counterparty_revoked| v1::GetChannelStateResponse {
            holder_number,
            counterparty_revoked,
            ..Default::default()
        };
        // A new channel, and one whose signer has seen all that is committed, or one step more.
        assert_eq!(forgotten(&state(None, None), 1, 0), None);
        assert_eq!(forgotten(&state(Some(5), Some(4)), 6, 5), None);
        assert_eq!(forgotten(&state(Some(6), Some(5)), 6, 5), None);
        assert!(forgotten(&state(None, None), 2, 0).is_some());
        assert!(forgotten(&state(None, None), 1, 1).is_some());
        assert!(forgotten(&state(Some(4), Some(4)), 6, 5).is_some());
        assert!(forgotten(&state(Some(5), Some(3)), 6, 5).is_some());
    }

    #[test]
    fn a_channel_whose_loss_was_accepted_resumes_and_is_closed() {
        let state = v1::GetChannelStateResponse { lost: true, ..Default::default() };
        assert_eq!(forgotten(&state, 6, 5), None);
        let state = v1::GetChannelStateResponse { uncertain: true, ..Default::default() };
        assert_eq!(forgotten(&state, 6, 5), None, "the guard may be repaired");

        let (idle, busy, sound) = (ChannelId([1; 32]), ChannelId([2; 32]), ChannelId([3; 32]));
        let (queue, closed) = (CommitQueue::default(), ChannelId([4; 32]));
        close_lost(&queue, &BTreeSet::from([idle, busy, closed]), [(idle, 0), (busy, 2), (sound, 0)]);
        let begun = [idle, busy, sound, closed].map(|channel| queue.close_records().has_begun(&channel));
        assert_eq!(begun, [true, true, false, false]);
    }

    #[test]
    fn a_commitment_signed_for_broadcast_is_reported_while_its_channel_is_open() {
        let (open, signed, closed, new) =
            (ChannelId([1; 32]), ChannelId([2; 32]), ChannelId([3; 32]), ChannelId([4; 32]));
        let state = |holder_signed| v1::GetChannelStateResponse { holder_signed, ..Default::default() };
        let states = HashMap::from([(open, state(None)), (signed, state(Some(7))), (closed, state(Some(8)))]);
        let broadcast = signed_for_broadcast(&states);
        assert_eq!(broadcast, HashMap::from([(signed, 7), (closed, 8)]));
        assert_eq!(warn_of_broadcasts(&broadcast, [open, signed, new]), 1);
        assert_eq!(warn_of_broadcasts(&broadcast, [open, new]), 0);
    }

    #[test]
    fn p6_a_restored_database_does_not_resume() {
        assert!(behind(&signer(Some(5), None, None), 6, 9).is_some());
        assert!(behind(&signer(Some(6), None, None), 6, 9).is_some());
        assert!(behind(&signer(None, Some(7), None), 6, 5).is_some());
        assert!(behind(&signer(None, None, Some(6)), 6, 5).is_some());
    }
}
