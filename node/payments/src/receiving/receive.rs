//! Claims, holds or refuses the payments that arrive. A hash is paid only once.
//!
//! LDK refuses a second payment only while it has the first. After that, the first is known from its claim
//! ([`Claims`](super::claims::Claims)), then from its [end](super::arrivals::Arrivals::end), and then for
//! ever from its row.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_commit::queue::CommitLock;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus, ReadError};
use holdfast_requests::{
    clock::unix_now,
    quarantine::{Suspect, trail::blame},
};
use lightning::{
    events::{Event, PaymentPurpose},
    ln::channelmanager::FailureCode,
    types::payment::{PaymentHash, PaymentPreimage},
};
use tokio::{
    task::{JoinSet, block_in_place},
    time::{sleep, timeout},
};

use super::{Receiving, arrivals::Turn, holds::Arrival, new_invoices::RowFacts};
use crate::records::inbound;

/// How many rows are asked for at a time.
const AT_ONCE: usize = 64;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(200);
/// How often to look for new payments while one is in quarantine.
const WHILE_HELD: Duration = Duration::from_millis(10);

impl Receiving {
    /// Decides about each payment that arrives, for us or for others. Runs until dropped.
    pub async fn receive(self: Arc<Self>) {
        // A task of its own, because it blocks while it waits for the signer.
        let (this, mut screening) = (self.clone(), JoinSet::new());
        screening.spawn(async move { this.forwards.screening.run(&*this.manager, this.calls.queue(), &this.kv).await });
        self.receive_ours().await;
    }

    /// The part for our own payments. While the database is unavailable, they wait (P7).
    pub async fn receive_ours(&self) {
        let mut is_away = false;
        loop {
            let mut failure = None;
            let mut waiting = self.arrivals.waiting().await;
            waiting.retain(|hash| !self.quarantine.holds(&Suspect::Payment(*hash)));
            if waiting.is_empty() {
                sleep(WHILE_HELD).await;
            }
            for hashes in waiting.chunks(AT_ONCE) {
                failure = self.decide_some(hashes).await.err().or(failure);
            }
            if let Some(error) = &failure {
                if !is_away {
                    tracing::warn!(%error, "incoming payments wait: cannot tell whether their hashes are paid already");
                }
                sleep(RETRY).await;
            }
            is_away = failure.is_some();
        }
    }

    /// Waits briefly for the outcome of a payment that was just claimed. Its payer may have the preimage already, and a shop
    /// that hears of that should not find the invoice open.
    pub async fn row_is_current(&self, hash: &[u8; 32]) {
        const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
        self.claims.await_decision(hash).await;
        let _ = timeout(LOOKUP_TIMEOUT, self.arrivals.end_is_durable(hash)).await;
    }

    /// Waits briefly until the signers can give receipts for these claimed payments.
    pub async fn receipts_are_due(&self, hashes: &[[u8; 32]]) {
        self.calls.queue().unrevoked.gone(hashes).await;
    }

    /// Payments whose rows cannot be read keep waiting.
    async fn decide_some(&self, hashes: &[[u8; 32]]) -> Result<(), ReadError> {
        let turn = self.arrivals.turn().await;
        let read = |hash: [u8; 32]| async move {
            let row = match self.arrivals.new_invoices.get(&hash) {
                None => self.calls.reader().payment_in(hash, Direction::Inbound).await?.as_ref().map(RowFacts::of),
                known => known,
            };
            let refusal = if row.is_none() { self.why_unwanted(hash).await? } else { None };
            Ok((row, refusal))
        };
        let rows = join_all(hashes.iter().copied().map(read));
        let late = |_| ReadError::Unavailable(format!("no answer in {ANSWER_WITHIN:?}"));
        let rows = timeout(ANSWER_WITHIN, rows).await.map_err(late)?;
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                let mut all = Ok(());
                for (hash, row) in hashes.iter().zip(rows) {
                    match row {
                        Ok((_, Some(why))) => {
                            if self.arrivals.take(locked, *hash).is_some() {
                                tracing::info!(payment_hash = %PaymentHash(*hash), "refused a payment: {why}");
                                self.manager.fail_htlc_backwards(&PaymentHash(*hash));
                            }
                        }
                        Ok((row, None)) => {
                            blame(Suspect::Payment(*hash), || self.decide(locked, PaymentHash(*hash), row, &turn))
                        }
                        Err(error) => all = Err(error),
                    }
                }
                all
            })
        })
    }

    /// Why the database rules out a payment whose hash has no row.
    async fn why_unwanted(&self, hash: [u8; 32]) -> Result<Option<&'static str>, ReadError> {
        if self.imported.contains(hash, Direction::Inbound).await? {
            return Ok(Some("its hash is imported"));
        }
        // LDK accepts payments for each offer that it has ever made. Without the offer's row, no program would see them.
        let Some(offer_id) = self.arrivals.offer_of(&hash) else { return Ok(None) };
        let is_lost = self.calls.reader().offer(offer_id).await?.is_none();
        Ok(is_lost.then_some("the database has lost its offer: adopt that with `holdfast database assign`"))
    }

    fn decide(&self, locked: &CommitLock<'_>, payment_hash: PaymentHash, row: Option<RowFacts>, turn: &Turn<'_>) {
        let Some(Event::PaymentClaimable {
            purpose,
            amount_msat,
            onion_fields,
            claim_deadline,
            receiving_channel_ids,
            ..
        }) = self.arrivals.take(locked, payment_hash.0)
        else {
            return;
        };
        let refuse = |why: &str| {
            tracing::info!(%payment_hash, "refused a payment: {why}");
            self.manager.fail_htlc_backwards(&payment_hash);
        };
        let arrived = PaymentChange {
            amount_msat: Some(amount_msat),
            custom_records: onion_fields.as_ref().map(|fields| fields.custom_tlvs().clone()).unwrap_or_default(),
            ..inbound(payment_hash, &purpose, PaymentStatus::Pending)
        };
        let height = self.manager.current_best_block().height;
        if self.has_just_ended(locked, &payment_hash.0, turn) {
            return refuse("its hash has just been paid or cancelled");
        }
        // It may have been paid, cancelled, or reported as not found.
        if row.is_none() && arrived.kind == PaymentKind::Bolt11 {
            return refuse("the database has lost its invoice");
        }
        if let Some(why) = row.and_then(|row| conflict(row, arrived.kind)) {
            return refuse(why);
        }
        let expires_s = row.and_then(|row| row.expires_s);
        if row.zip(expires_s).is_some_and(|(row, at)| self.expiry.has_expired(locked, row.sequence, at, unix_now())) {
            return refuse("its invoice has expired");
        }
        if claim_deadline.is_some_and(|deadline| height >= deadline) {
            return refuse("its deadline has passed");
        }
        let is_gone =
            |channel| self.closed.has_closed(locked, &self.manager, channel) || self.restore.has_moved_on(&channel);
        if receiving_channel_ids.iter().any(|(channel, _)| is_gone(*channel))
            && !self.closed.can_claim(locked, &self.manager, payment_hash.0, amount_msat)
        {
            return refuse("its channel has closed, and the chain does not hold the whole amount");
        }
        if let PaymentPurpose::Bolt12OfferPayment { payment_context, .. } = &purpose
            && self.offers.is_disabled(&payment_context.offer_id)
        {
            return refuse("its offer is disabled");
        }
        let is_held = row.is_some_and(|row| row.status == PaymentStatus::Held);
        if !is_held && self.calls.queue().signer().is_some_and(|signer| signer.is_declined(&payment_hash)) {
            return refuse(
                "the signers have no room for it: see `holdfast signer limits show`, and the records in `holdfast doctor`",
            );
        }
        let peer_of = |channel| self.closed.monitors.get_monitor(channel).map(|it| it.get_counterparty_node_id());
        let mut peers = receiving_channel_ids.iter().filter_map(|(channel, _)| peer_of(*channel).ok());
        if !is_held && peers.any(|peer| holdfast_lightning::peers::blocklist::is_blocked(&self.kv, &peer)) {
            return refuse("it came through a blocked node");
        }
        let burn_limit = &self.forwards.screening.burn_limit;
        let mut channels = receiving_channel_ids.iter().map(|(channel, _)| *channel);
        if !is_held
            && let Some(channel) =
                channels.find(|id| burn_limit.is_exceeded_in(self.calls.queue(), &self.closed.monitors, *id))
        {
            tracing::info!(%payment_hash, %channel, "refused a payment: an old commitment could burn it, see `holdfast doctor`");
            // The invoice stays payable through other channels, so the payer must not hear that it is wrong.
            return self.manager.fail_htlc_backwards_with_reason(&payment_hash, FailureCode::TemporaryNodeFailure);
        }
        let heights = claim_deadline.map(|deadline| [height, deadline]);
        let preimage = purpose.preimage().or_else(|| self.unseal(&payment_hash.0, row?.sealed_preimage?));
        match (self.holds.arrived(payment_hash.0, &purpose, claim_deadline, height), preimage) {
            (Arrival::Hold { cancel_height }, _) => {
                tracing::info!(%payment_hash, cancel_height, "a payment waits to be settled or cancelled");
                let cancel_height = Some(cancel_height);
                let change = PaymentChange { status: PaymentStatus::Held, cancel_height, heights, ..arrived };
                self.calls.queue().effect(Effect::Payment(change));
            }
            (Arrival::Refuse, _) => {
                refuse("its hold invoice has ended, it came too late, or it was sent without the invoice");
            }
            (Arrival::NotHeld, Some(preimage)) => {
                self.claim(locked, PaymentChange { heights, ..arrived }, preimage);
            }
            (Arrival::NotHeld, None) => refuse("its preimage is unknown"),
        }
    }

    /// Whether the hash is claimed, paid or cancelled although a row that was read during this turn may not show it.
    pub(crate) fn has_just_ended(&self, locked: &CommitLock<'_>, hash: &[u8; 32], turn: &Turn<'_>) -> bool {
        self.claims.contains(locked, hash) || turn.has_ended(hash)
    }

    /// Claims a payment, and writes `row` in the same commit. The preimage in the row tells every reader of the claim.
    pub(super) fn claim(&self, locked: &CommitLock<'_>, row: PaymentChange, preimage: PaymentPreimage) {
        self.claims.add(locked, row.payment_id);
        self.calls.queue().effect(Effect::Payment(PaymentChange { preimage: Some(preimage.0), ..row }));
        // Custom records are for the operator's software, and some apps use even types. LND accepts those too.
        self.manager.claim_funds_with_known_custom_tlvs(preimage);
    }
}

/// Why the row of a hash rules out a payment of this kind.
fn conflict(row: RowFacts, kind: PaymentKind) -> Option<&'static str> {
    match row.status {
        PaymentStatus::Succeeded => Some("its hash is paid already"),
        PaymentStatus::Failed => Some("its invoice was cancelled"),
        _ if row.kind != kind => Some("its hash belongs to another kind of payment"),
        PaymentStatus::Pending | PaymentStatus::Held => None,
    }
}
