//! Drives each [accepted](super::accepted) payment to its end: gets the signers' approval, and replaces failed parts
//! for as long as its time allows. The call that brings a payment takes the first step, and a loop takes all others.

use std::time::{Duration, Instant};

use holdfast_commit::queue::CommitLock;
use holdfast_model::PaymentStatus;
use holdfast_proto::{
    error::Error,
    node::{Word, v1::FailureReason},
    quorum::is_pending,
    shares::NO_ROOM,
    signer::v1::{OfferPayment, Payment, approve_request::What},
};
use holdfast_requests::{
    quarantine::{Suspect, trail::blamed},
    restore::is_guard_behind,
    spend::is_denial,
};
use holdfast_routing::{Step, Time};
use lightning::{ln::channelmanager::PaymentId, sign::EntropySource, util::ser::Writeable};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    Sending,
    accepted::{Entry, Record, Stage, stored_refusal},
    job::{Job, NotSent, damaged, payable},
    notes,
    probe_results::{payment_hash, secret},
};
use crate::forwarding::forwards::YOUTH;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How often to ask signers whose guard lacks records. The payment must not fail meanwhile: those records may have paid it.
pub(super) const GUARD_PAUSE: Duration = Duration::from_secs(2);
/// No round begins later, because the signers keep an approval only for a day.
pub(super) const OLDEST: Duration = Duration::from_secs(12 * 3600);

const NO_FRONT: &str = "no front follows the leader, so no peer is connected: start a front";

/// Our peers, after a takeover or the loss of a front.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Peers {
    /// LDK would find no channel, or only the worse ones.
    Connecting,
    SomeMayCome,
    Settled,
}

/// The result of a step.
enum Next {
    InLdk,
    Wait(Duration),
    Fail(FailureReason),
    /// Fails too, and the first caller hears why.
    Refuse(FailureReason, Error),
}

impl Sending {
    /// Runs until dropped.
    pub async fn drive(&self) {
        loop {
            let began = Instant::now();
            self.advance(began).await;
            // Payments that wait must leave time for those that move.
            sleep(began.elapsed().min(LONGEST_PAUSE)).await;
            self.accepted.any_scheduled().await;
            let _ = timeout(POLL_INTERVAL, self.accepted.woken.notified()).await;
        }
    }

    /// Takes a step for each payment that is due at `now`.
    pub async fn advance(&self, now: Instant) {
        for id in self.accepted.due(now) {
            let suspect = Suspect::Payment(id);
            let may_act = self.may_act() && !self.quarantine.holds(&suspect);
            let Some(entry) = self.accepted.get(&id).filter(|_| may_act) else { continue };
            if let Err(error) = blamed(suspect, self.advance_one(id, entry)).await {
                return tracing::debug!(%error, "cannot continue the pending payments yet");
            }
        }
    }

    async fn advance_one(&self, id: [u8; 32], entry: Entry) -> Result<(), Error> {
        if entry.is_inherited {
            return self.adopt(id, &entry.record).await;
        }
        if entry.record.may_be_paid {
            self.advance_lost(id, &entry.record).await;
            return Ok(());
        }
        if matches!(entry.record.job, Job::Routed(_)) {
            self.advance_routed(id).await;
            return Ok(());
        }
        // An offer's hash is known only now, and an invoice may have been created while the payment awaited approval.
        let is_unchecked = match entry.record.stage {
            Stage::Unapproved { .. } => true,
            Stage::Approved => entry.record.hash(id) != Some(id),
            Stage::Begun => false,
        };
        let checked = if is_unchecked { self.must_not_pay_wrapped(&entry.record.job).await } else { Ok(()) };
        if checked.as_ref().is_err_and(|error| !is_denial(error)) {
            return checked;
        }
        let approval = match entry.record.probe.filter(|_| !entry.probes.is_empty()) {
            _ if checked.is_err() => checked,
            Some(probe) => self.calls.approve(&[], Some(What::Probe(secret(&PaymentId(probe)).to_vec()))).await,
            None => match entry.next_spare_msat {
                Some(spare_msat) => self.raise_grant(id, &entry.record, spare_msat).await,
                None => self.approve(id, &entry.record).await,
            },
        };
        block_in_place(|| {
            let peers = self.peers();
            self.calls.queue().with_state(|locked| {
                // An event may have come meanwhile.
                let is_unchanged = self.accepted.get(&id).is_some_and(|it| it.due.is_some() && it.due == entry.due);
                let may_step = is_unchanged && !self.quarantine.holds(&Suspect::Payment(id));
                if may_step && let Err(error) = self.step(locked, id, approval, peers) {
                    tracing::warn!(payment_id = hex::encode(id), %error, "cannot continue a payment");
                }
            });
        });
        Ok(())
    }

    /// Drops the record of a payment that has ended under a leader of version 0.3, which knows no records.
    async fn adopt(&self, id: [u8; 32], record: &Record) -> Result<(), Error> {
        let row = match &record.key {
            Some(key) => self.calls.reader().attempt(key).await?,
            None => self.outbound_row(id).await?,
        };
        if let Some(paid) = self.paid_meanwhile(id, record).await? {
            block_in_place(|| self.calls.queue().with_state(|locked| self.accepted.end(locked, paid)));
        }
        let is_open = row.is_some_and(|row| row.status == PaymentStatus::Pending);
        block_in_place(|| {
            self.calls.queue().with_state(|locked| match self.accepted.get(&id).filter(|entry| entry.is_inherited) {
                Some(entry) if is_open => self.accepted.put(locked, id, Entry { is_inherited: false, ..entry }),
                Some(_) => drop(self.accepted.forget(locked, &id)),
                None => {}
            });
        });
        Ok(())
    }

    /// Asks the signers, unless they have agreed already. Waits while they are unavailable.
    pub(super) async fn approve(&self, id: [u8; 32], record: &Record) -> Result<(), Error> {
        let Stage::Unapproved { order } = &record.stage else { return Ok(()) };
        let amount_msat = record.amount_msat + record.budget.max_fee_msat;
        let what = match &record.job {
            _ if record.age() >= OLDEST => return Ok(()),
            Job::Send(transfer) => {
                self.accepted.ended.begins_again(&transfer.hash).await;
                What::Payment(Payment { payment_hash: transfer.hash.to_vec(), amount_msat })
            }
            Job::RequestInvoice { offer, .. } => {
                What::Offer(OfferPayment { offer: payable(offer)?.encode(), amount_msat, max_fee_msat: None })
            }
            Job::AwaitInvoice | Job::Routed(_) => return Ok(()),
        };
        let order = hex::decode(order).map_err(|_| damaged())?;
        self.accepted.release_failed(&self.keys).await;
        let _turn = self.backlog.turn_at_signer().await;
        let note = if let Job::Send(transfer) = &record.job { Some(record.note(id, transfer)) } else { None };
        self.calls.approve_part(&order, Some(what), record.spare_msat, note).await
    }

    /// Asks the signers to set more of the fee limit aside.
    async fn raise_grant(&self, id: [u8; 32], record: &Record, spare_msat: u64) -> Result<(), Error> {
        let Job::Send(transfer) = &record.job else { return Err(damaged()) };
        let amount_msat = record.amount_msat + record.budget.max_fee_msat;
        let what = What::Payment(Payment { payment_hash: transfer.hash.to_vec(), amount_msat });
        let _turn = self.backlog.turn_at_signer().await;
        let approval = self.calls.approve_part(&[], Some(what), spare_msat, Some(notes::unused())).await;
        // It may have ended meanwhile, and been released before this grant.
        if self.accepted.get(&id).is_none() {
            self.accepted.ended.add(transfer.hash, None);
        }
        approval
    }

    /// Asks the hub, so it must not run under the commit queue's mutex.
    pub(super) fn peers(&self) -> Peers {
        if !self.forwards.is_time(&self.manager, &self.dialer) {
            Peers::Connecting
        } else if self.forwards.peers_may_come(&self.manager, &self.dialer) {
            Peers::SomeMayCome
        } else {
            Peers::Settled
        }
    }

    /// After an error, the payment has failed.
    pub(super) fn step(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        approval: Result<(), Error>,
        peers: Peers,
    ) -> Result<(), Error> {
        let Some(mut entry) = self.accepted.get(&id) else { return Ok(()) };
        let spare_msat = entry.next_spare_msat.take().unwrap_or(entry.record.spare_msat);
        let approval = approval.and_then(|()| self.accepted.set_spare(&mut entry.record, spare_msat));
        let token = entry.record.token.as_deref().filter(|_| entry.record.parts.is_empty());
        let next = match self.accepted.gateways.must_not_be_revoked(token).and(approval) {
            approval if !entry.probes.is_empty() => self.rehearse(PaymentId(id), &mut entry, approval.is_ok()),
            Ok(()) => self.try_round(locked, PaymentId(id), &mut entry, peers),
            Err(error) if is_pending(&error) => self.await_approvers(&mut entry),
            Err(error) if is_guard_behind(&error) => Next::Wait(GUARD_PAUSE),
            Err(error) if lacks_room(&error) && entry.record.age() < entry.record.budget.timeout.min(OLDEST) => {
                Next::Wait((entry.record.age() / 4).clamp(POLL_INTERVAL, LONGEST_PAUSE))
            }
            Err(error) => Next::Refuse(FailureReason::Refused, error),
        };
        // If LDK still has the payment, it fails only with a later event.
        if let Next::Refuse(_, error) = &next {
            entry.record.refusal = stored_refusal(error);
        }
        // The pathfinder would blame the channels, which LND's clients read as a lack of money.
        if matches!(next, Next::Fail(FailureReason::NoRoute)) && self.lacks_front() {
            entry.record.refusal = Some(serde_json::Value::from(NO_FRONT).to_string());
            self.accepted.put(locked, id, entry.clone());
        }
        match next {
            Next::Wait(pause) => entry.due = Some(Instant::now() + pause),
            Next::InLdk => {
                entry.handed_over();
                self.calls.queue().wake();
            }
            // It can still succeed. LDK looks for a route before it checks for duplicates.
            Next::Fail(reason) | Next::Refuse(reason, _)
                if !entry.record.parts.is_empty() || self.accepted.is_in_ldk(&id) =>
            {
                self.manager.abandon_payment(PaymentId(id));
                (entry.record.stage, entry.record.failure, entry.due) = (Stage::Begun, Some(reason.word()), None);
            }
            Next::Fail(reason) => {
                self.accepted.fail(locked, id, None, reason);
                return Ok(());
            }
            Next::Refuse(reason, error) => {
                self.accepted.fail_with(locked, id, None, reason, Some(&error));
                return Err(error);
            }
        }
        let needs_signers = !entry.probes.is_empty() || entry.next_spare_msat.is_some();
        self.accepted.put(locked, id, entry);
        if needs_signers {
            self.accepted.woken.notify_one();
        }
        Ok(())
    }

    fn lacks_front(&self) -> bool {
        self.dialer.hub().serving_fronts().is_empty() && self.manager.list_usable_channels().is_empty()
    }

    /// The signers end the wait. The payment's own time begins afterwards.
    fn await_approvers(&self, entry: &mut Entry) -> Next {
        if let Err(expired @ NotSent::Expired(_)) = self.check(&entry.record.job) {
            return Next::Refuse(FailureReason::InvoiceExpired, expired.into());
        }
        if entry.record.age() < OLDEST {
            entry.record.since = holdfast_requests::clock::since_epoch();
        }
        entry.place = None;
        Next::Wait(LONGEST_PAUSE)
    }

    fn try_round(&self, locked: &CommitLock<'_>, id: PaymentId, entry: &mut Entry, peers: Peers) -> Next {
        let has_begun = entry.record.stage == Stage::Begun;
        if !has_begun {
            entry.record.stage = Stage::Approved;
        }
        let age = entry.record.age();
        let left = entry.record.budget.timeout.min(OLDEST).saturating_sub(age);
        if !self.may_act() {
            return Next::Wait(POLL_INTERVAL);
        }
        if let Some(reason) = entry.record.verdict() {
            return Next::Fail(reason);
        }
        if !entry.record.parts.is_empty() && entry.record.in_flight_msat().0 >= entry.record.amount_msat {
            return Next::InLdk;
        }
        if has_begun && matches!(entry.record.job, Job::RequestInvoice { .. }) {
            return Next::Fail(FailureReason::NoInvoice);
        }
        // An outage is a pause (P7), so each payment gets one round.
        if (has_begun && left.is_zero()) || age >= OLDEST {
            return Next::Fail(entry.failure);
        }
        if let Err(paused) = self.calls.must_sign() {
            return if left.is_zero() {
                Next::Refuse(FailureReason::Refused, paused)
            } else {
                Next::Wait(LONGEST_PAUSE)
            };
        }
        if peers == Peers::Connecting {
            return Next::Wait(Duration::ZERO);
        }
        let time = Time { age, left };
        match self.attempt(locked, id, &mut entry.record, time) {
            Ok(None | Some(Step::Send(_))) => {
                entry.failure = FailureReason::Timeout;
                Next::InLdk
            }
            Ok(Some(Step::Probe(probes))) => {
                entry.record.probe.get_or_insert_with(|| self.keys.get_secure_random_bytes());
                entry.probes = probes;
                Next::Wait(Duration::ZERO)
            }
            Ok(Some(Step::Wait(pause))) => {
                let has_no_route = self.router.pathfinder().obstacle(id).is_some();
                entry.failure = if has_no_route { FailureReason::NoRoute } else { FailureReason::Timeout };
                Next::Wait(pause)
            }
            Err(NotSent::Dear { fee_msat }) => {
                let needed_msat = fee_msat.saturating_add(entry.record.in_flight_msat().1);
                entry.next_spare_msat = Some(entry.record.budget.max_fee_msat.saturating_sub(needed_msat));
                Next::Wait(Duration::ZERO)
            }
            Ok(Some(Step::Stuck)) | Err(NotSent::NoRoute) => self.without_route(id, entry, peers, time),
            Err(expired @ NotSent::Expired(_)) => Next::Refuse(FailureReason::InvoiceExpired, expired.into()),
            Err(NotSent::Invalid(error)) => Next::Refuse(FailureReason::Other, error),
        }
    }

    /// Sends the probes that the last step has asked for. If they cannot leave, the payment does without.
    fn rehearse(&self, id: PaymentId, entry: &mut Entry, is_approved: bool) -> Next {
        let paths = std::mem::take(&mut entry.probes);
        let probe = entry.record.probe.filter(|_| is_approved && self.may_act() && self.calls.must_sign().is_ok());
        if probe.is_some_and(|probe| self.send_probes(id, PaymentId(probe), paths).is_ok()) {
            entry.place = None;
            self.calls.queue().wake();
            return Next::Wait(LONGEST_PAUSE);
        }
        self.router.pathfinder().skip_probes(id);
        Next::Wait(Duration::ZERO)
    }

    /// Waits while a route may come. No peer must be able to hold a payment for ever.
    fn without_route(&self, id: PaymentId, entry: &mut Entry, peers: Peers, time: Time) -> Next {
        let is_first = std::mem::replace(&mut entry.failure, FailureReason::NoRoute) != FailureReason::NoRoute;
        let (age, Record { budget, job, .. }) = (time.age, &entry.record);
        let has_no_room = self.router.pathfinder().lacks_room(id);
        let mut may_stall = || entry.place.as_mut().is_none_or(|place| self.backlog.stalled.take_over(place));
        if (peers == Peers::SomeMayCome && age < budget.timeout.max(YOUTH))
            || (age < budget.timeout && has_no_room && may_stall())
        {
            return Next::Wait((age / 4).clamp(POLL_INTERVAL, LONGEST_PAUSE));
        }
        // Its probes may hold the money that its first attempt needs.
        let probe = entry.record.probe.filter(|_| entry.record.stage != Stage::Begun);
        if probe.is_some_and(|probe| self.offered_msat(payment_hash(&PaymentId(probe)).0) > 0) {
            return Next::Wait(LONGEST_PAUSE);
        }
        let is_patient = time.is_patient() && !time.left.is_zero();
        if (is_patient || is_first) && self.needs_absent_peer(job) {
            if !is_patient {
                // A front may have dropped the peer after `peers` was taken.
                return Next::Wait(POLL_INTERVAL);
            }
            // Release the backlog permit while the peer is offline, so that other payments can start.
            entry.place = None;
            return Next::Wait(LONGEST_PAUSE);
        }
        Next::Fail(FailureReason::NoRoute)
    }

    /// During a handover, payments are left to the next leader. If the database has lost commits, they may be paid.
    pub(super) fn may_act(&self) -> bool {
        self.calls.must_run().is_ok() && !self.restore.may_be_behind()
    }
}

/// Whether the signers' bound has room for the payment once others have ended.
fn lacks_room(error: &Error) -> bool {
    matches!(error, Error::Refused { rule, .. } if rule == NO_ROOM)
}
