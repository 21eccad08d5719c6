//! Settles hold invoices, cancels invoices, and cancels held payments that nobody settles in time.

use std::{sync::Arc, time::Duration};

use bitcoin::hashes::{Hash, sha256};
use holdfast_commit::queue::CommitLock;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_ops::tick;
use holdfast_proto::{
    error::Error,
    node::{
        LONG_RETRY_MS, Word,
        v1::{self, FailureReason},
    },
};
use holdfast_requests::{
    calls::{
        outcomes::{Outcomes, inbound_id},
        parse,
    },
    clock::unix_now,
    quarantine::Suspect,
};
use lightning::types::payment::{PaymentHash, PaymentPreimage};
use tokio::{task::block_in_place, time::timeout};

use super::{Receiving, holds::Verdict};
use crate::expiry;

/// How long `SettleInvoice` waits for its claim to be collected. That covers a peer's return after a failover (P10).
const COLLECTED_WITHIN: Duration = Duration::from_secs(15);
/// How often to look for hold invoices that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const CORRECTED_WITHIN: Duration = Duration::from_secs(10);

impl Receiving {
    pub async fn settle(&self, request: v1::SettleInvoiceRequest) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let preimage = match request.preimage.as_str() {
            "" => None,
            hex => Some(PaymentPreimage(parse::hash("preimage", hex)?)),
        };
        let of_preimage = preimage.map(|preimage| sha256::Hash::hash(&preimage.0).to_byte_array());
        let payment_hash = match (request.payment_hash.as_str(), of_preimage) {
            ("", Some(of_preimage)) => of_preimage,
            (hex, of_preimage) => {
                let given = parse::hash("payment_hash", hex)?;
                if of_preimage.is_some_and(|of_preimage| of_preimage != given) {
                    return Err(Error::misuse("preimage", "does not match the payment hash"));
                }
                given
            }
        };
        let lost = self.find_lost_deposit(payment_hash).await?;
        if !self.holds.is_held(&payment_hash) {
            lost.must_be_decided()?;
        }
        let row = self.calls.reader().payment_in(payment_hash, Direction::Inbound).await?;
        // The record of a hold invoice does not show what lost commits have settled.
        if self.restore.loss_accepted_ms().is_some()
            && row.as_ref().is_some_and(|row| row.status == PaymentStatus::Succeeded)
        {
            return self.inbound(payment_hash).await;
        }
        let held_msat = row.and_then(|row| row.amount_msat).unwrap_or(0);
        let over = self.outcomes.watch(inbound_id(payment_hash));
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                self.calls.must_run()?;
                if self.holds.is_held(&payment_hash)
                    && !self.closed.can_claim(locked, &self.manager, payment_hash, held_msat)
                {
                    lost.must_be_decided()?;
                    let why = "cannot be settled: its channel has closed, and the chain does not hold the whole amount; cancel it";
                    return Err(Error::misuse("payment_hash", why));
                }
                let height = self.manager.current_best_block().height;
                let held =
                    PaymentChange::of_hash(payment_hash, Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Held);
                match self.holds.settle(payment_hash, preimage, height)? {
                    Verdict::Claim(Ok(preimage)) => self.claim(locked, held, preimage),
                    Verdict::Claim(Err(secret)) => {
                        let preimage = self.manager.get_payment_preimage(PaymentHash(payment_hash), secret);
                        let preimage = preimage.map_err(|e| Error::Internal(format!("a preimage of ours: {e:?}")))?;
                        // Settles again, so that the preimage is stored with the claim.
                        self.holds.settle(payment_hash, Some(preimage), height)?;
                        self.claim(locked, held, preimage);
                    }
                    Verdict::Fail | Verdict::Nothing => {}
                }
                Ok::<_, Error>(())
            })
        })?;
        self.calls.committed().await?;
        let row = self.inbound(payment_hash).await?;
        if row.status() == v1::PaymentStatus::Succeeded {
            return Ok(row);
        }
        Outcomes::wait(over, COLLECTED_WITHIN).await;
        self.calls.committed().await?;
        let row = self.inbound(payment_hash).await?;
        match row.status() {
            v1::PaymentStatus::Succeeded => Ok(row),
            v1::PaymentStatus::Failed => Err(Error::misuse("payment_hash", "was taken back by its payer")),
            _ => Err(Error::Unavailable {
                what: "the payment is claimed, but its peer or the chain has yet to confirm that: call again".into(),
                retry_after_ms: LONG_RETRY_MS,
            }),
        }
    }

    pub async fn cancel(&self, request: v1::CancelInvoiceRequest) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let payment_hash = parse::hash("payment_hash", &request.payment_hash)?;
        self.find_lost_deposit(payment_hash).await?.must_be_decided()?;
        let turn = self.arrivals.turn().await;
        let row = self.calls.reader().payment_in(payment_hash, Direction::Inbound).await?;
        let unknown = || Error::NotFound(format!("no invoice has the payment hash {}", request.payment_hash));
        // A lost invoice that was paid returns as a keysend.
        let row = row
            .filter(|row| row.kind == PaymentKind::Bolt11 || row.status == PaymentStatus::Succeeded)
            .ok_or_else(unknown)?;
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                self.calls.must_run()?;
                // Its claim may wait in the quarantine.
                self.quarantine.must_admit(&Suspect::Payment(payment_hash))?;
                let is_open = row.status == PaymentStatus::Pending && !self.holds.is_held(&payment_hash);
                // An invoice that may have been reported as expired stays so.
                let has_expired = is_open
                    && expiry::of_row(&row)
                        .is_some_and(|at| self.expiry.has_expired(locked, row.sequence, at, unix_now()));
                let must_fail = match self.holds.contains(&payment_hash) {
                    true => self.holds.cancel(payment_hash)? == Verdict::Fail,
                    false => is_open && !self.has_just_ended(locked, &payment_hash, &turn),
                };
                if must_fail {
                    let reason = if has_expired { FailureReason::InvoiceExpired } else { FailureReason::Cancelled };
                    self.give_back(locked, payment_hash, reason);
                }
                Ok::<_, Error>(())
            })
        })?;
        drop(turn);
        self.calls.committed().await?;
        match self.inbound(payment_hash).await? {
            payment if payment.status() == v1::PaymentStatus::Failed => Ok(payment),
            payment if payment.status() == v1::PaymentStatus::Pending => {
                Err(Error::unavailable("the invoice, which is being paid"))
            }
            _ => Err(Error::misuse("payment_hash", "is paid")),
        }
    }

    /// Cancels held payments that were not settled in time, and payments whose payee sent no invoice or whose caller has
    /// gone, and lets invoices expire. Runs until dropped.
    pub async fn cancel_overdue(self: Arc<Self>) {
        loop {
            self.cancel_due().await;
            // Watches the wall clock, which expires invoices and may jump.
            tick::next(POLL_INTERVAL).await;
        }
    }

    async fn cancel_due(&self) {
        // Lost commits may have settled what looks overdue.
        if self.restore.may_be_behind() {
            return;
        }
        // Held payments have deadlines, so this must not wait for the database for long.
        if self.expiry.is_ahead(unix_now())
            && let Ok(Err(error)) = timeout(CORRECTED_WITHIN, self.correct_expiry()).await
        {
            tracing::debug!(%error, "cannot follow the corrected clock yet");
        }
        let height = self.manager.current_best_block().height;
        let spared = self.possibly_claimed_holds(height).await;
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                for payment_hash in self.holds.take_due(height, &spared) {
                    tracing::warn!(%height, payment_hash = hex::encode(payment_hash), "cancelled a held payment: it was not settled in time");
                    self.give_back(locked, payment_hash, FailureReason::HoldExpired);
                }
                self.holds.forget();
                // Only a repetition shows that lost commits have paid an invoice internally.
                if !self.quarantine.has_parked_claim() && !self.restore.is_undecided() {
                    self.expiry.advance(locked, unix_now());
                }
            });
        });
    }

    async fn correct_expiry(&self) -> Result<(), Error> {
        // An invoice that was made just before the clock went back may still be entering the queue.
        block_in_place(|| self.calls.queue().with_state(|_| self.calls.committed())).await?;
        let newest =
            self.calls.reader().payments(1, None, &Default::default()).await?.first().map_or(0, |row| row.sequence);
        tracing::warn!("a clock was ahead: the invoices that have expired by it stay expired");
        block_in_place(|| self.calls.queue().with_state(|locked| self.expiry.go_back(locked, unix_now(), newest)));
        Ok(())
    }

    fn give_back(&self, locked: &CommitLock<'_>, payment_hash: [u8; 32], reason: FailureReason) {
        // Does nothing if LDK has given it back already, or if nobody has paid.
        self.manager.fail_htlc_backwards(&PaymentHash(payment_hash));
        self.arrivals.end(locked, payment_hash);
        let row = PaymentChange::of_hash(payment_hash, Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Failed);
        self.calls.queue().effect(Effect::Payment(PaymentChange { failure: Some(reason.word()), ..row }));
    }
}
