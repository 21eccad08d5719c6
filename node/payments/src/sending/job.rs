//! What LDK must do for a payment, in a form that the next leader can read.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_commit::queue::CommitLock;
use holdfast_gossip::payment_router::{Choice, Request};
use holdfast_proto::{Message, error::Error, node::v1};
use holdfast_requests::clock::unix_now;
use holdfast_routing::{Step, Time};
use lightning::{
    ln::channelmanager::{OptionalOfferPaymentParams, PaymentId, RecipientOnionFields, RetryableSendFailure},
    offers::offer::Offer,
    routing::router::{Path, RouteParameters},
    sign::EntropySource,
    types::payment::{PaymentHash, PaymentPreimage},
    util::ser::{Readable, Writeable},
};
use serde::{Deserialize, Serialize};

use super::{
    Sending,
    budget::NO_RETRY,
    parts::{Part, further_id},
    record::Record,
    routed::Share,
    routing::RouteLimits,
};
use crate::bolt12_errors::not_begun;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Job {
    Send(Transfer),
    /// Asks the payee of an offer for an invoice, which then becomes the job.
    RequestInvoice {
        offer: String,
        payer_note: Option<String>,
    },
    /// The same for a refund, whose payee comes by itself.
    AwaitInvoice,
    /// The payer chooses the routes.
    Routed(Vec<Share>),
}

/// The texts are hex.
#[derive(Clone, Serialize, Deserialize)]
pub struct Transfer {
    pub hash: [u8; 32],
    /// Only for a keysend.
    preimage: Option<[u8; 32]>,
    onion: String,
    route: String,
    /// Applied anew in each round, because channels come and go.
    limits: String,
    is_circle: bool,
    /// The parsed `route`, which all copies share. Each key in it costs a square root to parse.
    #[serde(skip)]
    parsed_route: Arc<OnceLock<Result<RouteParameters, Error>>>,
}

impl Transfer {
    pub fn new(hash: [u8; 32], onion: &RecipientOnionFields, route: &RouteParameters) -> Self {
        let (onion, route) = (hex::encode(onion.encode()), hex::encode(route.encode()));
        Self {
            hash,
            preimage: None,
            onion,
            route,
            limits: String::new(),
            is_circle: false,
            parsed_route: Arc::default(),
        }
    }

    pub fn within(self, limits: Option<v1::RouteLimits>, is_circle: bool) -> Self {
        Self { limits: hex::encode(limits.unwrap_or_default().encode_to_vec()), is_circle, ..self }
    }

    pub fn payment_secret(&self) -> Option<[u8; 32]> {
        Some(read::<RecipientOnionFields>(&self.onion).ok()?.payment_secret?.0)
    }

    pub(super) fn is_keysend(&self) -> bool {
        self.preimage.is_some()
    }

    pub(super) fn pays_foreign_invoice(&self) -> bool {
        !self.is_keysend() && !self.is_circle
    }

    pub fn with_preimage(self, preimage: PaymentPreimage) -> Self {
        Self { preimage: Some(preimage.0), ..self }
    }
}

/// Why a round has not begun.
pub enum NotSent {
    NoRoute,
    /// The route has this fee, which exceeds what is set aside.
    Dear {
        fee_msat: u64,
    },
    /// The invoice or the offer, by the name of its field.
    Expired(&'static str),
    Invalid(Error),
}

impl From<Error> for NotSent {
    fn from(error: Error) -> Self {
        Self::Invalid(error)
    }
}

impl From<NotSent> for Error {
    fn from(why: NotSent) -> Self {
        match why {
            NotSent::NoRoute | NotSent::Dear { .. } => Self::unavailable("a route to the payee"),
            NotSent::Expired(field) => Self::misuse(field, "has expired"),
            NotSent::Invalid(error) => error,
        }
    }
}

impl Sending {
    /// Fails if no round could ever begin.
    pub(super) fn check(&self, job: &Job) -> Result<(), NotSent> {
        match job {
            Job::Send(transfer) => self.route_of(transfer).map(drop),
            Job::RequestInvoice { offer, .. } => payable(offer).map(drop),
            Job::AwaitInvoice | Job::Routed(_) => Ok(()),
        }
    }

    /// Sends what the payment lacks, or returns the pathfinder's other advice. `None` if it is LDK's turn.
    pub(super) fn attempt(
        &self,
        _: &CommitLock<'_>,
        id: PaymentId,
        record: &mut Record,
        time: Time,
    ) -> Result<Option<Step>, NotSent> {
        let budget = record.budget;
        match &record.job.clone() {
            Job::Send(transfer) => self.transfer(id, record, transfer, time),
            Job::RequestInvoice { offer, payer_note } => {
                let params = OptionalOfferPaymentParams {
                    payer_note: payer_note.clone(),
                    route_params_config: budget.route(),
                    retry_strategy: NO_RETRY,
                };
                // Given even if the offer has an amount, so that LDK accepts no invoice for another one.
                let asked = self.manager.pay_for_offer(&payable(offer)?, Some(record.amount_msat), id, params);
                asked.map_err(|error| match not_begun("offer", error) {
                    error @ Error::Unavailable { .. } => {
                        tracing::info!(payment_id = %id, %error, "cannot ask for an invoice");
                        NotSent::NoRoute
                    }
                    error => error.into(),
                })?;
                self.offers.limit_fee(&id.0, budget.max_fee_msat);
                Ok(None)
            }
            Job::AwaitInvoice | Job::Routed(_) => Err(Error::Internal("LDK has lost the payment".into()).into()),
        }
    }

    /// Whether the payment would have a route if our absent peers came back.
    pub(super) fn needs_absent_peer(&self, job: &Job) -> bool {
        let channels = self.manager.list_channels();
        let ready: Vec<_> = channels.iter().filter(|channel| channel.is_channel_ready).collect();
        let absent: Vec<_> = ready.iter().filter(|it| !it.is_usable).map(|it| it.counterparty.node_id).collect();
        let Job::Send(transfer) = job else { return !absent.is_empty() };
        let route = || self.router.route(None, &self.route_of(transfer).ok()?, &ready).ok();
        !absent.is_empty()
            && route().is_some_and(|it| it.paths.iter().any(|path| absent.contains(&path.hops[0].pubkey)))
    }

    fn transfer(
        &self,
        id: PaymentId,
        record: &mut Record,
        transfer: &Transfer,
        time: Time,
    ) -> Result<Option<Step>, NotSent> {
        let (mut route, (sent_msat, fee_msat)) = (self.route_of(transfer)?, record.in_flight_msat());
        // A leader of version 0.3 may have sent HTLCs that the record lacks.
        if sent_msat > 0 && self.offered_msat(transfer.hash) > sent_msat + fee_msat {
            return Ok(Some(Step::Wait(Duration::from_secs(1))));
        }
        // Each complete set has a part with the payment's own id, so that release finds the outcome too.
        let ldk_id = match record.parts.iter().any(|part| part.ldk_id == id.0) {
            true => further_id(id.0, transfer.hash, self.keys.get_secure_random_bytes()),
            false => Some(id),
        };
        let Some(ldk_id) = ldk_id else { return Ok(None) };
        let granted_fee_msat = match record.spare_msat {
            0 => u64::MAX,
            spare_msat => record.budget.max_fee_msat.saturating_sub(spare_msat + fee_msat),
        };
        let request =
            Request { id, choice: Choice::Search(time), total_msat: route.final_value_msat, granted_fee_msat };
        route.final_value_msat = route.final_value_msat.saturating_sub(sent_msat);
        route.max_total_routing_fee_msat = Some(record.budget.max_fee_msat.saturating_sub(fee_msat));
        self.send_parts(ldk_id, record, transfer, route, request)
    }

    pub(super) fn offered_msat(&self, hash: [u8; 32]) -> u64 {
        let htlcs = self.manager.list_channels().into_iter().flat_map(|channel| channel.pending_outbound_htlcs);
        htlcs.filter(|htlc| htlc.payment_hash.0 == hash).map(|htlc| htlc.amount_msat).sum()
    }

    /// Notes the HTLCs that leave in the record. `None` if LDK still knows `ldk_id`, and has sent nothing.
    pub(super) fn send_parts(
        &self,
        ldk_id: PaymentId,
        record: &mut Record,
        transfer: &Transfer,
        route: RouteParameters,
        request: Request,
    ) -> Result<Option<Step>, NotSent> {
        let onion = read(&transfer.onion)?;
        let granted_fee_msat = request.granted_fee_msat;
        let (sent, step) = self.router.answer(request, || match transfer.preimage.map(PaymentPreimage) {
            None => self.manager.send_payment(PaymentHash(transfer.hash), onion, ldk_id, route, NO_RETRY),
            preimage => self.manager.send_spontaneous_payment(preimage, onion, ldk_id, route, NO_RETRY).map(drop),
        });
        if let Some(Step::Send(paths)) = &step {
            let fee_msat: u64 = paths.iter().map(Path::fee_msat).sum();
            if fee_msat > granted_fee_msat {
                return Err(NotSent::Dear { fee_msat });
            }
        }
        if let (Ok(()), Some(Step::Send(paths))) = (&sent, &step) {
            record.parts.extend(paths.iter().map(|path| Part { ldk_id: ldk_id.0, path: path.clone() }));
        }
        match sent {
            Ok(()) | Err(RetryableSendFailure::RouteNotFound) => Ok(step),
            Err(RetryableSendFailure::DuplicatePayment) => Ok(None),
            Err(RetryableSendFailure::PaymentExpired) => Err(NotSent::Expired("invoice")),
            Err(RetryableSendFailure::OnionPacketSizeExceeded) => {
                let (field, why) = match transfer.preimage {
                    Some(_) => ("custom_records", "do not fit into a payment: shorten them"),
                    None => ("invoice", "its metadata, blinded paths and the custom records do not fit into a payment"),
                };
                Err(Error::misuse(field, why).into())
            }
        }
    }

    fn route_of(&self, transfer: &Transfer) -> Result<RouteParameters, NotSent> {
        let mut route = transfer.parsed_route.get_or_init(|| read(&transfer.route)).clone()?;
        let params = &mut route.payment_params;
        if params.expiry_time.is_some_and(|expires_s| expires_s < unix_now()) {
            return Err(NotSent::Expired("invoice"));
        }
        let limits = hex::decode(&transfer.limits).ok().and_then(|bytes| v1::RouteLimits::decode(&bytes[..]).ok());
        let limits = RouteLimits::parse(Some(limits.ok_or_else(damaged)?))?;
        match transfer.is_circle {
            true => limits.apply_to_circle(params, &self.manager.list_channels())?,
            false => limits.apply(params, || self.manager.list_channels())?,
        }
        if transfer.preimage.is_some() {
            // LDK would split it for a payee that announces support, and then fail it for lack of a payment secret.
            params.max_path_count = 1;
        }
        Ok(route)
    }
}

pub(super) fn payable(offer: &str) -> Result<Offer, NotSent> {
    let offer: Offer = offer.parse().map_err(|_| damaged())?;
    if offer.is_expired() { Err(NotSent::Expired("offer")) } else { Ok(offer) }
}

pub(super) fn read<T: Readable>(text: &str) -> Result<T, Error> {
    hex::decode(text).ok().and_then(|bytes| T::read(&mut &bytes[..]).ok()).ok_or_else(damaged)
}

pub(super) fn damaged() -> Error {
    Error::Internal("the record of a payment does not parse".into())
}
