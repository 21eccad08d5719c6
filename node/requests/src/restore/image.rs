//! Holds a node whose database and guard were restored from the same image.
//!
//! The two agree with each other, so only a peer can prove that they are old, and the signers remember that. They then know
//! nothing of the lost payments either. So the operator accepts the guard's loss first, and all channels close.
//!
//! After a [long absence](holdfast_proto::absence), the node *listens* before it acts: it takes no request, and fails no
//! payment, until each peer has had the chance to show such a proof.
//!
//! It listens if a signer starts six or more blocks behind or, on the main network, if the newest block is an hour old.
//!
//! Until all peers have answered, or for at most 60 seconds, the leader holds back force-closes, and answers requests
//! with `UNAVAILABLE`. Each signer refuses force-closes and withdrawals for up to 60 seconds from the first, under the
//! rule `listening`.

use std::{collections::BTreeSet, time::Duration};

use holdfast_commit::{queue::CommitLock, stored};
use holdfast_proto::{error::Error, rule::Rule, signer::v1::OldCopies};
use lightning::ln::types::ChannelId;
use tokio::time::timeout;

use super::{Doubt, Restore};

pub(super) const REMEDY: &str = "put back the newest copy of both, or run `holdfast-signer guard accept-loss` and then \
    `holdfast database accept-loss`";
/// Exists while a loss is undecided whose orders the signers have lost too.
pub(super) const ORDERS_LOST: (&str, &str) = ("signer", "loss-of-orders");
/// Exists while customers may have addresses that the wallet would give out again.
const ADDRESSES_LOST: (&str, &str) = ("signer", "loss-of-addresses");
/// The serial of the last old copy that an operator has accepted.
const ACCEPTED: (&str, &str) = ("signer", "old-copies");
/// How long a request waits for the end of the listening. Peers that are online answer sooner.
const PATIENCE: Duration = Duration::from_secs(5);

impl Restore {
    /// Holds the node if the signers know of an old copy that this database has not accepted.
    pub fn saw_old_copies(&self, signers: OldCopies) {
        let mut state = self.state();
        let accepted = stored::read_or_skip(&self.kv, ACCEPTED.0, ACCEPTED.1, stored::be_u64);
        if state.old_image.is_none() && signers.serial > accepted.unwrap_or(0) {
            tracing::error!("database and guard are old copies: the node moves no money until an operator decides");
            state.old_image = Some(signers);
            self.note_undecided();
            self.alerts.send_replace(());
        }
    }

    /// Whether the node is held for a loss of which the signers' records may know nothing either.
    pub fn is_old_image(&self) -> bool {
        self.state().is_old_image()
    }

    pub(super) fn is_guard_held(&self) -> bool {
        self.state().old_image.is_some_and(|signers| signers.held)
    }

    /// Fails until an operator has accepted the loss of a guard that is an old copy. A new term begins then.
    pub fn must_have_usable_guard(&self) -> Result<(), Error> {
        match self.is_guard_held() {
            true => Err(Error::refused(Rule::DatabaseBehind, format!("the guard is as old as the database: {REMEDY}"))),
            false => Ok(()),
        }
    }

    pub(super) fn accept_image(&self, signers: OldCopies) {
        self.kv.put(ACCEPTED.0, ACCEPTED.1, signers.serial.to_be_bytes().to_vec());
        self.note_orders_lost();
    }

    pub(super) fn note_orders_lost(&self) {
        self.kv.put(ORDERS_LOST.0, ORDERS_LOST.1, vec![1]);
        self.kv.put(ADDRESSES_LOST.0, ADDRESSES_LOST.1, vec![1]);
        self.note_gap();
    }

    /// Whether the wallet gives out no address, because neither the database nor the signers know the newest one.
    pub fn needs_newest_address(&self) -> bool {
        self.kv.get(ADDRESSES_LOST.0, ADDRESSES_LOST.1).is_some()
    }

    /// Call it before you give out a new address.
    pub fn must_know_addresses(&self) -> Result<(), Error> {
        let why = "the node was restored from a snapshot, so customers may have its next addresses already: name the \
            newest one in your books with `holdfast database accept-loss --newest-address ADDRESS`";
        if self.needs_newest_address() { Err(Error::refused(Rule::DatabaseBehind, why)) } else { Ok(()) }
    }

    /// Notes that the wallet has skipped past the address that an operator has named.
    pub fn note_addresses_skipped(&self, _: &CommitLock<'_>) {
        self.kv.delete(ADDRESSES_LOST.0, ADDRESSES_LOST.1);
    }

    /// Notes a peer's proof that the channel has moved on. If the guard has lost that channel and the operator has accepted
    /// that, the rest of the node goes on (P9).
    pub fn note_proof(&self, channel: ChannelId, is_lost: bool) {
        // The peer may repeat its message before the connection ends.
        self.state().waiting.insert(channel);
        if self.behind().is_none() && (is_lost || self.is_given_up(&channel)) {
            self.set_doubt(&mut self.state(), channel, Some(Doubt::GivenUp));
        } else {
            self.note_stale(channel);
        }
    }

    /// Listens until the peers of these channels were heard.
    pub fn listen_for(&self, channels: BTreeSet<ChannelId>) {
        self.unheard.send_replace(channels);
        self.alerts.send_replace(());
    }

    /// Call it after the peer's `channel_reestablish` was checked for a proof.
    pub fn heard(&self, channel: &ChannelId) {
        self.unheard.send_if_modified(|unheard| unheard.remove(channel));
    }

    /// Gives up waiting, and returns the channels whose peers have not answered.
    pub fn stop_listening(&self) -> BTreeSet<ChannelId> {
        self.unheard.send_replace(BTreeSet::new())
    }

    pub fn is_listening(&self) -> bool {
        !self.unheard.borrow().is_empty()
    }

    /// Whether the node is held, or does not know yet whether it must be.
    pub fn may_be_behind(&self) -> bool {
        self.is_listening() || self.behind().is_some()
    }

    /// Like [`Self::admit`], but waits a moment for the end of the listening.
    pub async fn admit_soon(&self) -> Result<(), Error> {
        if self.is_listening() && self.behind().is_none() {
            let mut unheard = self.unheard.subscribe();
            let _ = timeout(PATIENCE, unheard.wait_for(BTreeSet::is_empty)).await;
        }
        self.admit()
    }

    /// The channels whose peers the node must hear or ask to close, even if LDK has closed them.
    pub fn awaited_channels(&self) -> Vec<ChannelId> {
        let mut channels: Vec<_> = self.unheard.borrow().iter().copied().collect();
        channels.extend(self.state().channels.keys().copied());
        channels
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::tests::empty;

    const CHANNEL: ChannelId = ChannelId([1; 32]);

    #[test]
    fn p6_no_request_begins_and_no_failure_is_final_until_the_peers_were_heard() {
        let restore = Restore::load(empty(), Default::default());
        restore.listen_for([CHANNEL].into());
        assert!(matches!(restore.admit(), Err(Error::Unavailable { .. })) && restore.view().may_lack_payments);
        restore.heard(&CHANNEL);
        assert!(restore.admit().is_ok() && !restore.view().may_lack_payments);
    }

    #[test]
    fn p9_after_an_accepted_loss_a_proof_gives_up_only_its_channel() {
        let restore = Restore::load(empty(), Default::default());
        let copies = OldCopies { serial: 7, held: false };
        restore.saw_old_copies(copies);
        assert!(restore.accept(&CommitLock::for_test(), []));
        restore.saw_old_copies(copies);
        restore.note_proof(CHANNEL, true);
        assert!(restore.admit().is_ok() && restore.is_given_up(&CHANNEL));
        assert!(restore.ignores(&CHANNEL), "LDK would panic over a repeat of the proof");
    }
}
