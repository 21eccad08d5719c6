//! Accepts a payment once, takes its first step, and waits for its outcome.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_commit::{queue::CommitLock, written_rows::WrittenRow};
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentRow, PaymentStatus, storable};
use holdfast_proto::{
    client_key::Rail,
    error::Error,
    node::{
        Word,
        v1::{self, FailureReason},
    },
    rule::Rule,
    scope::Scope,
};
use holdfast_requests::{
    calls::{
        backlog::BacklogPermit,
        idempotency::{Asked, Key},
        outcomes::{Outcomes, Watch},
    },
    gateways::{Subject, Submission},
    quarantine::{Suspect, trail::blame},
    restore::{MAY_BE_LOST, is_guard_behind, may_be_done},
    spend::{Permit, is_denial},
};
use lightning::{sign::EntropySource, types::payment::PaymentSecret};
use tokio::sync::OwnedMutexGuard;

use super::{
    Sending,
    accepted::reservation,
    budget::Budget,
    entry::{Arrived, Entry},
    job::Job,
    record::{Record, Stage, stored_refusal},
};
use crate::records::{arrived_part, payment_message};

/// A payment that a caller asks for.
pub struct Outgoing {
    pub row: PaymentChange,
    pub key: Option<Key>,
    pub(super) submission: Option<Submission>,
    budget: Budget,
    wait: Duration,
    /// Why the payment must not begin. A repeat still gets its outcome.
    flaw: Option<Error>,
    arrived: Arrived,
}

impl Outgoing {
    /// The idempotency key covers `payee` and the amount of the row.
    pub fn new(row: PaymentChange, key: &str, payee: &[&[u8]], budget: Budget, wait: Duration) -> Result<Self, Error> {
        let amount = row.amount_msat.unwrap_or(0).to_be_bytes();
        let asked: Vec<&[u8]> = payee.iter().copied().chain([&amount[..]]).collect();
        let mut key = Key::parse(key, &asked)?;
        // Version 0.1 did not cover a refund's expiry.
        if let (PaymentKind::Refund, [kind, what, _]) = (row.kind, payee) {
            key = key.map(|key| key.formerly(&[kind, what, &amount]));
        }
        // LDK must not begin a payment whose row could never be written.
        storable(&Effect::Payment(row.clone())).map_err(Error::Internal)?;
        Ok(Self { row, key, submission: None, budget, wait, flaw: None, arrived: Arrived::default() })
    }

    pub fn submitted(self, submission: Option<Submission>) -> Self {
        Self { submission, ..self }
    }

    /// For a check that an earlier release did not make, and whose payments a caller may repeat.
    pub fn checked_if_new(self, check: Result<(), Error>) -> Self {
        Self { flaw: self.flaw.or(check.err()), ..self }
    }

    /// Earlier releases covered an offer as it was spelled, and version 0.1 without the note.
    pub fn formerly_offer(self, text: &str, note: &[u8]) -> Self {
        let (text, amount) = (text.as_bytes(), self.row.amount_msat.unwrap_or(0).to_be_bytes());
        let both = |key: Key| key.formerly(&[b"offer", text, note, &amount]).formerly(&[b"offer", text, &amount]);
        Self { key: self.key.map(both), ..self }
    }

    /// Returns the fingerprint of the request in hex, or nothing without a key.
    pub(super) fn fingerprint(&self) -> String {
        self.key.as_ref().map(|key| hex::encode(key.request)).unwrap_or_default()
    }

    pub(super) fn record(&self, job: Job, stage: Stage) -> Record {
        Record {
            key: self.key.as_ref().map(|key| key.key.clone()),
            request: self.fingerprint(),
            token: self.submission.as_ref().and_then(Submission::token).map(str::to_owned),
            ..Record::new(job, stage, self.row.amount_msat.unwrap_or(0), self.budget)
        }
    }
}

/// What a caller has asked for, to find and check the answer.
pub struct Request {
    key: Option<String>,
    invoice: Option<String>,
    wait: Duration,
}

impl Request {
    pub fn of(outgoing: &Outgoing) -> Self {
        let key = outgoing.key.as_ref().map(|key| key.key.clone());
        Self { key, invoice: outgoing.row.invoice.clone(), wait: outgoing.wait }
    }

    fn answer(&self, row: PaymentRow) -> Result<v1::Payment, Error> {
        self.must_match(&row)?;
        Ok(payment_message(row))
    }

    /// Anybody can write an invoice with the hash of another one. Neither the payment's id nor the fingerprint of a key,
    /// which must stay as older releases stored it, tells the two apart.
    fn must_match(&self, row: &PaymentRow) -> Result<(), Error> {
        let Some(asked) = &self.invoice else { return Ok(()) };
        // A restored row has no invoice, but its key still covers the hash and the amount.
        if row.invoice.as_ref().map_or(self.key.is_some(), |paid| paid.eq_ignore_ascii_case(asked)) {
            return Ok(());
        }
        let (id, other) = (hex::encode(row.payment_id), "was used for another invoice with the same payment hash");
        Err(match self.key {
            Some(_) if row.status == PaymentStatus::Failed => Error::misuse("idempotency_key", other),
            Some(_) => Error::may_be_done(
                Rule::KeyInUse,
                format!(
                    "this idempotency key {other}, and has begun payment {id}. Nothing more is paid: look that one up before \
                 you refund"
                ),
            ),
            None if row.invoice.is_none() => {
                let why =
                    "has this hash, and pays this or another invoice: ask the payee before you refund or pay again";
                Error::may_be_done(Rule::NoKey, format!("payment {id} {why}"))
            }
            None => Error::AlreadyExists(format!(
                "payment {id} has this invoice's hash, but pays another invoice: ask the payee for a new one"
            )),
        })
    }
}

/// The states of the stored payments with one id. Only an invoice whose hash has an inbound one can be
/// [wrapped](super::wrapped), so other payments need no query for that.
#[derive(Clone, Copy, Default)]
pub(super) struct Stored {
    pub(super) outbound: Option<PaymentStatus>,
    pub(super) inbound: Option<PaymentStatus>,
}

/// How a payment begins.
pub enum Start {
    /// When the signers have approved it. The order may be empty.
    Job { job: Job, order: Vec<u8> },
    /// It pays an invoice of ours, and ends at once. With an order, the signers give that invoice a receipt.
    Internal { secret: PaymentSecret, order: Option<Vec<u8>> },
    /// LDK creates a refund, whose text this returns.
    Refund(CreateRefund),
}

type CreateRefund = Box<dyn FnOnce() -> Result<String, Error> + Send>;

impl Sending {
    /// Accepts a payment, and answers when it ends or the wait times out. The payment continues if the caller goes away.
    /// If the payment already exists, a call without a key joins it, and a call with a new key fails.
    pub async fn send(
        self: &Arc<Self>,
        permit: Permit,
        outgoing: Outgoing,
        start: Start,
    ) -> Result<v1::Payment, Error> {
        let (place, request) = (Arc::new(self.backlog.payments.enter()?), Request::of(&outgoing));
        let (this, id) = (self.clone(), outgoing.row.payment_id);
        // Only a gateway needs the routes, for LND's answer.
        let arrived = outgoing.submission.is_some().then(|| outgoing.arrived.clone());
        let turn = self.beginning.take(&hex::encode(id)).await;
        let begun = self.calls.spend_once_with_lookup(permit, outgoing.key.clone(), move |lookup| async move {
            let (asked, stored) = tokio::join!(lookup, this.accepted_or_stored(id));
            if let Asked::Before(id) = asked? {
                return Ok((id, None));
            }
            let paid = this.calls.queue().written_rows.request(id, Direction::Outbound, PaymentStatus::Succeeded);
            let over = this.begin(&outgoing, start, stored?, &place, turn).await?;
            Ok((id, over.map(|over| (over, paid))))
        });
        let (payment_id, begun) = begun.await?;
        let Some((over, paid)) = begun else { return self.join(payment_id, &request).await };
        let mut payment = self.outcome(payment_id, over, Some(paid), &request).await?;
        if payment.status() == v1::PaymentStatus::Succeeded
            && let Some(paths) = arrived.as_deref().and_then(OnceLock::get)
        {
            payment.parts = paths.iter().map(|path| arrived_part(path, payment.update_time)).collect();
            self.resolve_last_aliases(&mut payment.parts);
        }
        Ok(payment)
    }

    /// Like [`Self::stored`], but an accepted payment counts as pending, even if its row is not committed yet.
    async fn accepted_or_stored(&self, id: [u8; 32]) -> Result<Stored, Error> {
        // In this order: a payment that succeeds loses its record, but has had a pending row before.
        if self.accepted.get(&id).is_some() {
            return Ok(Stored { outbound: Some(PaymentStatus::Pending), inbound: None });
        }
        self.stored(id).await
    }

    /// Returns once the payment or its refusal is durable. No other call can accept the payment during `turn`.
    async fn begin(
        self: &Arc<Self>,
        outgoing: &Outgoing,
        start: Start,
        stored: Stored,
        place: &Arc<BacklogPermit>,
        turn: OwnedMutexGuard<()>,
    ) -> Result<Option<Watch>, Error> {
        let (id, queue) = (outgoing.row.payment_id, self.calls.queue());
        let status = stored.outbound;
        if status == Some(PaymentStatus::Failed) {
            self.must_own_failure(outgoing).await?;
        } else if status.is_some() {
            // A new key is a new request, and its caller would book the payment a second time.
            return if outgoing.key.is_some() { Err(ordered_before(id)) } else { Ok(None) };
        }
        self.imported.must_not_contain(id, Direction::Outbound).await?;
        let doubtful = match &start {
            Start::Job { job, order } if self.restore.loss_accepted_ms().is_some() => {
                Some(outgoing.record(job.clone(), Stage::Unapproved { order: hex::encode(order) }))
            }
            // A repetition would be a second refund, and the signers cannot recognise it.
            Start::Refund(_) => self.restore.doubt_if_undecided().map(|()| None)?,
            _ => None,
        };
        if let Some(record) = doubtful
            && self.repeats_lost(id, &record, status.is_some()).await?
        {
            return self.enter_lost(outgoing, record, place).await.map(|()| None);
        }
        let is_internal = matches!(start, Start::Internal { .. });
        let record = match self.accept(outgoing, start, stored, place).await {
            Ok(Some(record)) => record,
            Ok(None) => {
                self.calls.committed().await?;
                // No channel would show that a database lacks it.
                if is_internal {
                    tokio::join!(self.restore.witnessed(), self.note_internal(outgoing));
                }
                return Ok(None);
            }
            Err(error) => {
                // Its invoice may be lost too, or have expired since it was paid.
                if is_internal && self.restore.is_undecided() {
                    return Err(may_be_done(format!("{error}, but {MAY_BE_LOST}")));
                }
                if outgoing.submission.is_some() && is_denial(&error) && !is_guard_behind(&error) {
                    place.block(|| queue.with_state(|_| self.turn_away(outgoing, &error))).await;
                    self.calls.committed().await?;
                }
                return Err(error);
            }
        };
        drop(turn);
        let approval = self.approve(id, &record).await;
        // The payment stays pending then, and its caller hears of the doubt at once.
        let doubt = approval.clone().err().filter(is_guard_behind);
        let stepped = place.block(|| {
            let peers = self.peers();
            queue.with_state(|locked| {
                let over = self.outcomes.watch(id);
                let stepped = blame(Suspect::Payment(id), || self.step(locked, id, approval, peers));
                // The caller can remove the cause, and repeat the call.
                if let (Err(_), Some(key)) = (&stepped, record.key) {
                    self.accepted.gateways.deny(Subject::Key(&key));
                    queue.effect(Effect::KeyReleased { key });
                    self.keep_in_scope(outgoing);
                }
                // Under the mutex, or the commit may have begun, and this would request another one.
                (stepped.map(|()| Some(over)), self.calls.committed())
            })
        });
        let (over, committed) = stepped.await;
        committed.await?;
        doubt.map_or(over, Err)
    }

    /// Stores a payment that [lost commits](super::lost) may have paid. No check applies: a refusal would say "not paid".
    async fn enter_lost(&self, outgoing: &Outgoing, record: Record, place: &Arc<BacklogPermit>) -> Result<(), Error> {
        // Its real start is lost, so it counts as too old to be sent.
        let record = Record { may_be_paid: true, since: Duration::ZERO, ..record };
        let entry = Entry::new(record).due_now();
        let enter = |locked: &CommitLock<'_>| {
            self.calls.must_run().map(|()| self.enter(locked, outgoing, outgoing.row.clone(), entry))
        };
        place.block(|| self.calls.queue().with_state(enter)).await?;
        self.calls.committed().await
    }

    /// All attempts share one row and its events, so a scope would book an outsider's outcomes, and the reverse.
    pub(super) async fn must_own_failure(&self, outgoing: &Outgoing) -> Result<(), Error> {
        let scope = outgoing.key.as_ref().and_then(|key| Scope::of_key(&key.key));
        let owner = self.calls.reader().owner(v1::OwnedKind::Spend, outgoing.row.payment_id).await?;
        let why = match (&scope, &owner) {
            (Some(name), _) if scope != owner => {
                format!("was tried outside the scope {name}: ask the payee for a new one")
            }
            (None, Some(name)) => {
                format!("was tried in the scope {name}: use a macaroon of that scope, or a new invoice")
            }
            _ => return Ok(()),
        };
        Err(Error::misuse("invoice", why))
    }

    /// Returns the payment's record if it needs a first step.
    async fn accept(
        &self,
        outgoing: &Outgoing,
        start: Start,
        stored: Stored,
        place: &Arc<BacklogPermit>,
    ) -> Result<Option<Record>, Error> {
        self.quarantine.must_admit(&Suspect::Payment(outgoing.row.payment_id))?;
        if let Some(flaw) = &outgoing.flaw {
            return Err(flaw.clone());
        }
        if let Some(submission) = &outgoing.submission {
            self.accepted.gateways.make_room(submission).await?;
        }
        let (row, queue) = (outgoing.row.clone(), self.calls.queue());
        match start {
            Start::Job { job, order } => {
                if stored.inbound.is_some() {
                    self.must_not_pay_wrapped(&job).await?;
                }
                let mut record = outgoing.record(job, Stage::Unapproved { order: hex::encode(order) });
                let spare_msat = record.budget.spare_msat(record.amount_msat);
                let accept = |locked: &CommitLock<'_>| {
                    // Checked only now, because the key may belong to a payment from before an expiry.
                    self.check(&record.job)?;
                    self.admit(locked, outgoing)?;
                    self.accepted.set_spare(&mut record, spare_msat).inspect_err(|_| self.charge(outgoing, 0))?;
                    let mut entry = Entry::new(record.clone()).with_permit(place.clone());
                    entry.arrived = outgoing.arrived.clone();
                    self.enter(locked, outgoing, row, entry);
                    Ok(Some(record))
                };
                place.block(|| queue.with_state(accept)).await
            }
            Start::Internal { secret, order } => self.book_both_sides(outgoing, secret, order).await.map(|()| None),
            Start::Refund(create) => {
                self.peers_are_back().await;
                let accept = |locked: &CommitLock<'_>| {
                    self.admit(locked, outgoing)?;
                    let offer = Some(create().inspect_err(|_| self.charge(outgoing, 0))?);
                    let entry = Entry::new(outgoing.record(Job::AwaitInvoice, Stage::Begun));
                    self.enter(locked, outgoing, PaymentChange { offer, ..row }, entry);
                    Ok(None)
                };
                place.block(|| queue.with_state(accept)).await
            }
        }
    }

    /// The last checks, and the reservation in the token's budget. Write the payment's row under the same lock, so that
    /// neither a handover nor a denial comes in between.
    pub(super) fn admit(&self, _: &CommitLock<'_>, outgoing: &Outgoing) -> Result<(), Error> {
        self.calls.must_run()?;
        self.calls.must_sign()?;
        outgoing.key.iter().try_for_each(|key| key.may_begin(Rail::Lightning))?;
        let Some(call) = &outgoing.submission else { return Ok(()) };
        self.accepted.gateways.admit(call, Some(outgoing.row.payment_id), &reservation(&call.key))
    }

    /// Settles the reservation of a payment that gets no record.
    pub(super) fn charge(&self, outgoing: &Outgoing, msat: u64) {
        if let Some(call) = &outgoing.submission {
            self.accepted.gateways.charge(call.token(), &reservation(&call.key), msat);
        }
    }

    /// Stages the row, the key and the record of a payment for one commit.
    pub(super) fn enter(&self, locked: &CommitLock<'_>, outgoing: &Outgoing, row: PaymentChange, entry: Entry) {
        let (id, queue) = (row.payment_id, self.calls.queue());
        queue.stage(Effect::Payment(row));
        if let Some(key) = outgoing.key.clone() {
            queue.stage(key.stands_for_attempt(id));
        }
        self.accepted.put_new(locked, id, entry);
    }

    /// Makes the refusal of a gateway's call final. Clients keep their users' money frozen until tracking shows a failure.
    pub(super) fn turn_away(&self, outgoing: &Outgoing, error: &Error) {
        if let Some(key) = &outgoing.key {
            self.accepted.gateways.deny(Subject::Key(&key.key));
        }
        let Some(hash) = outgoing.row.payment_hash else { return };
        self.accepted.gateways.note_failure(hash);
        let reason = if matches!(error, Error::Refused { .. }) { FailureReason::Refused } else { FailureReason::Other };
        let (status, failure, obstacle) = (PaymentStatus::Failed, Some(reason.word()), stored_refusal(error));
        self.calls.queue().effect(Effect::Payment(PaymentChange { status, failure, obstacle, ..outgoing.row.clone() }));
        self.keep_in_scope(outgoing);
    }

    /// A refusal leaves the caller's key unused, so another one records whose failed payment this is. It is random, because
    /// a key that a client has taken would fail the commit.
    fn keep_in_scope(&self, outgoing: &Outgoing) {
        let Some(key) = &outgoing.key else { return };
        let Some(scope) = Scope::of_key(&key.key) else { return };
        let random = hex::encode(self.keys.get_secure_random_bytes());
        let key = Key { key: format!("{}refused:{random}", scope.prefix(v1::OwnedKind::Spend)), ..key.clone() };
        self.calls.queue().effect(key.stands_for_attempt(outgoing.row.payment_id));
    }

    /// Waits until the row of this payment shows the calls that have reached the node.
    pub async fn has_begun(&self, payment_id: [u8; 32]) -> Result<(), Error> {
        if self.accepted.get(&payment_id).is_none() {
            drop(self.beginning.take(&hex::encode(payment_id)).await);
        }
        if self.accepted.is_staged(&payment_id) { self.calls.committed().await } else { Ok(()) }
    }

    /// Like [`Self::outcome`], for a payment that may be over already.
    pub(super) async fn join(&self, payment_id: [u8; 32], request: &Request) -> Result<v1::Payment, Error> {
        let over = self.outcomes.watch(payment_id);
        // Makes everything before the watch durable, so that the row shows it.
        self.calls.committed().await?;
        let payment = self.outbound(payment_id, request).await?;
        match payment.status() == v1::PaymentStatus::Pending && !request.wait.is_zero() {
            true => self.outcome(payment_id, over, None, request).await,
            false => Ok(payment),
        }
    }

    /// Returns the payment's row when the payment or the wait has ended. `paid` gets that row if this attempt succeeds.
    async fn outcome(
        &self,
        payment_id: [u8; 32],
        over: Watch,
        paid: Option<WrittenRow>,
        request: &Request,
    ) -> Result<v1::Payment, Error> {
        if let Some(commit) = Outcomes::wait(over, request.wait).await {
            self.calls.queue().durable(commit).await;
        }
        match paid.and_then(WrittenRow::take) {
            Some(row) => request.answer(row),
            None => self.outbound(payment_id, request).await,
        }
    }

    /// With a key, the attempt that was ordered under it. Otherwise, the newest.
    async fn outbound(&self, payment_id: [u8; 32], request: &Request) -> Result<v1::Payment, Error> {
        let row = match &request.key {
            Some(key) => self.calls.reader().attempt(key).await?,
            None => self.outbound_row(payment_id).await?,
        };
        request.answer(row.ok_or_else(|| Error::Internal("a committed payment has no row".into()))?)
    }

    pub async fn outbound_row(&self, payment_id: [u8; 32]) -> Result<Option<PaymentRow>, Error> {
        Ok(self.calls.reader().payment_in(payment_id, Direction::Outbound).await?)
    }

    pub(super) async fn stored(&self, payment_id: [u8; 32]) -> Result<Stored, Error> {
        let rows = self.calls.reader().payments_with_id(payment_id).await?;
        let status = |direction: Direction| rows.iter().find(|row| row.direction == direction).map(|row| row.status);
        Ok(Stored { outbound: status(Direction::Outbound), inbound: status(Direction::Inbound) })
    }
}

pub(super) fn ordered_before(payment_id: [u8; 32]) -> Error {
    let id = hex::encode(payment_id);
    Error::AlreadyExists(format!(
        "payment {id} pays this invoice already, and was not begun with this idempotency key: nothing more is paid"
    ))
}
