//! Handles LDK's events about payments.

use std::sync::Arc;

use holdfast_commit::queue::{CommitLock, CommitQueue};
use holdfast_gossip::{Router, payment_router::is_filler};
use holdfast_lightning::ldk::ChannelManager;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{
    error::Error,
    node::default_max_fee_msat,
    signer::v1::{Payment, PaymentNote, approve_request::What},
};
use holdfast_requests::{clock::unix_now, metrics::NodeMetrics};
use holdfast_routing::Report;
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::message::OffersContext,
    events::{Event, PathFailure},
    ln::channelmanager::{Bolt12PaymentError, PaymentId},
    offers::invoice::Bolt12Invoice,
    sign::EntropySource,
    types::payment::PaymentHash,
    util::{errors::APIError, ser::Writeable},
};

use super::{
    forwarding::{closed::ClosedChannels, forwards::Forwards},
    offer_gate::KnownOffers,
    receiving::{arrivals::Arrivals, claims::Claims, holds::Holds},
    records::{self, EndedPart, inbound},
    sending::{
        accepted::Accepted,
        ended::EndedPayments,
        notes,
        parts::owner,
        probe_results::{ProbeResults, is_probe},
    },
};

/// Handles LDK's events about payments.
pub struct PaymentEvents {
    pub manager: Arc<ChannelManager>,
    pub queue: Arc<CommitQueue>,
    pub keys: Arc<RemoteKeys>,
    pub router: Arc<Router>,
    pub arrivals: Arc<Arrivals>,
    pub closed: Arc<ClosedChannels>,
    pub forwards: Arc<Forwards>,
    pub claims: Arc<Claims>,
    pub holds: Arc<Holds>,
    pub offers: Arc<KnownOffers>,
    pub probe_results: Arc<ProbeResults>,
    pub ended: Arc<EndedPayments>,
    pub accepted: Arc<Accepted>,
    pub metrics: NodeMetrics,
}

impl PaymentEvents {
    pub fn handle(&self, locked: &CommitLock<'_>, event: Event) {
        match event {
            Event::PaymentClaimable { payment_hash, .. } => {
                self.arrivals.add(locked, payment_hash.0, event, self.manager.current_best_block().height);
            }
            Event::PaymentClaimed { payment_hash, purpose, amount_msat, htlcs, payment_id, .. } => {
                let success = PaymentChange {
                    amount_msat: Some(amount_msat),
                    preimage: purpose.preimage().map(|preimage| preimage.0),
                    ..inbound(payment_hash, &purpose, PaymentStatus::Succeeded)
                };
                if self.claims.reported(locked, success, &htlcs) {
                    tracing::info!(%payment_hash, amount_msat, "received a payment");
                    self.metrics.received(amount_msat);
                }
                // The ledger books the parts now. If the payer takes one back, its channel's close books that as lost.
                for part in records::inbound_parts(payment_hash, payment_id, &htlcs) {
                    self.queue.effect_soon(Effect::PaymentPart(part));
                }
            }

            Event::InvoiceReceived { payment_id, invoice, context, .. } => {
                self.pay_invoice_of_offer(locked, payment_id, &invoice, context.as_ref());
            }
            Event::PaymentSent { payment_id, payment_hash, payment_preimage, amount_msat, fee_paid_msat, .. } => {
                let ldk_id = payment_id.unwrap_or(PaymentId(payment_hash.0));
                let payment_id = PaymentId(owner(ldk_id, Some(payment_hash)));
                // LDK reports each of the payment's ids, with the fee of its own parts. The store keeps the first row.
                let sent = self
                    .accepted
                    .look(&payment_id.0, |entry| {
                        let record = &entry.record;
                        (!record.parts.is_empty()).then(|| (record.has_share(&ldk_id.0), record.in_flight_msat()))
                    })
                    .flatten();
                let is_share = sent.is_some_and(|(is_share, _)| is_share);
                let (sent_msat, fee_msat) = sent.map(|(_, in_flight_msat)| in_flight_msat).unzip();
                let (amount_msat, fee_msat) = (sent_msat.or(amount_msat), fee_msat.or(fee_paid_msat));
                if ldk_id == payment_id || is_share {
                    tracing::info!(%payment_hash, amount_msat, "a payment succeeded");
                    self.metrics.sent(amount_msat);
                }
                self.accepted.end(
                    locked,
                    PaymentChange {
                        amount_msat,
                        fee_msat,
                        preimage: Some(payment_preimage.0),
                        ..outbound(payment_id, Some(payment_hash), PaymentStatus::Succeeded)
                    },
                );
            }
            // The failures of its paths were its result.
            Event::PaymentFailed { payment_id, payment_hash: Some(hash), .. } if is_probe(&payment_id, &hash) => {}
            Event::PaymentFailed { payment_id, payment_hash, reason } => {
                tracing::debug!(%payment_id, ?reason, "an attempt has ended");
                self.offers.answered(&payment_id.0);
                let failure = records::payment_failure(reason, payment_hash.is_some());
                let id = owner(payment_id, payment_hash);
                self.accepted.all_failed(locked, id, payment_id, payment_hash.map(|hash| hash.0), failure);
            }

            Event::PaymentPathSuccessful { payment_id, payment_hash, path, hold_times } => {
                let payment_id = PaymentId(owner(payment_id, payment_hash));
                self.router.pathfinder().memory.settled(&path, unix_now());
                let name = records::succeeded_part_id(payment_id.0, &path);
                let ended = EndedPart {
                    payment_id: payment_id.0,
                    path: &path,
                    hold_times: &hold_times,
                    failure: None,
                    failed_channel: None,
                    reported: None,
                };
                self.queue.effect_soon(Effect::PaymentPart(records::outbound_part(name, ended)));
            }
            Event::PaymentPathFailed { ref path, .. } if is_filler(path) => {}
            Event::PaymentPathFailed {
                payment_id,
                payment_hash,
                path,
                short_channel_id,
                payment_failed_permanently,
                failure,
                hold_times,
                ..
            } => {
                let report = match (&failure, short_channel_id) {
                    (PathFailure::InitialSend { err: APIError::InvalidRoute { .. } }, _) => Report::TooLarge,
                    (PathFailure::InitialSend { .. }, _) => Report::NotSent,
                    _ if payment_failed_permanently => Report::Rejected,
                    (_, channel) => channel.map_or(Report::Unknown, Report::Channel),
                };
                let reported = self.router.pathfinder().failed(payment_hash, &path, report, unix_now());
                let ldk_id = payment_id.unwrap_or(PaymentId(payment_hash.0));
                let mut payment_id = owner(ldk_id, Some(payment_hash));
                // A probe always fails: at best, at the payee. Any other failure helps to explain its payment.
                if is_probe(&ldk_id, &payment_hash) {
                    let result = if payment_failed_permanently { Ok(()) } else { Err(short_channel_id) };
                    self.probe_results.ended(&ldk_id.0, result);
                    let Some(probed) =
                        self.accepted.probe_ended(locked, ldk_id, result.is_err()).filter(|_| result.is_err())
                    else {
                        return;
                    };
                    payment_id = probed;
                }
                let is_share = self.accepted.get(&payment_id).is_some_and(|entry| entry.record.has_share(&ldk_id.0));
                if is_share && !payment_failed_permanently && matches!(failure, PathFailure::OnPath { .. }) {
                    let blamed =
                        path.hops.iter().skip(1).position(|hop| Some(hop.short_channel_id) == short_channel_id);
                    self.router.setbacks.add(&path, reported.map(|it| it.hop).or(blamed).unwrap_or(0));
                }
                self.accepted.part_failed(locked, payment_id, ldk_id, &path, payment_failed_permanently);
                let ended = EndedPart {
                    payment_id,
                    path: &path,
                    hold_times: &hold_times,
                    failure: Some(records::path_failure(&failure, payment_failed_permanently)),
                    failed_channel: short_channel_id,
                    reported,
                };
                let name = if is_share { ldk_id.0 } else { self.new_name() };
                self.queue.effect(Effect::PaymentPart(records::outbound_part(name, ended)));
            }

            Event::PaymentForwarded {
                prev_channel_id,
                prev_node_id,
                next_node_id,
                next_channel_id,
                total_fee_earned_msat,
                outbound_amount_forwarded_msat: amount_msat,
                ..
            } => {
                if let (Some(incoming), Some(amount), Some(fee)) = (prev_channel_id, amount_msat, total_fee_earned_msat)
                {
                    self.closed.reported_with_fee(locked, incoming, amount + fee);
                }
                // Without a fee, the incoming channel has closed, and LDK may have reported this forward before.
                let fee_msat = total_fee_earned_msat
                    .or_else(|| self.closed.fee_of_new_forward(locked, prev_channel_id?, amount_msat?));
                if let Some(fee_msat) = fee_msat {
                    tracing::info!(amount_msat, fee_msat, "forwarded a payment");
                    self.metrics.forwarded(fee_msat);
                    if let Some(pair) = prev_node_id.zip(next_node_id) {
                        self.forwards.screening.failures.settled(&pair);
                    }
                }
                self.queue.effect(Effect::Forward {
                    event_id: self.new_name(),
                    incoming_channel: prev_channel_id.map_or([0; 32], |id| id.0),
                    outgoing_channel: next_channel_id.map_or([0; 32], |id| id.0),
                    amount_msat,
                    fee_msat,
                });
            }
            Event::HTLCHandlingFailed { prev_channel_id, failure_type, failure_reason } => {
                tracing::debug!(channel = %prev_channel_id, ?failure_type, ?failure_reason, "failed an HTLC");
            }
            Event::HTLCIntercepted { intercept_id, .. } => {
                // Interception is off, so nothing would forward it.
                let _ = self.manager.fail_intercepted_htlc(intercept_id);
            }
            other => tracing::error!(?other, "ignored an event that does not concern payments"),
        }
    }

    /// Pays the invoice that an offer's payee sent at our request, unless another invoice came first. If LDK refuses
    /// the invoice, it reports that with another event.
    fn pay_invoice_of_offer(
        &self,
        locked: &CommitLock<'_>,
        payment_id: PaymentId,
        invoice: &Bolt12Invoice,
        context: Option<&OffersContext>,
    ) {
        let max_fee_msat = self.offers.answered(&payment_id.0);
        let record = self.accepted.get(&payment_id.0).map(|entry| entry.record);
        // LDK repeats its request after a restore. The new invoice would hide the one that lost commits have paid.
        if self.accepted.gateways.restore.may_be_behind() || record.as_ref().is_some_and(|it| it.may_be_paid) {
            return tracing::info!(%payment_id, "ignored a BOLT 12 invoice: the database has lost commits");
        }
        let note = notes::of_invoice(payment_id.0, record.as_ref(), invoice);
        // The spare part belongs to the record's fee limit.
        let spare_msat = record.filter(|it| Some(it.budget.max_fee_msat) == max_fee_msat).map_or(0, |it| it.spare_msat);
        if let Err(error) = self.approve_invoice(invoice, max_fee_msat, spare_msat, note) {
            tracing::warn!(%payment_id, %error, "the signer refused to approve a BOLT 12 invoice");
            // As above: the signers can learn of an old image before the leader does.
            if holdfast_requests::restore::is_guard_behind(&error) {
                return;
            }
            self.accepted.invoice_refused(locked, payment_id.0, &error);
            return self.manager.abandon_payment(payment_id);
        }
        // LDK checks the invoice, and the driver pays it like any other.
        let (sent, route) = self.router.decline(|| self.manager.send_payment_for_bolt12_invoice(invoice, context));
        match route {
            Some(route) => self.accepted.invoiced(locked, payment_id.0, invoice.payment_hash().0, &route),
            None => tracing::info!(%payment_id, ?sent, "did not pay a BOLT 12 invoice"),
        }
        if is_of_payment(&sent) {
            self.queue.effect(Effect::Payment(PaymentChange {
                payment_hash: Some(invoice.payment_hash().0),
                invoice: Some(hex::encode(invoice.encode())),
                ..outbound(payment_id, None, PaymentStatus::Pending)
            }));
        } else {
            self.ended.add(invoice.payment_hash().0, None);
        }
    }

    /// Asks the signer, because nobody knew the payment hash before. An order for the offer covers the invoice.
    fn approve_invoice(
        &self,
        invoice: &Bolt12Invoice,
        max_fee_msat: Option<u64>,
        spare_msat: u64,
        note: PaymentNote,
    ) -> Result<(), Error> {
        let amount_msat = invoice.amount_msats();
        let payment = Payment {
            payment_hash: invoice.payment_hash().0.to_vec(),
            amount_msat: amount_msat + max_fee_msat.unwrap_or_else(|| default_max_fee_msat(amount_msat)),
        };
        self.keys.approve_part(None, Some(What::Payment(payment)), invoice.encode(), spare_msat, Some(note))
    }

    /// A random name for something that has none in LDK. Each event is committed once, so the name need not be
    /// repeatable.
    fn new_name(&self) -> [u8; 32] {
        self.keys.get_secure_random_bytes()
    }
}

/// A change to an outbound payment. The store keeps the kind with which the payment began, and ignores this one.
fn outbound(payment_id: PaymentId, payment_hash: Option<PaymentHash>, status: PaymentStatus) -> PaymentChange {
    PaymentChange {
        payment_hash: payment_hash.map(|hash| hash.0),
        ..PaymentChange::new(payment_id.0, Direction::Outbound, PaymentKind::Bolt11, status)
    }
}

/// Whether the payment's row should show this invoice. A payee can send several: the payment uses the first, and one
/// that comes after the payment's end belongs to none.
fn is_of_payment(sent: &Result<(), Bolt12PaymentError>) -> bool {
    !matches!(sent, Err(Bolt12PaymentError::DuplicateInvoice | Bolt12PaymentError::UnexpectedInvoice))
}

#[cfg(test)]
mod tests {
    use lightning::ln::channelmanager::RetryableSendFailure;

    use super::*;

    #[test]
    fn a_second_invoice_does_not_replace_the_first() {
        assert!(is_of_payment(&Ok(())));
        assert!(!is_of_payment(&Err(Bolt12PaymentError::DuplicateInvoice)));
        assert!(!is_of_payment(&Err(Bolt12PaymentError::UnexpectedInvoice)));
        // Another event reports the failure, and the row shows the invoice that failed.
        assert!(is_of_payment(&Err(Bolt12PaymentError::SendingFailed(RetryableSendFailure::PaymentExpired))));
    }
}
