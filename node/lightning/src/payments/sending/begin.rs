//! Begins a payment once, and waits for its outcome.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentRow, PaymentStatus, storable};
use holdfast_proto::{
    error::Error,
    node::{
        Word,
        v1::{self, FailureReason},
    },
    signer::v1::approve_request::What,
};
use lightning::ln::{
    channel_state::ChannelDetails,
    channelmanager::{RecentPaymentDetails, RetryableSendFailure},
};

use super::budget::DEFAULT_RETRY_FOR;
use crate::{
    calls::{
        backlog::Place,
        idempotency::{Asked, Key, fingerprint},
        outcomes::{Outcomes, Watch},
    },
    payments::{Payments, forwarding::forwards::YOUTH, records::payment_message},
};

/// A retry that waits longer for the signer is put off. A prompt refusal leaves its key unused.
const PROMPT_APPROVAL: Duration = Duration::from_millis(250);

/// A payment that is about to begin.
pub struct Outgoing {
    pub row: PaymentChange,
    pub key: Option<Key>,
    wait: Duration,
    order: Vec<u8>,
    leaving: Option<What>,
    retry_for: Duration,
    /// Identifies the call and its repetitions. `None` if each of them gets another payment id.
    call: Option<[u8; 32]>,
    /// Whether the row and the key are committed already, because the payment was [put off](super::put_off).
    is_accepted: bool,
}

impl Outgoing {
    /// The idempotency key covers `payee` and the amount of the row.
    pub fn new(row: PaymentChange, key: &str, payee: &[&[u8]], wait: Duration) -> Result<Self, Error> {
        let amount = row.amount_msat.unwrap_or(0).to_be_bytes();
        let asked: Vec<&[u8]> = payee.iter().copied().chain([&amount[..]]).collect();
        let invoice = row.invoice.as_deref().unwrap_or_default().to_ascii_lowercase();
        let call = row.payment_hash.map(|_| fingerprint(&[&fingerprint(&asked), key.as_bytes(), invoice.as_bytes()]));
        let mut key = Key::parse(key, &asked)?;
        // Release 88b5f24 did not cover a refund's expiry.
        if let (PaymentKind::Refund, [kind, what, _]) = (row.kind, payee) {
            key = key.map(|key| key.formerly(&[kind, what, &amount]));
        }
        // LDK must not begin a payment whose row could never be written.
        storable(&Effect::Payment(row.clone())).map_err(Error::Internal)?;
        Ok(Self {
            key,
            row,
            wait,
            order: vec![],
            leaving: None,
            retry_for: DEFAULT_RETRY_FOR,
            call,
            is_accepted: false,
        })
    }

    /// Nobody can track or continue a payment whose hash the node has drawn, until it has begun.
    pub fn with_random_hash(self, is_random: bool) -> Self {
        Self { call: self.call.filter(|_| !is_random), ..self }
    }

    /// Earlier releases covered an offer as it was spelled, and 88b5f24 without the note.
    pub fn formerly_offer(self, text: &str, note: &[u8]) -> Self {
        let (text, amount) = (text.as_bytes(), self.row.amount_msat.unwrap_or(0).to_be_bytes());
        let both = |key: Key| key.formerly(&[b"offer", text, note, &amount]).formerly(&[b"offer", text, &amount]);
        Self { key: self.key.map(both), ..self }
    }

    /// How long the payer waits for a route.
    pub fn retrying_for(self, retry_for: Duration) -> Self {
        Self { retry_for, ..self }
    }

    /// The spending that the signer must approve first, and the operator's order for it, if there is one.
    pub fn leaving(self, what: What, order: Vec<u8>) -> Self {
        // A token's budget counts only the first call with a key, so no repetition may bring another fee limit.
        let call = match &what {
            What::Payment(most) => self.call.map(|call| fingerprint(&[&call, &most.amount_msat.to_be_bytes()])),
            _ => self.call,
        };
        Self { order, call, leaving: Some(what), ..self }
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

    /// Anybody can write an invoice with the hash of another one. Neither the payment's id nor the fingerprint of a key,
    /// which must stay as older releases stored it, tells the two apart.
    fn must_match(&self, row: &PaymentRow) -> Result<(), Error> {
        let Some(asked) = &self.invoice else { return Ok(()) };
        if row.invoice.as_ref().is_some_and(|paid| paid.eq_ignore_ascii_case(asked)) {
            return Ok(());
        }
        Err(match self.key {
            Some(_) => Error::misuse("idempotency_key", "was used for another invoice with the same payment hash"),
            None => Error::AlreadyExists(format!(
                "payment {} has this invoice's hash, but pays another invoice: ask the payee for a new one",
                hex::encode(row.payment_id)
            )),
        })
    }
}

/// The result of an attempt to begin a payment.
pub enum Begun {
    Now,
    /// The payment belongs to a BOLT 12 refund that was just created. This is its text.
    WithOffer(String),
    /// LDK is paying it already.
    Before,
    /// There is no route to the payee within the budget. Nothing was sent.
    NoRoute,
}

impl Payments {
    /// Begins a payment, and answers when it ends or the wait times out. The payment continues if the caller goes away.
    /// If the payment already exists, a call without a key joins it, and a call with a new key fails.
    pub async fn send(
        self: &Arc<Self>,
        mut outgoing: Outgoing,
        begin: impl FnOnce(&Self) -> Result<Begun, Error> + Send + 'static,
    ) -> Result<v1::Payment, Error> {
        let (place, request) = (self.backlog.enter()?, Request::of(&outgoing));
        let key = outgoing.key.take();
        let this = self.clone();
        let beginning = self.beginning.take(&hex::encode(outgoing.row.payment_id)).await;
        let begun = self.calls.once(key, move |asked| async move {
            let _beginning = beginning;
            let payment_id = outgoing.row.payment_id;
            outgoing.is_accepted = this.put_off.awaits(payment_id, outgoing.call);
            match asked {
                Asked::Before(_) if outgoing.is_accepted => {}
                Asked::Before(payment_id) => return Ok((payment_id, None)),
                Asked::Now(key) => outgoing.key = key,
            }
            Ok((payment_id, this.begin(outgoing, &place, begin).await?))
        });
        match begun.await? {
            (payment_id, Some(over)) => self.outcome(payment_id, over, &request).await,
            (payment_id, None) => self.join(payment_id, &request).await,
        }
    }

    async fn begin(
        &self,
        outgoing: Outgoing,
        place: &Place,
        begin: impl FnOnce(&Self) -> Result<Begun, Error>,
    ) -> Result<Option<Watch>, Error> {
        let payment_id = outgoing.row.payment_id;
        self.ended.begins_again(&payment_id).await;
        let begun = self.begin_once(outgoing, place, begin).await;
        // If LDK will not report an outcome, nothing else releases the amount that the signer may have reserved.
        if !matches!(begun, Ok(Some(_))) && !will_end(&self.manager.list_recent_payments(), payment_id) {
            self.ended.add(payment_id);
        }
        begun
    }

    /// Returns once the beginning of the payment is durable, with `None` if the payment did not begin now.
    async fn begin_once(
        &self,
        mut outgoing: Outgoing,
        place: &Place,
        begin: impl FnOnce(&Self) -> Result<Begun, Error>,
    ) -> Result<Option<Watch>, Error> {
        let (payment_id, leaving) = (outgoing.row.payment_id, outgoing.leaving.take());
        let order = std::mem::take(&mut outgoing.order);
        let mut approval = Box::pin(place.run(async {
            match leaving {
                Some(leaving) => self.calls.approve(&order, Some(leaving)).await,
                None => Ok(()),
            }
        }));
        let prompt = tokio::time::timeout(PROMPT_APPROVAL, &mut approval);
        // LDK forgets a payment some time after it ends. The table does not.
        let (prompt, known) = tokio::join!(prompt, self.outbound_row(payment_id));
        let known = known?.map(|known| known.status);
        let is_known = match known {
            // Unless it was put off, LDK will report the outcome, or has just reported it and forgotten the payment.
            Some(PaymentStatus::Pending) => !outgoing.is_accepted,
            Some(PaymentStatus::Succeeded) => true,
            _ => outgoing.is_accepted,
        };
        let (queue, ldk_has_it) =
            (self.calls.queue(), || is_in_flight(&self.manager.list_recent_payments(), payment_id));
        let approved = match prompt {
            Ok(approved) => approved,
            Err(_) => {
                if !is_known && known == Some(PaymentStatus::Failed) && !ldk_has_it() {
                    // Without a turn: the calls that wait for the signer may have them all.
                    tokio::task::block_in_place(|| queue.with_state(|| self.postpone(&mut outgoing)));
                    self.calls.committed().await?;
                }
                approval.await
            }
        };
        if !is_known && approved.is_ok() && !self.forwards.is_time(&self.manager, &self.dialer) {
            // The earlier failure must not show during the wait.
            if known == Some(PaymentStatus::Failed) && !outgoing.is_accepted && !ldk_has_it() {
                place.block(|| queue.with_state(|| self.postpone(&mut outgoing))).await;
                self.calls.committed().await?;
            }
            self.peers_are_back().await;
        }
        let begun = place.block(|| {
            // Asks the hub, so it must not run under the mutex. If a peer comes back after this, the payment is still
            // reported as one to try again, and not as failed.
            let may_get_a_route = !is_known && self.forwards.peers_may_come(&self.manager, &self.dialer);
            queue.with_state(|| {
                // Checked under the mutex, so that no payment begins after a handover has begun to disconnect.
                self.calls.must_run()?;
                let has_just_failed = outgoing.is_accepted && !self.put_off.awaits(payment_id, outgoing.call);
                let begin = || self.calls.must_sign().and(approved).and_then(|()| begin(self));
                let begun = match if is_known || has_just_failed { Ok(Begun::Before) } else { begin() } {
                    // LDK looks for a route before it checks for duplicates. The HTLCs of a payment in flight may use
                    // the capacity that the route needs, and such a payment must not be reported as failed.
                    Err(_) | Ok(Begun::NoRoute) if ldk_has_it() => Ok(Begun::Before),
                    Ok(Begun::NoRoute) => self.without_route(&outgoing, may_get_a_route),
                    begun => begun,
                };
                let is_new = matches!(begun, Ok(Begun::Now | Begun::WithOffer(_)));
                match &begun {
                    Ok(Begun::Now) => self.record(outgoing.row, outgoing.key),
                    Ok(Begun::WithOffer(offer)) => {
                        self.record(PaymentChange { offer: Some(offer.clone()), ..outgoing.row }, outgoing.key);
                    }
                    // A new key is a new request, and its caller would book the payment a second time.
                    Ok(Begun::Before) if outgoing.key.is_some() => return Err(ordered_before(payment_id)),
                    Ok(Begun::Before) => {}
                    Ok(Begun::NoRoute) => self.fail(outgoing.row, outgoing.key, FailureReason::NoRoute),
                    Err(error @ Error::Unavailable { .. }) if outgoing.is_accepted => {
                        self.put_off.repeated(payment_id);
                        return Err(error.clone());
                    }
                    Err(Error::Unavailable { .. }) => self.postpone(&mut outgoing),
                    // The caller repeats it at the next leader.
                    Err(error @ Error::StaleTerm { .. }) => return Err(error.clone()),
                    Err(_) if outgoing.is_accepted => self.fail(outgoing.row, None, FailureReason::Other),
                    Err(error) => return Err(error.clone()),
                }
                // Under the mutex, or the commit may have begun, and this would request another one.
                Ok((begun.map(|_| is_new.then(|| self.outcomes.watch(payment_id))), self.calls.committed()))
            })
        });
        let (over, committed) = begun.await?;
        committed.await?;
        over
    }

    /// Tells the caller to repeat the payment while a route may come. No peer must be able to hold it for ever.
    fn without_route(&self, outgoing: &Outgoing, peers_may_come: bool) -> Result<Begun, Error> {
        let waited = self.put_off.waited(outgoing.row.payment_id);
        let has_no_room = || self.manager.list_usable_channels().iter().any(|it| is_full(it, &outgoing.row));
        if peers_may_come && waited < outgoing.retry_for.max(YOUTH) {
            Err(Error::unavailable("a route to the payee: peers are not connected yet"))
        } else if waited < outgoing.retry_for && has_no_room() {
            Err(Error::unavailable("a route to the payee: a channel carries all the HTLCs that it may"))
        } else {
            Ok(Begun::NoRoute)
        }
    }

    /// Fails the payments that were put off, and that nobody repeats. Call it under the commit queue's mutex.
    pub fn fail_abandoned(&self, now: Instant) {
        // Commits that the database has lost may have paid them.
        for id in self.put_off.abandoned(now).into_iter().filter(|_| self.restore.behind().is_none()) {
            // The store keeps the kind with which the payment began.
            let row = PaymentChange::new(id, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Failed);
            self.fail(row, None, FailureReason::Timeout);
        }
    }

    fn postpone(&self, outgoing: &mut Outgoing) {
        let Some(call) = outgoing.call else { return };
        self.record(outgoing.row.clone(), outgoing.key.take());
        self.put_off.add(outgoing.row.payment_id, call);
        outgoing.is_accepted = true;
    }

    fn fail(&self, row: PaymentChange, key: Option<Key>, reason: FailureReason) {
        self.outcomes.notify(&row.payment_id, self.calls.queue());
        self.record(PaymentChange { status: PaymentStatus::Failed, failure: Some(reason.word()), ..row }, key);
    }

    fn record(&self, row: PaymentChange, key: Option<Key>) {
        let payment_id = row.payment_id;
        self.put_off.remove(payment_id);
        self.calls.queue().effect(Effect::Payment(row));
        if let Some(key) = key {
            self.calls.queue().effect(key.stands_for(payment_id));
        }
    }

    /// Like [`Self::outcome`], for a payment that may be over already.
    pub(super) async fn join(&self, payment_id: [u8; 32], request: &Request) -> Result<v1::Payment, Error> {
        let over = self.outcomes.watch(payment_id);
        // Makes everything before the watch durable, so that the row shows it.
        self.calls.committed().await?;
        let payment = self.outbound(payment_id, request).await?;
        match payment.status() == v1::PaymentStatus::Pending && !request.wait.is_zero() {
            true => self.outcome(payment_id, over, request).await,
            false => Ok(payment),
        }
    }

    /// Returns the payment's row when the payment or the wait has ended.
    async fn outcome(&self, payment_id: [u8; 32], over: Watch, request: &Request) -> Result<v1::Payment, Error> {
        if let Some(commit) = Outcomes::wait(over, request.wait).await {
            self.calls.queue().durable(commit).await;
        }
        self.outbound(payment_id, request).await
    }

    /// With a key, the attempt that was ordered under it. Otherwise, the newest.
    async fn outbound(&self, payment_id: [u8; 32], request: &Request) -> Result<v1::Payment, Error> {
        let row = match &request.key {
            Some(key) => self.calls.reader().attempt(key).await?,
            None => self.outbound_row(payment_id).await?,
        };
        let row = row.ok_or_else(|| Error::Internal("a committed payment has no row".into()))?;
        request.must_match(&row)?;
        Ok(payment_message(row))
    }

    pub(crate) async fn outbound_row(&self, payment_id: [u8; 32]) -> Result<Option<PaymentRow>, Error> {
        Ok(self.calls.reader().payment_in(payment_id, Direction::Outbound).await?)
    }
}

pub fn ordered_before(payment_id: [u8; 32]) -> Error {
    let id = hex::encode(payment_id);
    Error::AlreadyExists(format!(
        "payment {id} pays this invoice already, and was not ordered with this idempotency key: nothing more is paid"
    ))
}

/// Whether the channel has the money for the payment, but takes no further HTLC until one of its own has ended.
fn is_full(channel: &ChannelDetails, payment: &PaymentChange) -> bool {
    let has_money = channel.outbound_capacity_msat >= payment.amount_msat.unwrap_or(0).max(1);
    has_money && channel.next_outbound_htlc_limit_msat == 0 && !channel.pending_outbound_htlcs.is_empty()
}

/// Whether LDK would call it a duplicate. LDK knows a payment until its last HTLC is gone, whatever its outcome.
fn is_in_flight(recent: &[RecentPaymentDetails], payment_id: [u8; 32]) -> bool {
    recent.iter().any(|payment| id_of(payment) == payment_id)
}

/// Whether LDK will report how the payment has ended. If it has succeeded, LDK did so already.
fn will_end(recent: &[RecentPaymentDetails], payment_id: [u8; 32]) -> bool {
    let succeeded = |payment: &RecentPaymentDetails| matches!(payment, RecentPaymentDetails::Fulfilled { .. });
    recent.iter().any(|payment| id_of(payment) == payment_id && !succeeded(payment))
}

fn id_of(payment: &RecentPaymentDetails) -> [u8; 32] {
    use RecentPaymentDetails::{Abandoned, AwaitingInvoice, Fulfilled, Pending};
    match payment {
        AwaitingInvoice { payment_id }
        | Pending { payment_id, .. }
        | Fulfilled { payment_id, .. }
        | Abandoned { payment_id, .. } => payment_id.0,
    }
}

/// Converts LDK's reason for not beginning a payment.
pub fn not_sent(failure: RetryableSendFailure) -> Result<Begun, Error> {
    match failure {
        RetryableSendFailure::DuplicatePayment => Ok(Begun::Before),
        RetryableSendFailure::PaymentExpired => Err(Error::misuse("invoice", "has expired")),
        RetryableSendFailure::RouteNotFound => Ok(Begun::NoRoute),
        RetryableSendFailure::OnionPacketSizeExceeded => {
            Err(Error::misuse("invoice", "its metadata and the custom records do not fit into a payment"))
        }
    }
}

#[cfg(test)]
mod tests {
    use lightning::{ln::channelmanager::PaymentId, types::payment::PaymentHash};

    use super::*;

    const ID: [u8; 32] = [7; 32];

    #[test]
    fn a_payment_that_ldk_still_knows_does_not_begin_again() {
        let (payment_id, payment_hash) = (PaymentId(ID), PaymentHash(ID));
        for known in [
            RecentPaymentDetails::AwaitingInvoice { payment_id },
            RecentPaymentDetails::Pending { payment_id, payment_hash, total_msat: 1 },
            RecentPaymentDetails::Fulfilled { payment_id, payment_hash: None },
            RecentPaymentDetails::Abandoned { payment_id, payment_hash },
        ] {
            let recent = [known];
            assert!(is_in_flight(&recent, ID), "{recent:?}");
            assert!(!is_in_flight(&recent, [8; 32]));
            // LDK has reported the end of this one.
            assert_eq!(will_end(&recent, ID), !matches!(recent, [RecentPaymentDetails::Fulfilled { .. }]));
        }
        assert!(!is_in_flight(&[], ID));
    }
}
