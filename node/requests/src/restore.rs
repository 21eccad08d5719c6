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
//! This file has the hold itself. `progress` has the count, `channels` decides on each channel, and `loss` keeps the records
//! of a loss. A [`View`] says what the node may answer. Uses `commit`.

mod channels;
mod image;
mod loss;
mod progress;
mod unknown_payment;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use holdfast_commit::{kv::BufferedKv, queue::CommitLock};
pub use holdfast_proto::error::is_guard_behind;
use holdfast_proto::{
    error::Error,
    rule::Rule,
    signer::v1::{OldCopies, Progress},
};
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use self::loss::ACCEPTED_AT;
pub use self::{
    channels::{Doubt, Forgotten, Resumption},
    view::View,
};
use crate::clock::since_epoch;

/// The answer about a request that the node does not know, while a loss is undecided.
pub const MAY_BE_LOST: &str = "the database has lost commits that may have carried this out: repeat the original \
    request, or wait for an operator to run `holdfast database decide`";
/// The label of an address or a deposit whose own label and scope are lost.
pub const OWNER_LOST: &str = "owner-lost";

pub struct Restore {
    kv: Arc<BufferedKv>,
    state: Mutex<State>,
    wanted: Notify,
    /// Signals each change that [`Self::until`] may wait for.
    alerts: watch::Sender<()>,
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

impl Restore {
    /// `signers` is what the signers have recorded. A record that does not parse counts as lost.
    pub fn load(kv: Arc<BufferedKv>, signers: Progress) -> Self {
        let count = progress::stored_count(&kv);
        let state = State {
            count,
            indexes: indexes(&signers),
            has_changed: false,
            // The last leader may have stopped before it reported a failure or a pending transaction.
            covers_failures: count.saturating_add(1),
            covers_sends: count.saturating_add(1),
            ahead: (signers.count > count).then_some(signers),
            channels: channels::stored_doubts(&kv),
            old_image: None,
            unknown_payment: unknown_payment::stored_hold(&kv),
            forgotten: BTreeMap::new(),
            waiting: BTreeSet::new(),
        };
        Self {
            kv,
            state: Mutex::new(state),
            wanted: Notify::new(),
            alerts: watch::Sender::new(()),
            reported: watch::Sender::new(0),
            unheard: watch::Sender::default(),
        }
    }

    /// Why the node is held, if it is.
    pub fn behind(&self) -> Option<String> {
        self.state().behind()
    }

    /// Waits until the node is held.
    pub async fn until_held(&self) {
        self.until(|| self.behind().is_some()).await;
    }

    /// Waits until the node is an old image, or has [awaited channels](Self::awaited_channels).
    pub async fn until_in_doubt(&self) {
        self.until(|| self.is_old_image() || !self.awaited_channels().is_empty()).await;
    }

    /// Waits until an operator has accepted a loss, however long ago. Before that, [`Self::loss_accepted_ms`] is `None`.
    pub async fn until_any_loss(&self) {
        self.until(|| self.kv.get(ACCEPTED_AT.0, ACCEPTED_AT.1).is_some()).await;
    }

    /// Looks again when a hold, a doubt or the listening begins, and when an operator accepts a loss.
    async fn until(&self, has_happened: impl Fn() -> bool) {
        let mut alerts = self.alerts.subscribe();
        while !has_happened() {
            // Cannot fail: we have the sender.
            let _ = alerts.changed().await;
        }
    }

    /// Fails while the node is held, or listens to its peers.
    pub fn admit(&self) -> Result<(), Error> {
        self.view().may_spend()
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
        self.alerts.send_replace(());
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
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

/// Says that commits which the database has lost may have carried out the request.
pub fn may_be_done(why: impl Into<String>) -> Error {
    Error::may_be_done(Rule::DatabaseBehind, why)
}

fn indexes(progress: &Progress) -> [u32; 2] {
    [progress.next_receive_index, progress.next_change_index]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bitcoin::{Transaction, absolute::LockTime, transaction::Version};
    use holdfast_model::KvKey;
    use tokio::time::timeout;

    use super::{Resumption::*, progress::COUNT, *};

    const IDLE: ChannelId = ChannelId([1; 32]);
    const BUSY: ChannelId = ChannelId([2; 32]);

    pub(super) fn empty() -> Arc<BufferedKv> {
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
            assert!(matches!(held.admit(), Err(Error::Refused { rule: Rule::DatabaseBehind, .. })));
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

    /// Fails unless `wait` lasts until `change`, and no longer.
    async fn assert_wakes(wait: impl Future<Output = ()>, change: impl FnOnce()) {
        const LONG: Duration = Duration::from_secs(3600);
        tokio::pin!(wait);
        assert!(timeout(LONG, &mut wait).await.is_err(), "nothing has happened yet");
        change();
        timeout(LONG, wait).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn p6_each_proof_of_a_loss_and_its_acceptance_wake_the_loops_that_wait() {
        let load = || Restore::load(empty(), Progress::default());
        let proofs: [fn(&Restore); 3] = [
            |restore| restore.note_stale(BUSY),
            |restore| restore.saw_old_copies(OldCopies { serial: 1, held: false }),
            |restore| {
                restore.watch_payments_after(1);
                let lock_time = LockTime::from_consensus(2);
                let payment = Transaction { version: Version::TWO, lock_time, input: Vec::new(), output: Vec::new() };
                restore.saw_unknown_payment(&payment);
            },
        ];
        for prove in proofs {
            let restore = load();
            assert_wakes(restore.until_in_doubt(), || prove(&restore)).await;
            let restore = load();
            assert_wakes(restore.until_held(), || prove(&restore)).await;
            assert_wakes(restore.until_any_loss(), || assert!(restore.accept(&CommitLock::for_test(), []))).await;
        }
        let restore = load();
        assert_wakes(restore.until_in_doubt(), || restore.listen_for([IDLE].into())).await;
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
}
