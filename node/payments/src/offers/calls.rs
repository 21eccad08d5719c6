//! BOLT 12 offers: creates and disables ours, and pays those of others.
//!
//! The keys of an offer derive from one that LDK keeps in the node. It can neither spend nor act as the node (SECURITY.md),
//! so the signer is not involved.

use std::{str::FromStr, sync::Arc, time::Duration};

use bitcoin::constants::ChainHash;
use holdfast_model::{Direction, Effect, KeyKind, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{Message, error::Error, node::v1};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, Key},
        limits, parse,
    },
    clock::unix_now,
    gateways::Submission,
    spend::Permit,
};
use lightning::{
    offers::{
        offer::{Amount, Offer},
        parse::Bolt12SemanticError,
    },
    sign::EntropySource,
};
use tokio::task::block_in_place;

use super::Offers;
use crate::{
    bolt12,
    bolt12_errors::{not_begun, parse_error},
    records::offer_message,
    sending::{
        begin::{Outgoing, Start},
        budget::Budget,
        job::Job,
        parts::bolt12_id,
    },
    texts,
};

/// How long the payee's answer and the payment may take together, unless the payer says otherwise.
const DEFAULT_RETRY_FOR: Duration = Duration::from_secs(60);

impl Offers {
    pub async fn create_offer(self: &Arc<Self>, request: v1::CreateOfferRequest) -> Result<v1::Offer, Error> {
        self.calls.must_run()?;
        let offer = v1::CreateOfferRequest { label: String::new(), idempotency_key: String::new(), ..request.clone() };
        let key = Key::parse(&request.idempotency_key, &[b"new-offer", &offer.encode_to_vec()])?;
        let this = self.clone();
        let made = self.calls.once(key, move |asked| async move {
            let offer_id = match asked {
                Asked::Before(offer_id) => offer_id,
                Asked::Now(key) => this.new_offer(request, key).await?,
            };
            this.offer_row(offer_id).await
        });
        made.await
    }

    /// Returns the offer's id once the offer is durable.
    async fn new_offer(&self, request: v1::CreateOfferRequest, key: Option<Key>) -> Result<[u8; 32], Error> {
        texts::must_be_plain("description", &request.description)?;
        let label = parse::label(request.label)?;
        let amount_msat = limits::optional_payable_msat("amount_msat", request.amount_msat)?;
        let expiry = limits::duration("expiry", request.expiry)?;
        let expires = expiry.map(|expiry| Duration::from_secs(unix_now()).saturating_add(expiry));
        let mut builder = {
            let router = self.message_router.for_offer();
            let builder = self.manager.create_offer_builder_using_router(&router).map_err(not_made)?;
            router.second_path().into_iter().fold(builder, |builder, path| builder.path(path))
        };
        if !request.description.is_empty() {
            builder = builder.description(request.description.clone());
        }
        if let Some(amount_msat) = amount_msat {
            builder = builder.amount_msats(amount_msat);
        }
        if let Some(expires) = expires {
            builder = builder.absolute_expiry(expires);
        }
        let offer = builder.build().map_err(not_made)?;
        let offer_id = offer.id().0;
        block_in_place(|| {
            self.calls.queue().with_state(|_| {
                self.calls.queue().effect(Effect::OfferCreated {
                    offer_id,
                    offer: offer.to_string(),
                    amount_msat,
                    description: request.description,
                    label,
                    expires_at_s: expires.map(|expires| expires.as_secs()),
                });
                if let Some(key) = key {
                    self.calls.queue().effect(key.stands_for(KeyKind::Offer, offer_id));
                }
            });
        });
        self.calls.committed().await?;
        Ok(offer_id)
    }

    pub async fn disable_offer(&self, request: v1::DisableOfferRequest) -> Result<v1::Offer, Error> {
        self.calls.must_run()?;
        let id = parse::hash("offer_id", &request.offer_id)?;
        let row = self.offer_row(id).await?;
        let offer =
            Offer::from_str(&row.offer).map_err(|e| Error::Internal(format!("a stored offer: {}", parse_error(e))))?;
        // LDK derives a key for each offer that it creates.
        let key = offer.issuer_signing_pubkey().ok_or_else(|| Error::Internal("an offer without a key".into()))?;
        block_in_place(|| {
            self.calls.queue().with_state(|_| {
                self.known.disable(id, key);
                self.calls.queue().effect(Effect::OfferDisabled { offer_id: id });
            });
        });
        self.calls.committed().await?;
        self.offer_row(id).await
    }

    async fn offer_row(&self, offer_id: [u8; 32]) -> Result<v1::Offer, Error> {
        let row = self.calls.reader().offer(offer_id).await?;
        row.map(offer_message).ok_or_else(|| no_offer(offer_id))
    }

    pub async fn pay_offer(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::PayOfferRequest,
        submission: Option<Submission>,
    ) -> Result<v1::Payment, Error> {
        self.calls.must_run()?;
        let payee = parse::payee("offer", &request.offer)?;
        let (offer, text) = bolt12::offer(&payee).map_err(|why| Error::misuse("offer", why))?;
        if !offer.supports_chain(ChainHash::using_genesis_block(self.network)) {
            return Err(Error::misuse("offer", format!("is not for {}", self.network)));
        }
        let given_msat = parse::amount_for(&payee, request.amount_msat)?;
        let amount_msat = match (offer.amount(), given_msat) {
            (Some(Amount::Bitcoin { amount_msats }), None) => amount_msats,
            (Some(Amount::Bitcoin { amount_msats }), Some(given)) if given >= amount_msats => given,
            (Some(Amount::Bitcoin { amount_msats }), Some(_)) => {
                return Err(Error::misuse("amount_msat", format!("the offer asks for {amount_msats}msat")));
            }
            (Some(Amount::Currency { .. }), _) => {
                return Err(Error::misuse("offer", "is in a currency other than bitcoin"));
            }
            (None, Some(given)) => given,
            (None, None) => return Err(Error::misuse("amount_msat", "is needed: the offer has no amount")),
        };
        let payment_id = bolt12_id(self.keys.get_secure_random_bytes());
        let note_check = texts::must_lack_nul("payer_note", &request.payer_note);
        let payer_note = (!request.payer_note.is_empty()).then_some(request.payer_note);
        let budget = Budget::new(amount_msat, request.max_fee_msat, request.retry_for, DEFAULT_RETRY_FOR)?;
        // In capitals, or over several lines, it is still the same offer.
        let plain = offer.to_string();
        let row = PaymentChange {
            amount_msat: Some(amount_msat),
            offer: Some(plain.clone()),
            label: parse::label(request.label)?,
            payer_note: payer_note.clone(),
            ..PaymentChange::new(payment_id, Direction::Outbound, PaymentKind::Offer, PaymentStatus::Pending)
        };
        // The note may tell the payee what is paid for.
        let note = payer_note.as_deref().unwrap_or_default().as_bytes();
        let asked = [b"offer".as_slice(), plain.as_bytes(), note];
        let outgoing = Outgoing::new(row, &request.idempotency_key, &asked, budget, parse::wait(request.wait)?)?
            .formerly_offer(text, note)
            .checked_if_new(note_check)
            .submitted(submission);
        let job = Job::RequestInvoice { offer: plain, payer_note };
        self.sending.send(permit, outgoing, Start::Job { job, order: request.order }).await
    }
}

pub fn no_offer(offer_id: [u8; 32]) -> Error {
    Error::NotFound(format!("this node has no offer with the id {}", hex::encode(offer_id)))
}

fn not_made(error: Bolt12SemanticError) -> Error {
    match error {
        Bolt12SemanticError::InvalidAmount => Error::misuse("amount_msat", "exceeds 21 million bitcoin"),
        other => not_begun("description", other),
    }
}
