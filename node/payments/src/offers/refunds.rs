//! BOLT 12 refunds: offers money to whoever holds the refund, and claims the refunds of others.

use std::{sync::Arc, time::Duration};

use bitcoin::constants::ChainHash;
use holdfast_model::{Direction, Effect, KeyKind, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, Key},
        limits,
        outcomes::{Outcomes, inbound_id},
        parse,
    },
    clock::unix_now,
    gateways::Submission,
    spend::Permit,
};
use lightning::{ln::channelmanager::PaymentId, offers::refund::Refund, sign::EntropySource};
use tokio::task::block_in_place;

use super::Offers;
use crate::{
    bolt12,
    bolt12_errors::not_begun,
    sending::{
        begin::{Outgoing, Start},
        budget::{Budget, DEFAULT_RETRY_FOR, NO_RETRY},
        parts::bolt12_id,
    },
    texts,
};

const DEFAULT_EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);

impl Offers {
    pub async fn create_refund(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::CreateRefundRequest,
        submission: Option<Submission>,
    ) -> Result<v1::CreateRefundResponse, Error> {
        self.calls.must_run()?;
        let amount_msat = limits::payable_msat("amount_msat", request.amount_msat)?;
        let expiry = limits::duration("expiry", request.expiry)?.unwrap_or(DEFAULT_EXPIRY);
        let expires = Duration::from_secs(unix_now()).saturating_add(expiry);
        let budget = Budget::new(amount_msat, request.max_fee_msat, request.retry_for, DEFAULT_RETRY_FOR)?;
        let payment_id = bolt12_id(self.keys.get_secure_random_bytes());
        let row = PaymentChange {
            amount_msat: Some(amount_msat),
            label: parse::label(request.label)?,
            ..PaymentChange::new(payment_id, Direction::Outbound, PaymentKind::Refund, PaymentStatus::Pending)
        };
        let lasts = expiry.as_millis().to_be_bytes();
        let asked = [b"refund".as_slice(), request.description.as_bytes(), &lasts];
        let outgoing = Outgoing::new(row, &request.idempotency_key, &asked, budget, Duration::ZERO)?
            .checked_if_new(texts::must_lack_nul("description", &request.description));
        let this = self.clone();
        let create = move || {
            let id = PaymentId(payment_id);
            let route = budget.route();
            let router = this.message_router.for_offer();
            let builder =
                this.manager.create_refund_builder_using_router(&router, amount_msat, expires, id, NO_RETRY, route);
            let mut builder = builder.map_err(|e| not_begun("amount_msat", e))?;
            if let Some(path) = router.second_path() {
                builder = builder.path(path);
            }
            if !request.description.is_empty() {
                builder = builder.description(request.description);
            }
            match builder.build() {
                Ok(refund) => {
                    this.known.limit_fee(&payment_id, budget.max_fee_msat);
                    Ok(refund.to_string())
                }
                Err(error) => {
                    this.manager.abandon_payment(id);
                    Err(not_begun("description", error))
                }
            }
        };
        let mut payment =
            self.sending.send(permit, outgoing.submitted(submission), Start::Refund(Box::new(create))).await?;
        // An order names the refund, so it can only come with a later call.
        self.calls.show_order(&request.order).await?;
        // Only this call shows a refund that can still be claimed.
        let row = self.sending.outbound_row(parse::hash("payment_id", &payment.payment_id)?).await?;
        let lost =
            || Error::Internal("this refund was claimed, and the database has lost its text: look up its key".into());
        payment.refund = row.and_then(|row| row.offer).ok_or_else(lost)?;
        Ok(v1::CreateRefundResponse { refund: payment.refund.clone(), payment: Some(payment) })
    }

    pub async fn claim_refund(self: &Arc<Self>, request: v1::ClaimRefundRequest) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let payer = parse::payee("refund", &request.refund)?;
        let (refund, text) = bolt12::refund(&payer).map_err(|why| Error::misuse("refund", why))?;
        let (spelled, text) = (text, refund.to_string());
        if refund.chain() != ChainHash::using_genesis_block(self.network) {
            return Err(Error::misuse("refund", format!("is not for {}", self.network)));
        }
        let key = Key::parse(&request.idempotency_key, &[b"claim", text.as_bytes()])?;
        let key = key.map(|key| key.formerly(&[b"claim", spelled.as_bytes()]));
        let (label, patience) = (parse::label(request.label)?, parse::wait(request.wait)?);
        let this = self.clone();
        let claimed = self.calls.once(key, move |asked| async move {
            match asked {
                Asked::Before(payment_hash) => Ok(payment_hash),
                Asked::Now(key) => this.send_invoice(refund, text, label, key).await,
            }
        });
        let payment_hash = claimed.await?;
        let over = self.outcomes.watch(inbound_id(payment_hash));
        // Makes everything before the watch durable, so that the row shows it.
        self.calls.committed().await?;
        let mut payment = self.receiving.inbound(payment_hash).await?;
        if payment.status() == v1::PaymentStatus::Pending && !patience.is_zero() {
            Outcomes::wait(over, patience).await;
            self.calls.committed().await?;
            payment = self.receiving.inbound(payment_hash).await?;
        }
        Ok(payment)
    }

    /// Sends the payer an invoice for the refund. Returns the invoice's payment hash once the invoice is durable.
    async fn send_invoice(
        &self,
        refund: Refund,
        text: String,
        label: Option<String>,
        key: Option<Key>,
    ) -> Result<[u8; 32], Error> {
        if refund.is_expired() {
            return Err(Error::misuse("refund", "has expired"));
        }
        self.sending.peers_are_back().await;
        let payment_hash = block_in_place(|| {
            self.calls.queue().with_state(|_| {
                self.calls.must_run()?;
                let invoice = self.manager.request_refund_payment(&refund).map_err(|e| not_begun("refund", e))?;
                let hash = invoice.payment_hash().0;
                let mut bytes = Vec::new();
                // Writing to a Vec cannot fail.
                let _ = lightning::util::ser::Writeable::write(&invoice, &mut bytes);
                let row = PaymentChange::of_hash(hash, Direction::Inbound, PaymentKind::Refund, PaymentStatus::Pending);
                self.calls.queue().effect(Effect::Payment(PaymentChange {
                    amount_msat: Some(refund.amount_msats()),
                    invoice: Some(hex::encode(bytes)),
                    offer: Some(text),
                    label,
                    ..row
                }));
                if let Some(key) = key {
                    self.calls.queue().effect(key.stands_for(KeyKind::Invoice, hash));
                }
                Ok::<_, Error>(hash)
            })
        })?;
        self.calls.committed().await?;
        Ok(payment_hash)
    }
}
