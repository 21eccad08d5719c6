//! Drives each [accepted](super::accepted) payment to its end: gathers the facts from which its [state](super::state)
//! decides, and acts. The call that brings a payment takes the first step, and a loop takes all others.

use std::time::{Duration, Instant};

use holdfast_commit::queue::CommitLock;
use holdfast_model::PaymentStatus;
use holdfast_proto::{
    error::Error,
    node::v1::FailureReason,
    quorum::is_pending,
    signer::v1::{OfferPayment, Payment, approve_request::What},
};
use holdfast_requests::{
    quarantine::{Suspect, trail::blamed},
    spend::is_denial,
};
use holdfast_routing::Step;
use lightning::{ln::channelmanager::PaymentId, sign::EntropySource, util::ser::Writeable};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    Sending,
    entry::Entry,
    job::{Job, NotSent, damaged, payable},
    notes,
    probe_results::{payment_hash, secret},
    record::{Record, Stage, stored_refusal},
    state::{self, Facts, LONGEST_PAUSE, Next, OLDEST, POLL_INTERVAL, Peers, State, Wait, pause},
};

const NO_FRONT: &str = "no front follows the leader, so no peer is connected: start a front";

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
        match entry.state() {
            State::Inherited => self.adopt(id, &entry.record).await?,
            State::Lost => self.advance_lost(id, &entry.record).await,
            State::Routed => self.advance_routed(id).await,
            _ => self.approve_and_step(id, entry).await?,
        }
        Ok(())
    }

    async fn approve_and_step(&self, id: [u8; 32], mut entry: Entry) -> Result<(), Error> {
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
        let approval = match entry.record.probe.filter(|_| entry.state() == State::Probing) {
            _ if checked.is_err() => checked,
            Some(probe) => self.calls.approve(&[], Some(What::Probe(secret(&PaymentId(probe)).to_vec()))).await,
            None => match entry.take_next_spare_msat() {
                Some(spare_msat) => self.raise_grant(id, &entry.record, spare_msat).await,
                None => self.approve(id, &entry.record).await,
            },
        };
        block_in_place(|| {
            let peers = self.peers();
            self.calls.queue().with_state(|locked| {
                // An event may have come meanwhile.
                let is_unchanged = self.accepted.get(&id).is_some_and(|it| it.is_due_like(&entry));
                let may_step = is_unchanged && !self.quarantine.holds(&Suspect::Payment(id));
                if may_step && let Err(error) = self.step(locked, id, approval, peers) {
                    tracing::warn!(payment_id = hex::encode(id), %error, "cannot continue a payment");
                }
            });
        });
        Ok(())
    }

    async fn adopt(&self, id: [u8; 32], record: &Record) -> Result<(), Error> {
        // Each rollback on the way to version 0.3 has rewritten the record without its number.
        let is_open = record.attempt != 0 || self.is_still_open(id, record).await?;
        block_in_place(|| self.calls.queue().with_state(|locked| self.accepted.adopt(locked, id, is_open)));
        Ok(())
    }

    /// False if the payment has ended under a leader of version 0.3, which knows no records.
    async fn is_still_open(&self, id: [u8; 32], record: &Record) -> Result<bool, Error> {
        let row = match &record.key {
            Some(key) => self.calls.reader().attempt(key).await?,
            None => self.outbound_row(id).await?,
        };
        if let Some(paid) = self.paid_meanwhile(id, record).await? {
            block_in_place(|| self.calls.queue().with_state(|locked| self.accepted.end(locked, paid)));
        }
        Ok(row.is_some_and(|row| row.status == PaymentStatus::Pending))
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
        let facts = self.facts(&mut entry, approval, peers);
        if facts.approval.is_ok() && entry.record.stage != Stage::Begun {
            entry.record.stage = Stage::Approved;
        }
        let mut next = state::next(entry.state(), &facts);
        let wait = loop {
            next = match next {
                Next::Attempt => self.try_round(locked, PaymentId(id), &mut entry, &facts),
                Next::Probe { may_leave } => self.rehearse(PaymentId(id), &mut entry, may_leave),
                Next::Wait(wait) => break wait,
                Next::GiveUp(reason, refusal) => return self.give_up(locked, id, entry, reason, refusal),
            };
        };
        let is_in_ldk = matches!(wait, Wait::Ldk);
        entry.wait_for(wait);
        if is_in_ldk {
            self.calls.queue().wake();
        }
        let needs_signers = entry.needs_signers();
        self.accepted.put(locked, id, entry);
        if needs_signers {
            self.accepted.woken.notify_one();
        }
        Ok(())
    }

    /// Also raises the token's reservation if the signers have raised their grant, because that can be refused too.
    fn facts(&self, entry: &mut Entry, approval: Result<(), Error>, peers: Peers) -> Facts {
        let spare_msat = entry.take_next_spare_msat().unwrap_or(entry.record.spare_msat);
        let approval = approval.and_then(|()| self.accepted.set_spare(&mut entry.record, spare_msat));
        let token = entry.record.token.as_deref().filter(|_| entry.record.parts.is_empty());
        let approval = self.accepted.gateways.must_not_be_revoked(token).and(approval);
        let expired = match approval.as_ref().is_err_and(is_pending).then(|| self.check(&entry.record.job)) {
            Some(Err(NotSent::Expired(field))) => Some(field),
            _ => None,
        };
        Facts {
            approval,
            expired,
            age: entry.record.age(),
            timeout: entry.record.budget.timeout,
            lacked_route: entry.lacks_route(),
            may_act: self.may_act(),
            signing: self.calls.must_sign(),
            peers,
        }
    }

    fn try_round(&self, locked: &CommitLock<'_>, id: PaymentId, entry: &mut Entry, facts: &Facts) -> Next {
        match self.attempt(locked, id, &mut entry.record, facts.time()) {
            Ok(None | Some(Step::Send(_))) => {
                entry.note_search(true);
                Next::Wait(Wait::Ldk)
            }
            Ok(Some(Step::Probe(probes))) => {
                entry.record.probe.get_or_insert_with(|| self.keys.get_secure_random_bytes());
                Next::Wait(Wait::ProbeApproval(probes))
            }
            Ok(Some(Step::Wait(duration))) => {
                entry.note_search(self.router.pathfinder().obstacle(id).is_none());
                pause(duration)
            }
            Err(NotSent::Dear { fee_msat }) => Next::Wait(Wait::Grant { fee_msat }),
            Ok(Some(Step::Stuck)) | Err(NotSent::NoRoute) => self.without_route(id, entry, facts),
            Err(why @ (NotSent::Expired(_) | NotSent::Invalid(_))) => state::unsendable(why),
        }
    }

    fn without_route(&self, id: PaymentId, entry: &mut Entry, facts: &Facts) -> Next {
        entry.note_search(false);
        let decide = |record: &Record, is_channel_full: bool| {
            // Its probes may hold the money that its first attempt needs.
            let probe = record.probe.filter(|_| record.stage != Stage::Begun);
            let are_probes_out = || probe.is_some_and(|probe| self.offered_msat(payment_hash(&PaymentId(probe)).0) > 0);
            state::without_route(facts, is_channel_full, are_probes_out, || self.needs_absent_peer(&record.job))
        };
        let is_channel_full = self.router.pathfinder().lacks_room(id);
        match decide(&entry.record, is_channel_full) {
            Next::Wait(Wait::FullChannel(_)) if !entry.move_to(&self.backlog.stalled) => decide(&entry.record, false),
            next => next,
        }
    }

    /// Sends the probes that the last step has asked for. If they cannot leave, the payment does without.
    fn rehearse(&self, id: PaymentId, entry: &mut Entry, may_leave: bool) -> Next {
        let paths = entry.take_probes();
        if may_leave && entry.record.probe.is_some_and(|probe| self.send_probes(id, PaymentId(probe), paths).is_ok()) {
            self.calls.queue().wake();
            return Next::Wait(Wait::Network);
        }
        self.router.pathfinder().skip_probes(id);
        pause(Duration::ZERO)
    }

    /// Returns the refusal only if the payment has failed. It stays pending while LDK has it, or while it may be paid.
    fn give_up(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        mut entry: Entry,
        reason: FailureReason,
        refusal: Option<Error>,
    ) -> Result<(), Error> {
        if let Some(error) = &refusal {
            entry.record.refusal = stored_refusal(error);
        } else if reason == FailureReason::NoRoute && self.lacks_front() {
            // The pathfinder would blame the channels, which LND's clients read as a lack of money.
            entry.record.refusal = Some(serde_json::Value::from(NO_FRONT).to_string());
            self.accepted.put(locked, id, entry.clone());
        }
        if state::is_out(&entry.record, || self.accepted.is_in_ldk(&id)) {
            self.manager.abandon_payment(PaymentId(id));
            entry.abandoned(reason);
            self.accepted.put(locked, id, entry);
            return Ok(());
        }
        self.accepted.fail_with(locked, id, None, reason, refusal.as_ref());
        match refusal {
            Some(error) if self.accepted.get(&id).is_none() => Err(error),
            _ => Ok(()),
        }
    }

    fn lacks_front(&self) -> bool {
        self.dialer.hub().serving_fronts().is_empty() && self.manager.list_usable_channels().is_empty()
    }

    /// During a handover, payments are left to the next leader. If the database has lost commits, they may be paid.
    pub(super) fn may_act(&self) -> bool {
        self.calls.must_run().is_ok() && !self.restore.may_be_behind()
    }
}
