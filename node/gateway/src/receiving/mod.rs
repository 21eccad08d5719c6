//! Distrusts what a replica says about money that comes in. Both APIs get their answers through here.
//!
//! With pins, every invoice and address must be the node's own. With receipts, a payment to us stays unpaid until the
//! signers confirm it: [`receipts`] asks for that, and [`confirmed`](crate::confirmed) holds its events back meanwhile.
//! [`deposits`] does the same for on-chain money.

pub mod deposits;
pub mod receipts;

use std::{slice, sync::Arc};

use aws_lc_rs::hmac;
use bitcoin::hashes::{Hash, sha256};
use holdfast_client::{
    Error, Mismatch, Node, Pins,
    v1::{self, PaymentDirection, PaymentStatus, list_payments_request::Start},
};
use holdfast_input::value::pasted;
use holdfast_proto::{node, rule::Rule};
use hyper::body::Bytes;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use self::{
    deposits::Deposits,
    receipts::{Claim, Receipts, Verdict},
};
use crate::{
    contract::{decode, encode},
    token::TokenKey,
};

pub struct Receiving {
    pub pins: Arc<Pins>,
    pub receipts: Option<Receipts>,
    pub deposits: Option<Deposits>,
    preimages: hmac::Key,
}

impl Receiving {
    pub fn new(pins: Pins, needs_receipts: bool, deposit_confirmations: u8, key: &TokenKey) -> Self {
        let pins = Arc::new(pins);
        let deposits = (deposit_confirmations > 0).then(|| Deposits::new(pins.clone(), deposit_confirmations.into()));
        Self {
            pins,
            deposits,
            receipts: needs_receipts.then(Receipts::default),
            preimages: key.derive("holdfast preimages"),
        }
    }

    /// Returns what a client may see of the leader's answer to a [prepared](Self::prepare) request.
    pub async fn verify(&self, node: &Node, method: &str, request: Bytes, answer: Bytes) -> Result<Bytes, Status> {
        Ok(match method {
            "NewAddress" => encode(&self.read::<v1::WalletAddress>(answer)?),
            "ListAddresses" => encode(&self.read::<v1::ListAddressesResponse>(answer)?),
            "GetDescriptors" => encode(&self.read::<v1::GetDescriptorsResponse>(answer)?),
            "GetOffer" | "DisableOffer" => encode(&self.read::<v1::Offer>(answer)?),
            "ListOffers" => encode(&self.read::<v1::ListOffersResponse>(answer)?),
            "CreateOffer" => {
                let offer: v1::Offer = decode(answer)?;
                self.pins.check_new_offer(&decode(request)?, &offer).map_err(refuse)?;
                encode(&offer)
            }
            "CreateInvoice" | "GetInvoice" => {
                let mut invoice: v1::Invoice = decode(answer)?;
                match method {
                    "GetInvoice" => {
                        self.check(&invoice)?;
                        same_hash(&decode::<v1::GetInvoiceRequest>(request)?.payment_hash, &invoice.payment_hash)?
                    }
                    _ => self.pins.check_new_invoice(&decode(request)?, &invoice).map_err(refuse)?,
                }
                self.confirm_invoices(node, slice::from_mut(&mut invoice)).await?;
                encode(&invoice)
            }
            "ListInvoices" => {
                let mut list: v1::ListInvoicesResponse = self.read(answer)?;
                self.confirm_invoices(node, &mut list.invoices).await?;
                encode(&list)
            }
            "GetPayment" | "SettleInvoice" | "CancelInvoice" | "ClaimRefund" => {
                encode(&self.payment(node, method, request, self.read(answer)?).await?)
            }
            "ListPayments" => encode(&self.payments(node, &decode(request)?, answer).await?),
            "GetReceipts" => {
                let list: v1::GetReceiptsResponse = decode(answer)?;
                list.receipts.iter().try_for_each(|receipt| self.pins.check_receipt(receipt)).map_err(refuse)?;
                encode(&list)
            }
            _ => answer,
        })
    }

    pub fn needs_receipts(&self) -> bool {
        self.receipts.is_some()
    }

    pub fn check<A: 'static>(&self, answer: &A) -> Result<(), Status> {
        self.pins.check(answer).map_err(refuse)
    }

    fn read<A: Message + Default + 'static>(&self, answer: Bytes) -> Result<A, Status> {
        let answer: A = decode(answer)?;
        self.check(&answer).map(|()| answer)
    }

    /// Chooses a new invoice's hash. A replica could choose one that has a receipt already.
    pub fn prepare(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        if method != "CreateInvoice" || !self.needs_receipts() {
            return Ok(request);
        }
        let mut new: v1::CreateInvoiceRequest = decode(request)?;
        if !new.hold && new.payment_hash.is_empty() && new.preimage.is_empty() {
            new.preimage = hex::encode(hmac::sign(&self.preimages, new.idempotency_key.as_bytes()));
        }
        Ok(encode(&new))
    }

    async fn payment(
        &self,
        node: &Node,
        method: &str,
        request: Bytes,
        mut payment: v1::Payment,
    ) -> Result<v1::Payment, Status> {
        let (direction, hash) = match method {
            "GetPayment" => decode(request).map(|get: v1::GetPaymentRequest| (get.direction(), get.payment_id))?,
            "CancelInvoice" => (PaymentDirection::Inbound, decode::<v1::CancelInvoiceRequest>(request)?.payment_hash),
            "SettleInvoice" => {
                let settle: v1::SettleInvoiceRequest = decode(request)?;
                let preimage = hex::decode(pasted(&settle.preimage)).ok().filter(|preimage| !preimage.is_empty());
                (
                    PaymentDirection::Inbound,
                    preimage.map_or(settle.payment_hash, |it| sha256::Hash::hash(&it).to_string()),
                )
            }
            _ => (PaymentDirection::Inbound, String::new()),
        };
        if !hash.is_empty() && payment.direction() != PaymentDirection::Outbound {
            same_hash(&hash, &payment.payment_hash)?;
        }
        // LND's clients do not repeat this call.
        if method == "SettleInvoice" {
            self.await_receipt(node, &payment).await?;
        }
        self.confirm_payments(node, direction, slice::from_mut(&mut payment)).await?;
        // Clients take this call's success for the payment's.
        if method == "SettleInvoice" && self.needs_receipts() && payment.status() != PaymentStatus::Succeeded {
            return Err(node::status(Error::unavailable("the signers have not confirmed the payment yet: call again")));
        }
        Ok(payment)
    }

    /// Like [`Self::verify`] for `ListPayments`, but leaves the page decoded.
    pub async fn payments(
        &self,
        node: &Node,
        request: &v1::ListPaymentsRequest,
        answer: Bytes,
    ) -> Result<v1::ListPaymentsResponse, Status> {
        let mut list: v1::ListPaymentsResponse = self.read(answer)?;
        self.confirm_payments(node, request.direction(), &mut list.payments).await?;
        let is_by_settling = matches!(request.start, Some(Start::AfterSettleSequence(_)));
        // The client continues after the last one that it gets, and would never see one that is left out.
        if let Some(first) = list.payments.iter().position(is_withheld).filter(|_| is_by_settling) {
            list.payments.truncate(first);
            list.next_page_token.clear();
        }
        if is_by_settling || request.status() == PaymentStatus::Succeeded {
            list.payments.retain(|payment| payment.status() == PaymentStatus::Succeeded);
        }
        Ok(list)
    }

    pub async fn confirm_payments(
        &self,
        node: &Node,
        asked: PaymentDirection,
        payments: &mut [v1::Payment],
    ) -> Result<(), Status> {
        let is_as_asked = asked != PaymentDirection::Inbound || payments.iter().all(|it| it.direction() == asked);
        Mismatch::unless(is_as_asked, "a payment in the other direction").map_err(refuse)?;
        let claims: Vec<_> = payments.iter().map(Claim::of_payment).collect();
        let began = Instant::now();
        let verdicts = self.judge(node, &claims).await?;
        for (payment, verdict) in payments.iter_mut().zip(verdicts) {
            if verdict == Verdict::True {
                if let Some(receipts) = &self.receipts
                    && payment.settle_sequence == 0
                    && Claim::of_payment(payment).is_some()
                {
                    payment.settle_sequence = match receipts.settle_sequence(&payment.payment_hash, began) {
                        Some(sequence) => sequence,
                        None => settle_sequence(node, payment).await?,
                    };
                    payment.awaits_receipt &= payment.settle_sequence == 0;
                }
                continue;
            }
            payment.set_status(PaymentStatus::Pending);
            payment.preimage.clear();
            payment.parts.clear();
            if verdict == Verdict::Unproven {
                payment.settle_sequence = 0;
            }
        }
        Ok(())
    }

    async fn confirm_invoices(&self, node: &Node, invoices: &mut [v1::Invoice]) -> Result<(), Status> {
        let claims: Vec<_> = invoices.iter().map(Claim::of_invoice).collect();
        let verdicts = self.judge(node, &claims).await?;
        for (invoice, _) in invoices.iter_mut().zip(verdicts).filter(|(_, verdict)| *verdict != Verdict::True) {
            invoice.set_state(v1::InvoiceState::Open);
            invoice.received_msat = None;
        }
        Ok(())
    }
}

/// Asks for the number of a payment that was read just before it got its receipt.
async fn settle_sequence(node: &Node, payment: &v1::Payment) -> Result<i64, Status> {
    let payment_id = payment.payment_id.clone();
    let request = v1::GetPaymentRequest { payment_id, direction: payment.direction, ..Default::default() };
    let now = node.call(&request, |mut client, q| async move { client.get_payment(q).await }).await;
    Ok(now.map_err(|failure| failure.status())?.settle_sequence)
}

/// Whether the node has given this payment its settle sequence, and its receipt may still come.
pub fn is_withheld(payment: &v1::Payment) -> bool {
    payment.status() == PaymentStatus::Pending && payment.settle_sequence > 0
}

fn same_hash(asked: &str, sent: &str) -> Result<(), Status> {
    Mismatch::unless(pasted(asked).eq_ignore_ascii_case(sent), "another payment than the requested one").map_err(refuse)
}

pub fn refuse(mismatch: Mismatch) -> Status {
    tracing::error!(%mismatch, "refused an answer");
    node::status(Error::refused(Rule::Pins, mismatch.to_string()))
}
