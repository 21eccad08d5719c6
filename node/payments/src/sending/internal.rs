//! Pays an invoice of our own without moving money: one commit marks it as both sent and received.

use holdfast_commit::queue::CommitLock;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentRow, PaymentStatus};
use holdfast_proto::{
    error::Error,
    signer::v1::{Payment, approve_request::What},
};
use holdfast_requests::clock::unix_now;
use lightning::types::payment::{PaymentHash, PaymentPreimage, PaymentSecret};
use tokio::task::block_in_place;

use super::{Sending, begin::Outgoing};
use crate::{expiry, receiving::arrivals::Turn};

/// An invoice must not expire between its receipt and the booking.
const FOR_RECEIPT_S: u64 = 10;

fn refused(why: &str) -> Error {
    Error::misuse("invoice", why)
}

impl Sending {
    pub(super) async fn book_both_sides(
        &self,
        outgoing: &Outgoing,
        secret: PaymentSecret,
        order: Option<Vec<u8>>,
    ) -> Result<(), Error> {
        let (sent, hash) = (outgoing.row.clone(), outgoing.row.payment_id);
        let turn = self.receiving.arrivals.turn().await;
        let row = self.calls.reader().payment_in(hash, Direction::Inbound).await?;
        let row = row
            .filter(|row| row.kind == PaymentKind::Bolt11)
            .ok_or_else(|| refused("is not in the database: create a new one"))?;
        let queue = self.calls.queue();
        let preimage = block_in_place(|| {
            queue.with_state(|locked| {
                let preimage = self.preimage_if_payable(locked, &row, &turn, secret)?;
                if order.is_some() {
                    self.must_be_open_until(locked, &row, unix_now() + FOR_RECEIPT_S)?;
                    // A payment that cannot be made must not use up the day's orders.
                    self.admit(locked, outgoing)?;
                    self.charge(outgoing, 0);
                }
                Ok::<_, Error>(preimage)
            })
        })?;
        // A receipt is final, so nothing else may pay or cancel the invoice while the signers give it one.
        let _booking = turn.book(hash);
        if let Some(order) = order {
            let payment = Payment { payment_hash: hash.to_vec(), amount_msat: sent.amount_msat.unwrap_or(0) };
            self.calls.approve(&order, Some(What::Internal(payment))).await?;
        }
        let book = |locked: &CommitLock<'_>| {
            self.must_be_open_until(locked, &row, unix_now())?;
            self.admit(locked, outgoing)?;
            self.charge(outgoing, sent.amount_msat.unwrap_or(0));
            let (status, preimage) = (PaymentStatus::Succeeded, Some(preimage.0));
            let received = PaymentChange::of_hash(hash, Direction::Inbound, PaymentKind::Bolt11, status);
            queue.effect(Effect::Payment(PaymentChange { amount_msat: sent.amount_msat, preimage, ..received }));
            queue.effect(Effect::Payment(PaymentChange { status, fee_msat: Some(0), preimage, ..sent }));
            if let Some(key) = outgoing.key.clone() {
                queue.effect(key.stands_for_attempt(hash));
            }
            self.receiving.arrivals.end(locked, hash);
            tracing::info!(payment_hash = hex::encode(hash), "paid an invoice of ours internally");
            Ok(())
        };
        block_in_place(|| queue.with_state(book))
    }

    fn preimage_if_payable(
        &self,
        locked: &CommitLock<'_>,
        row: &PaymentRow,
        turn: &Turn<'_>,
        secret: PaymentSecret,
    ) -> Result<PaymentPreimage, Error> {
        let hash = row.payment_id;
        if self.receiving.holds.contains(&hash) {
            return Err(refused("is a hold invoice, which cannot be paid internally: create an ordinary one"));
        }
        if row.status != PaymentStatus::Pending || self.receiving.has_just_ended(locked, &hash, turn) {
            return Err(refused("is paid or cancelled already: look it up before you create a new one"));
        }
        let preimage = self.manager.get_payment_preimage(PaymentHash(hash), secret).ok();
        preimage
            .or_else(|| self.receiving.chosen_preimage(row))
            .ok_or_else(|| refused("has a preimage that this node does not know: create a new one"))
    }

    fn must_be_open_until(&self, locked: &CommitLock<'_>, row: &PaymentRow, until_s: u64) -> Result<(), Error> {
        // This may repeat a lost payment that came in time. Nobody has heard since that the invoice has expired.
        let is_older = self.restore.precedes_loss(row.sequence);
        let until_s = if is_older && self.restore.is_undecided() { self.receiving.expiry.through_s() } else { until_s };
        match expiry::of_row(row).is_some_and(|at| self.receiving.expiry.has_expired(locked, row.sequence, at, until_s))
        {
            true => Err(refused("has expired: create a new one")),
            false => Ok(()),
        }
    }
}
