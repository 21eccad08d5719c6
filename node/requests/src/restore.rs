//! Notices a database that has lost commits, and holds the node back until an operator decides.
//!
//! An old copy lacks idempotency keys, so a repeated withdrawal would be paid again. To notice that, the database has a
//! count that grows after each second in which the node did something:
//!
//! 1. The leader raises the count, and commits it.
//! 2. Only then does it report the count to the signers, which record it.
//! 3. A new leader compares the two. No crash can leave the signers ahead, so only lost commits do.
//!
//! While the node is held, it resumes no channel and the count stays, so that the operator can still put back a newer copy.
//! A channel whose state is older than the signers' holds the node too. That covers the last second before the loss.
//! A new leader compares every channel before it answers a call.
//!
//! When the operator accepts the loss, the signers' journal restores the payments. It cannot tell of every request. So the
//! loss stays *undecided*, and the node denies nothing that it does not know, until the operator says that the rest has failed.
//!
//! While a loss is undecided, clients get these answers:
//!
//! | request | answer |
//! |---|---|
//! | a lookup of an unknown payment | `UNAVAILABLE` or `pending` from a gateway; `database-behind` from the leader |
//! | a new payment without authorisation, or a restored one with neither authorisation nor preimage | stays `pending` |
//! | a new withdrawal, which could take the input of a lost one | outcome unknown |
//! | a refund, or a withdrawal or open with a key but no authorisation | outcome unknown |
//!
//! If there was no backup, or the audit log has a gap, new authorised payments wait too, and failed ones show as
//! `pending`. A repetition still gets its outcome if the signers have its authorisation.
//!
//! No invoice expires meanwhile, because a lost internal payment may have paid it. One whose claim was lost stays open
//! until its channel is resolved.
//!
//! For 90 days, only the leader answers lookups of failed or unknown payments. Clients also get `UNAVAILABLE` for a
//! paid hash whose scope is lost, and from `CancelInvoice` if lost commits may have claimed the payment. `GetInvoice`
//! answers `INTERNAL` for a lost invoice that was paid.
//!
//! The signers can be the ones that have lost a channel. That holds only this channel: see [`Restore::forgotten`].
//!
//! If the guard went back in time together with the database, only the peers can tell, or the chain: see [`image`] and
//! [`unknown_payment`].
//!
//! Uses `commit`.

mod image;
mod may_be_done;
mod unknown_payment;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use holdfast_commit::{kv::BufferedKv, queue::CommitLock, stored};
use holdfast_model::Reader;
use holdfast_proto::{
    error::Error,
    signer::v1::{OldCopies, Progress},
};
use lightning::ln::types::ChannelId;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

pub use self::may_be_done::{GUARD_BEHIND, is_guard_behind, may_be_done};
use crate::clock::since_epoch;

/// The rule that refuses requests while the node is held.
pub const DATABASE_BEHIND: &str = "database-behind";
/// The answer about a request that the node does not know, while a loss is undecided.
pub const MAY_BE_LOST: &str = "the database has lost commits that may have carried this out: repeat the original \
    request, or wait for an operator to run `holdfast database decide`";
/// The label of an address or a deposit whose own label and scope are lost.
pub const OWNER_LOST: &str = "owner-lost";
const COUNT: (&str, &str) = ("signer", "progress");
const ACCEPTED_AT: (&str, &str) = ("signer", "loss-accepted-ms");
const UNDECIDED: (&str, &str) = ("signer", "loss-undecided");
/// The Unix time after which the lost commits were made.
const LOST_SINCE: (&str, &str) = ("signer", "loss-since-s");
/// The sequence of the newest payment when the loss was accepted.
const LAST_ROW: (&str, &str) = ("signer", "loss-last-row");
/// Exists once the signers' journal gets an entry for each payment.
const NOTED: (&str, &str) = ("signer", "payments-noted");
/// The commit of the guard through which the database has all payments in that journal.
const JOURNAL: (&str, &str) = ("signer", "journal-through");
/// Exists while a loss is undecided whose payments that journal may not all have.
const GAP: (&str, &str) = ("signer", "loss-gap");
/// For so long after a loss, the signers may know a payment that the database lacks.
const REMEMBERED: Duration = Duration::from_secs(90 * 24 * 3600);
/// The namespace of each channel's [`Doubt`].
const CHANNELS: &str = "restored-channels";

/// How often the count grows while the node is busy.
const PACE: Duration = Duration::from_secs(1);
/// How long an answer waits for the signers to record the count. It must not depend on them.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same for a failure, which does depend on them.
const PATIENCE_FOR_FAILURE: Duration = Duration::from_secs(10);
/// How long a transaction waits for that before its signature. It holds up the wallet's other transactions meanwhile.
const PATIENCE_FOR_SEND: Duration = Duration::from_secs(5);

pub struct Restore {
    kv: Arc<BufferedKv>,
    state: Mutex<State>,
    wanted: Notify,
    /// The newest count that the signers have recorded in this term.
    reported: watch::Sender<u64>,
    /// After a long absence: the channels whose peers have not said yet how far they have come.
    unheard: watch::Sender<BTreeSet<ChannelId>>,
}

struct State {
    count: u64,
    /// The wallet's next indexes in the last report.
    indexes: [u32; 2],
    /// Whether the node has done something since the count last grew.
    has_changed: bool,
    /// The first count that covers every failure so far.
    covers_failures: u64,
    /// The first count that covers every pending transaction so far.
    covers_sends: u64,
    /// The signers' record, while it is ahead of the database.
    ahead: Option<Progress>,
    /// The signers' record, while it has a restore of the whole node that this database has not accepted.
    old_image: Option<OldCopies>,
    /// The txid of a payment from the wallet that the database has lacked, until an operator accepts that loss.
    unknown_payment: Option<String>,
    channels: BTreeMap<ChannelId, Doubt>,
    /// The channels that the signers lack. Each leader finds them anew, so they are not stored.
    forgotten: BTreeMap<ChannelId, Forgotten>,
    /// The channels that were not resumed when their peer last connected.
    waiting: BTreeSet<ChannelId>,
}

/// Why the database's state of a channel cannot be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The database has lost commits. The channel is compared with the signers' record when its peer connects.
    Unchecked,
    /// It has moved on, and no operator has accepted the loss yet.
    Stale,
    /// It has moved on, and its peer is asked to close it.
    GivenUp,
}

/// What becomes of a channel that the signers have no record of. They sign neither a new state nor a close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    /// An operator may still put the guard back.
    Suspended,
    /// An operator has accepted the guard's loss, so the peer is asked to close it.
    GivenUp,
}

/// What to do with a channel whose peer has connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumption {
    Resume,
    Wait,
    AskToClose,
}

impl Restore {
    /// `signers` is what the signers have recorded. A record that does not parse counts as lost.
    pub fn load(kv: Arc<BufferedKv>, signers: Progress) -> Self {
        let count = stored::read_or_skip(&kv, COUNT.0, COUNT.1, stored::be_u64).unwrap_or(0);
        let count = Progress::possible_count(count);
        let doubt = |name: String| {
            let parse = |bytes: &[u8]| Doubt::ALL.into_iter().find(|doubt| doubt.name().as_bytes() == bytes);
            let doubt = stored::read_or_assume(&kv, CHANNELS, &name, parse, Doubt::Stale)?;
            Some((ChannelId(hex::decode(name).ok()?.try_into().ok()?), doubt))
        };
        let state = State {
            count,
            indexes: indexes(&signers),
            has_changed: false,
            // The last leader may have stopped before it reported a failure or a pending transaction.
            covers_failures: count.saturating_add(1),
            covers_sends: count.saturating_add(1),
            ahead: (signers.count > count).then_some(signers),
            channels: kv.names(CHANNELS).into_iter().filter_map(doubt).collect(),
            old_image: None,
            unknown_payment: unknown_payment::stored_hold(&kv),
            forgotten: BTreeMap::new(),
            waiting: BTreeSet::new(),
        };
        Self {
            kv,
            state: Mutex::new(state),
            wanted: Notify::new(),
            reported: watch::Sender::new(0),
            unheard: watch::Sender::default(),
        }
    }

    /// Why the node is held, if it is.
    pub fn behind(&self) -> Option<String> {
        self.state().behind()
    }

    /// Fails while the node is held, or listens to its peers.
    pub fn admit(&self) -> Result<(), Error> {
        // In this order, because the last peer's proof holds the node before the listening ends.
        let heard = self.must_have_heard();
        self.why_held().map_or(heard, |why| Err(Error::refused(DATABASE_BEHIND, why)))
    }

    /// Explains the hold to a caller, with its remedy.
    pub(crate) fn why_held(&self) -> Option<String> {
        let why = self.behind()?;
        let remedy = if self.is_guard_held() {
            image::REMEDY
        } else if self.has_only_unknown_payment() {
            unknown_payment::REMEDY
        } else {
            "put back a newer copy, or run `holdfast database accept-loss`"
        };
        Some(format!("{why}, so this request may have been carried out before: {remedy}"))
    }

    /// The wallet's next indexes according to the signers, while they are ahead of the database.
    pub fn lost_indexes(&self) -> Option<[u32; 2]> {
        self.state().ahead.as_ref().map(indexes)
    }

    /// Lets the node continue with these `open` channels. Returns whether it was held.
    pub fn accept(&self, _: &CommitLock<'_>, open: impl IntoIterator<Item = ChannelId>) -> bool {
        let mut state = self.state();
        if state.behind().is_none() {
            return false;
        }
        if let Some(signers) = state.old_image.take() {
            self.accept_image(signers);
        }
        self.accept_unknown_payment(&mut state);
        if let Some(signers) = state.ahead.take() {
            // The lost copy may have a count that it never reported. From now on, that copy is behind this one.
            self.set_count(&mut state, signers.count.saturating_add(1));
        }
        for channel in open.into_iter().chain(state.channels.keys().copied()).collect::<BTreeSet<_>>() {
            let has_moved_on = matches!(state.channels.get(&channel), Some(Doubt::Stale | Doubt::GivenUp));
            self.set_doubt(&mut state, channel, Some(if has_moved_on { Doubt::GivenUp } else { Doubt::Unchecked }));
        }
        let now_ms = u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX);
        self.kv.put(ACCEPTED_AT.0, ACCEPTED_AT.1, now_ms.to_be_bytes().to_vec());
        state.has_changed = true;
        true
    }

    /// Stores that commits are lost, for standbys and later leaders.
    pub fn note_undecided(&self) {
        self.kv.put(UNDECIDED.0, UNDECIDED.1, vec![1]);
    }

    /// Whether lost commits may have carried out a request that neither the database nor the signers know.
    pub fn is_undecided(&self) -> bool {
        self.behind().is_some() || self.kv.get(UNDECIDED.0, UNDECIDED.1).is_some()
    }

    /// Stores that the signers' journal has each payment that follows this state of the database.
    pub fn begin_notes(&self) {
        if !self.has_notes() {
            self.kv.stage(NOTED.0, NOTED.1, vec![1]);
        }
    }

    pub fn has_notes(&self) -> bool {
        self.kv.get(NOTED.0, NOTED.1).is_some()
    }

    /// Stores how far the signers' journal had come at this mark, unless the database may lack payments before it.
    pub fn saw_mark(&self, mark: &[u8]) {
        // A mark begins with a byte for its format, and the number of the guard's commit.
        if let Some(commit) = mark.get(1..9)
            && !self.is_undecided()
        {
            self.kv.stage(JOURNAL.0, JOURNAL.1, commit.to_vec());
        }
    }

    /// Returns the commit of the guard that precedes the notes of all lost payments.
    pub fn journal_through(&self) -> Result<Option<u64>, Error> {
        Ok(stored::read(&self.kv, JOURNAL.0, JOURNAL.1, stored::be_u64)?)
    }

    /// Stores that the journal has not restored every payment.
    pub fn note_gap(&self) {
        self.kv.put(GAP.0, GAP.1, vec![1]);
    }

    /// Whether lost commits may have sent a payment that has no row, or have retried one whose row says "failed".
    pub fn may_lack_payments(&self) -> bool {
        self.may_be_behind() || self.kv.get(GAP.0, GAP.1).is_some()
    }

    pub fn note_lost_since(&self, since_s: u64) {
        self.kv.put(LOST_SINCE.0, LOST_SINCE.1, since_s.to_be_bytes().to_vec());
    }

    /// Returns a Unix time that precedes the commits of the last loss.
    pub fn lost_since_s(&self) -> u64 {
        stored::read_or_skip(&self.kv, LOST_SINCE.0, LOST_SINCE.1, stored::be_u64).unwrap_or(0)
    }

    pub fn note_last_row(&self, sequence: u64) {
        self.kv.put(LAST_ROW.0, LAST_ROW.1, sequence.to_be_bytes().to_vec());
    }

    /// Whether the payment with this sequence existed when an operator last accepted a loss.
    pub fn precedes_loss(&self, sequence: u64) -> bool {
        let last = stored::read_or_assume(&self.kv, LAST_ROW.0, LAST_ROW.1, stored::be_u64, u64::MAX);
        last.is_some_and(|last| sequence <= last)
    }

    /// Call it before you answer that a request is unknown.
    pub fn must_be_decided(&self) -> Result<(), Error> {
        if self.is_undecided() { Err(Error::unavailable(MAY_BE_LOST)) } else { Ok(()) }
    }

    /// Notes an operator's word that no such request was carried out.
    pub fn decide(&self) {
        self.kv.delete(GAP.0, GAP.1);
        self.kv.delete(image::ORDERS_LOST.0, image::ORDERS_LOST.1);
        self.kv.delete(UNDECIDED.0, UNDECIDED.1);
        self.failed();
    }

    /// Tells a standby whether the leader has stored that a loss is undecided.
    pub async fn is_undecided_in(reader: &dyn Reader) -> Result<bool, Error> {
        Ok(reader.records(UNDECIDED.0).await?.iter().any(|(name, _)| name == UNDECIDED.1))
    }

    /// Whether a standby must leave "failed" and "not found" to the leader, which can ask the signers.
    pub async fn has_recent_loss(reader: &dyn Reader) -> Result<bool, Error> {
        let records = reader.records(ACCEPTED_AT.0).await?;
        let is_recent = |bytes: &[u8]| stored::be_u64(bytes).is_none_or(is_remembered);
        Ok(records.iter().any(|(name, bytes)| name == UNDECIDED.1 || name == ACCEPTED_AT.1 && is_recent(bytes)))
    }

    /// When an operator has last accepted a loss, since the Unix epoch, unless the signers have forgotten that time.
    /// If the record is damaged, the loss counts as recent for ever, so the node keeps asking the signers about repeats.
    pub fn loss_accepted_ms(&self) -> Option<u64> {
        let at_ms = stored::read_or_assume(&self.kv, ACCEPTED_AT.0, ACCEPTED_AT.1, stored::be_u64, u64::MAX)?;
        (is_remembered(at_ms) || self.is_undecided()).then_some(at_ms)
    }

    /// Notes that the signers have a newer state of the channel. That holds the node, unless the loss is accepted already.
    pub fn note_stale(&self, channel: ChannelId) {
        let mut state = self.state();
        let doubt = match state.channels.get(&channel) {
            None | Some(Doubt::Stale) => Doubt::Stale,
            Some(Doubt::Unchecked | Doubt::GivenUp) => Doubt::GivenUp,
        };
        self.set_doubt(&mut state, channel, Some(doubt));
    }

    /// Decides about a channel whose peer has connected. `is_stale` says whether the signers have a newer state.
    pub fn resumes(&self, channel: ChannelId, is_stale: bool) -> Resumption {
        if is_stale {
            self.note_stale(channel);
        }
        let mut state = self.state();
        let doubt = state.channels.get(&channel).copied().filter(|doubt| *doubt != Doubt::Unchecked);
        self.set_doubt(&mut state, channel, doubt);
        let forgotten = state.forgotten.get(&channel).copied();
        if state.behind().is_none() && doubt.is_none() && forgotten.is_none() {
            state.waiting.remove(&channel);
            return Resumption::Resume;
        }
        state.waiting.insert(channel);
        let waits = state.behind().is_some() || forgotten == Some(Forgotten::Suspended);
        if waits { Resumption::Wait } else { Resumption::AskToClose }
    }

    /// Whether LDK must not hear that the peer resumes the channel. It would ask the peer to close one that the database
    /// lacks, although a newer copy may have it.
    pub fn ignores(&self, channel: &ChannelId) -> bool {
        let state = self.state();
        state.ahead.is_some() || state.waiting.contains(channel)
    }

    pub fn doubt(&self, channel: &ChannelId) -> Option<Doubt> {
        let state = self.state();
        let is_old = state.ahead.is_some() || state.is_old_image();
        state.channels.get(channel).copied().or(is_old.then_some(Doubt::Unchecked))
    }

    pub fn set_forgotten(&self, channel: ChannelId, fate: Forgotten) {
        self.state().forgotten.insert(channel, fate);
    }

    /// `None` if the signers have the channel.
    pub fn forgotten(&self, channel: &ChannelId) -> Option<Forgotten> {
        self.state().forgotten.get(channel).copied()
    }

    /// Whether its peer is asked to close the channel.
    pub fn is_given_up(&self, channel: &ChannelId) -> bool {
        self.doubt(channel) == Some(Doubt::GivenUp) || self.forgotten(channel) == Some(Forgotten::GivenUp)
    }

    /// Whether the signers would refuse to sign our commitment.
    pub fn only_peer_can_close(&self, channel: &ChannelId) -> bool {
        self.has_moved_on(channel) || self.forgotten(channel).is_some()
    }

    /// Whether our commitment in the database may be revoked.
    pub fn has_moved_on(&self, channel: &ChannelId) -> bool {
        matches!(self.doubt(channel), Some(Doubt::Stale | Doubt::GivenUp))
    }

    /// Forgets the channels whose monitor is archived, unless they hold the node. `monitors` lists the others.
    pub fn keep(&self, monitors: &[ChannelId]) {
        let mut state = self.state();
        let gone = state.channels.iter().filter(|(id, doubt)| **doubt != Doubt::Stale && !monitors.contains(id));
        for channel in gone.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.set_doubt(&mut state, channel, None);
        }
    }

    /// Notes that a request was carried out. The signers hear of it within a second.
    pub fn changed(&self) {
        self.state().has_changed = true;
    }

    /// The same, and waits for them. For what no channel's state would show: withdrawals and addresses.
    pub async fn witnessed(&self) {
        let next = self.state().count.saturating_add(1);
        self.is_reported_within(next, PATIENCE).await;
    }

    /// Notes a failure that a client may refund. Call it after the change, or under the commit queue's mutex.
    pub fn failed(&self) {
        let mut state = self.state();
        (state.has_changed, state.covers_failures) = (true, state.count.saturating_add(1));
    }

    /// Waits until the signers would notice a database that lacks a failure, and so could still pay.
    pub(crate) async fn failures_witnessed(&self) -> Result<(), Error> {
        let count = self.state().covers_failures;
        match self.is_reported_within(count, PATIENCE_FOR_FAILURE).await {
            true => Ok(()),
            false => Err(Error::unavailable("no signer has recorded the outcome yet: repeat the call")),
        }
    }

    /// Makes the next signature wait for a new report. Call it after you have stored the record of a pending transaction,
    /// and if the signers have not recorded a report.
    pub fn renew_witness(&self) {
        let mut state = self.state();
        state.covers_sends = state.count.saturating_add(1);
    }

    /// Waits until the signers would notice a database that lacks a pending transaction, and so would pay it again.
    /// Returns false if that takes too long, or if the node is held.
    pub async fn may_sign_sends(&self) -> bool {
        let count = self.state().covers_sends;
        self.behind().is_none() && self.is_reported_within(count, PATIENCE_FOR_SEND).await && self.behind().is_none()
    }

    async fn is_reported_within(&self, next: u64, patience: Duration) -> bool {
        if *self.reported.borrow() >= next {
            return true;
        }
        self.changed();
        self.wanted.notify_one();
        let mut reported = self.reported.subscribe();
        timeout(patience, reported.wait_for(|count| *count >= next)).await.is_ok()
    }

    /// Completes when it is time to call [`Self::advance`].
    pub async fn due(&self) {
        let _ = timeout(PACE, self.wanted.notified()).await;
    }

    /// Raises the count if the node has done something. Commit it before you report the result.
    pub fn advance(&self, next_indexes: [u32; 2]) -> Option<Progress> {
        let mut state = self.state();
        let has_changed = mem::take(&mut state.has_changed) || state.indexes != next_indexes;
        if !has_changed || state.ahead.is_some() || state.unknown_payment.is_some() {
            return None;
        }
        let (count, [next_receive_index, next_change_index]) = (state.count.saturating_add(1), next_indexes);
        self.set_count(&mut state, count);
        state.indexes = next_indexes;
        Some(Progress { count, next_receive_index, next_change_index })
    }

    /// Notes that the signers have recorded this result of [`Self::advance`].
    pub fn reported(&self, progress: Progress) {
        self.reported.send_replace(progress.count);
    }

    fn set_count(&self, state: &mut State, count: u64) {
        state.count = count;
        self.kv.put(COUNT.0, COUNT.1, count.to_be_bytes().to_vec());
    }

    fn set_doubt(&self, state: &mut State, channel: ChannelId, doubt: Option<Doubt>) {
        if state.channels.get(&channel).copied() == doubt {
            return;
        }
        match doubt {
            Some(doubt) => {
                state.channels.insert(channel, doubt);
                self.kv.put(CHANNELS, &hex::encode(channel.0), doubt.name().into());
            }
            None => {
                state.channels.remove(&channel);
                self.kv.delete(CHANNELS, &hex::encode(channel.0));
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic ends the process.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn behind(&self) -> Option<String> {
        let stale = || self.channels.iter().find(|(_, doubt)| **doubt == Doubt::Stale).map(|(channel, _)| channel);
        let proof = match (self.ahead, &self.unknown_payment) {
            (Some(signers), _) => {
                format!("it ends at count {}, and the signers have seen {}", self.count, signers.count)
            }
            _ if self.old_image.is_some() => "it is an old copy, and so is the signers' guard".to_owned(),
            (None, Some(txid)) => format!("it lacks the wallet's payment {txid}"),
            (None, None) => format!("the signers have a newer state of channel {}", stale()?),
        };
        Some(format!("the database has lost commits ({proof})"))
    }

    fn is_old_image(&self) -> bool {
        self.old_image.is_some() || self.unknown_payment.is_some()
    }
}

impl Doubt {
    const ALL: [Self; 3] = [Self::Unchecked, Self::Stale, Self::GivenUp];

    fn name(self) -> &'static str {
        match self {
            Self::Unchecked => "unchecked",
            Self::Stale => "stale",
            Self::GivenUp => "given-up",
        }
    }
}

fn is_remembered(accepted_ms: u64) -> bool {
    since_epoch().saturating_sub(Duration::from_millis(accepted_ms)) < REMEMBERED
}

fn indexes(progress: &Progress) -> [u32; 2] {
    [progress.next_receive_index, progress.next_change_index]
}

#[cfg(test)]
mod tests {
    use holdfast_model::KvKey;

    use super::{Resumption::*, *};

    const IDLE: ChannelId = ChannelId([1; 32]);
    const BUSY: ChannelId = ChannelId([2; 32]);

    fn empty() -> Arc<BufferedKv> {
        Arc::new(BufferedKv::new(Arc::default(), []))
    }

    fn dump(kv: &BufferedKv) -> Arc<BufferedKv> {
        let key = KvKey { primary: COUNT.0.into(), secondary: String::new(), key: COUNT.1.into() };
        Arc::new(BufferedKv::new(Arc::default(), kv.get(COUNT.0, COUNT.1).map(|count| (key, count))))
    }

    fn work(restore: &Restore) -> Option<Progress> {
        restore.changed();
        restore.advance([0, 0])
    }

    #[test]
    fn p7_a_takeover_at_any_step_of_a_report_does_not_hold_the_node() {
        let locked = &CommitLock::for_test();
        let kv = empty();
        let leader = Restore::load(kv.clone(), Progress::default());
        assert_eq!(leader.advance([0, 0]), None, "an idle node writes nothing");
        let first = work(&leader).unwrap();
        let before_commit = dump(&kv);
        let second = work(&leader).unwrap();
        for (database, signers) in [(before_commit, first), (dump(&kv), first), (dump(&kv), second)] {
            let next = Restore::load(database, signers);
            assert_eq!((next.admit(), next.resumes(IDLE, false), next.ignores(&IDLE)), (Ok(()), Resume, false));
            assert!(!next.accept(locked, [IDLE]) && next.doubt(&IDLE).is_none());
        }
    }

    #[test]
    fn p6_an_old_copy_is_held_through_takeovers_until_an_operator_accepts_the_loss() {
        let locked = &CommitLock::for_test();
        let newest = empty();
        let (leader, old) = (Restore::load(newest.clone(), Progress::default()), dump(&newest));
        let signers = leader.advance([60, 3]).unwrap();
        work(&leader).unwrap();
        for _ in 0..2 {
            let held = Restore::load(old.clone(), signers);
            assert!(matches!(held.admit(), Err(Error::Refused { rule, .. }) if rule == DATABASE_BEHIND));
            assert_eq!((work(&held), held.lost_indexes()), (None, Some([60, 3])));
            assert_eq!((held.resumes(IDLE, false), held.doubt(&BUSY)), (Wait, Some(Doubt::Unchecked)));
        }
        assert_eq!(Restore::load(newest.clone(), signers).behind(), None, "the newest copy still works");

        assert!(Restore::load(old.clone(), signers).accept(locked, [IDLE, BUSY]));
        let next = Restore::load(old, signers);
        assert_eq!((next.resumes(IDLE, false), next.resumes(BUSY, true)), (Resume, AskToClose));
        assert_eq!((next.admit(), next.doubt(&IDLE), next.doubt(&BUSY)), (Ok(()), None, Some(Doubt::GivenUp)));
        assert!(Restore::load(newest, work(&next).unwrap()).behind().is_some(), "now the other copy is the old one");
    }

    #[tokio::test(start_paused = true)]
    async fn p6_a_report_that_the_signers_have_not_recorded_allows_no_later_signature() {
        let restore = Restore::load(empty(), Progress::default());
        let unrecorded = work(&restore).unwrap();
        restore.renew_witness();
        restore.reported(unrecorded);
        assert!(!restore.may_sign_sends().await);
        restore.reported(work(&restore).unwrap());
        assert!(restore.may_sign_sends().await);
    }

    #[test]
    fn p6_a_channel_that_has_moved_on_holds_the_node_even_if_the_counts_agree() {
        let locked = &CommitLock::for_test();
        let kv = empty();
        let first = Restore::load(kv.clone(), Progress::default());
        assert_eq!((first.resumes(IDLE, false), first.resumes(BUSY, true)), (Resume, Wait));
        assert!(!first.ignores(&IDLE), "its peer has been told that it resumes");
        let next = Restore::load(kv, Progress::default());
        next.keep(&[]);
        assert!(next.admit().is_err() && next.has_moved_on(&BUSY));
        assert!(next.accept(locked, [IDLE, BUSY]));
        assert_eq!(next.resumes(BUSY, true), AskToClose);
        next.keep(&[IDLE]);
        assert_eq!(next.doubt(&BUSY), None);
    }

    #[test]
    fn p6_damaged_records_of_a_loss_do_not_make_the_node_forget_it() {
        let kv = empty();
        let restore = Restore::load(kv.clone(), Progress::default());
        assert!(restore.loss_accepted_ms().is_none() && !restore.precedes_loss(7));
        assert_eq!(restore.journal_through(), Ok(None));
        for (namespace, name) in [ACCEPTED_AT, LAST_ROW, JOURNAL] {
            kv.put(namespace, name, vec![1]);
        }
        assert!(restore.loss_accepted_ms().is_some() && restore.precedes_loss(7));
        assert!(restore.journal_through().unwrap_err().to_string().contains("signer/journal-through is damaged"));
        assert_eq!(restore.admit(), Ok(()), "new payments go on");
    }
}
