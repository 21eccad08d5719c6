//! `SendPaymentV2`: pays an invoice, the details of one, or a keysend.

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, SystemTime},
};

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_client::{
    orders::Bill,
    v1::{self, PaymentStatus},
};
use holdfast_proto::node::{count, duration, signed};
use lightning_invoice::Bolt11Invoice;
use tonic::{Code, Status};

use super::{
    convert::{self, chan_id, hint},
    errors::refuse,
    imported::Listed,
    invoices,
    payments::{add_routes, find, needs_routes, of_earlier_node, outcome, payment},
    proto::{lnrpc, routerrpc},
};
use crate::{
    gateway::{Call, is_certain},
    methods::Answers,
    submit::Spend,
};

/// The custom record with a keysend's preimage.
pub const KEYSEND: u64 = 5_482_373_484;
pub const IN_FLIGHT: &str = "payment is in transition";
const DEFAULT_TIMEOUT_S: i32 = 60;
/// Most payments end within this time, and then need no second call for their outcome.
const FIRST_WAIT: Duration = Duration::from_millis(300);
pub const WAIT: Duration = Duration::from_secs(60);
/// The fee limit of a smaller payment is not lowered further.
const LEAST_CAP_MSAT: i64 = 50_000;

/// A payment in the node's terms.
struct Order {
    request: Request,
    /// The bill and the payee of the request's BOLT 11 invoice, until the request is authorised.
    bill: Option<(Bill, PublicKey)>,
    hash: String,
    payee: String,
    /// Whether the payee is the node itself.
    is_own: bool,
    has_expired: bool,
}

enum Request {
    Invoice(v1::PayInvoiceRequest),
    Keysend(v1::SendKeysendRequest),
}

pub async fn send(call: Call, request: routerrpc::SendPaymentRequest, answers: Answers) -> Result<(), Status> {
    let tells_progress = !request.no_inflight_updates;
    let parsed = invoices::parse(&request.payment_request);
    let hash = match &parsed {
        Ok((_, invoice)) => Some(invoice.payment_hash().to_string()),
        Err(_) => convert::hash("payment_hash", &request.payment_hash).ok(),
    };
    let mut order = match (Order::of(&call, request, parsed).await, hash) {
        // The request may have been valid when the client first sent it.
        (Err(status), Some(hash)) if is_certain(&status) => {
            return Err(duplicate(&call, &hash, outcome(&call, hash.clone()).await).await.unwrap_or(status));
        }
        (order, _) => order?,
    };
    let msat = match &mut order.request {
        Request::Invoice(request) => call.authorise_invoice(request, order.bill.take()).await,
        Request::Keysend(request) => call.authorise_keysend(request).await,
    }?;
    let mut outcome = order.place(&call, msat, if tells_progress { FIRST_WAIT } else { WAIT }).await;
    // Some clients fail if the outcome is the only message.
    if let Some(begun) = outcome.as_ref().ok().filter(|_| tells_progress) {
        let (preimage, status) = (String::new(), PaymentStatus::Pending.into());
        answers
            .send(&payment(&v1::Payment { status, preimage, fee_msat: None, ..begun.clone() }, Some(&order.payee)))
            .await;
    }
    while outcome.as_ref().is_ok_and(|payment| payment.status() == PaymentStatus::Pending) {
        // The payment has begun, so no error may read as a refusal.
        let lost = |status: Status| Status::unavailable(format!("{}; the payment goes on: track it", status.message()));
        outcome = order.place(&call, msat, WAIT).await.map_err(lost);
    }
    match outcome {
        Ok(mut ended) => {
            if order.awaits_routes(&ended) {
                add_routes(&call, &mut ended).await;
            }
            answers.send(&payment(&ended, Some(&order.payee))).await;
        }
        Err(status) if status.code() == Code::AlreadyExists => {
            return Err(order.earlier(&call).await.unwrap_or(Status::already_exists(IN_FLIGHT)));
        }
        // A client that asks again must not conclude that its first call was refused.
        Err(status) if is_certain(&status) => {
            let status = if order.has_expired { Status::invalid_argument("invoice expired") } else { status };
            return Err(order.earlier(&call).await.unwrap_or(status));
        }
        Err(status) => return Err(status),
    }
    Ok(())
}

impl Order {
    async fn of(
        call: &Call,
        request: routerrpc::SendPaymentRequest,
        parsed: Result<(Bill, Bolt11Invoice), Status>,
    ) -> Result<Self, Status> {
        let routerrpc::SendPaymentRequest {
            payment_request,
            dest,
            payment_hash,
            payment_addr,
            final_cltv_delta,
            route_hints,
            dest_features,
            mut dest_custom_records,
            amt,
            amt_msat,
            fee_limit_sat,
            fee_limit_msat,
            timeout_seconds,
            cltv_limit,
            outgoing_chan_id,
            mut outgoing_chan_ids,
            last_hop_pubkey,
            max_parts,
            allow_self_payment,
            max_shard_size_msat,
            amp,
            first_hop_custom_records,
            // Only a preference among the routes within the fee limit.
            time_pref: _,
            // Even LND may complete such a payment after its client has gone. ln-service always sets it.
            cancelable: _,
            no_inflight_updates: _,
        } = request;
        refuse(&[
            ("amp", amp),
            ("max_shard_size_msat", max_shard_size_msat > 0),
            ("first_hop_custom_records", !first_hop_custom_records.is_empty()),
        ])?;
        // LND had this field until 0.20.
        outgoing_chan_ids.extend((outgoing_chan_id != 0).then_some(outgoing_chan_id));
        let (given_msat, preimage) = (convert::msat(amt, amt_msat)?, dest_custom_records.remove(&KEYSEND));
        let fee_limit_msat = convert::msat(fee_limit_sat, fee_limit_msat)?.unwrap_or(0);
        let timeout_s = if timeout_seconds == 0 { DEFAULT_TIMEOUT_S } else { timeout_seconds };
        let mut common = v1::PayInvoiceRequest {
            amount_msat: given_msat,
            retry_for: Some(prost_types::Duration { seconds: timeout_s.into(), nanos: 0 }),
            allow_internal: allow_self_payment,
            custom_records: records(dest_custom_records),
            route: Some(v1::RouteLimits {
                first_channel_ids: Vec::new(),
                last_node_id: hex::encode(last_hop_pubkey),
                max_parts: (max_parts > 0).then(|| count(max_parts.min(255))),
                max_cltv_delta: (cltv_limit != 0).then_some(cltv_limit),
            }),
            ..Default::default()
        };
        let wrong = |why: &str| Err(Status::invalid_argument(why));
        let final_cltv_delta = (final_cltv_delta != 0).then_some(final_cltv_delta);
        let mut order = if payment_request.is_empty() {
            let Some(amount_msat) = given_msat else { return wrong("amount must be specified") };
            common.max_fee_msat = Some(fee_limit(call, amount_msat, fee_limit_msat));
            let details = v1::InvoiceDetails {
                node_id: hex::encode(dest),
                payment_hash: convert::hash("payment_hash", &payment_hash)?,
                payment_secret: hex::encode(payment_addr),
                final_cltv_delta,
                route_hints: route_hints.into_iter().map(hint).collect(),
                multi_part: dest_features.iter().any(|bit| bit & !1 == lnrpc::FeatureBit::MppReq as i32),
                metadata: String::new(),
            };
            Self::without_invoice(common, details, preimage)?
        } else {
            let others = [
                ("dest", !dest.is_empty()),
                ("payment_hash", !payment_hash.is_empty()),
                ("final_cltv_delta", final_cltv_delta.is_some()),
            ];
            if let Some((field, _)) = others.iter().find(|(_, is_set)| *is_set) {
                return wrong(&format!("{field} and payment_request cannot appear together"));
            }
            refuse(&[
                ("route_hints beside a payment_request", !route_hints.is_empty()),
                ("payment_addr beside a payment_request", !payment_addr.is_empty()),
                ("a keysend record beside a payment_request", preimage.is_some()),
            ])?;
            let request = v1::PayInvoiceRequest { invoice: payment_request, ..common };
            let (bill, invoice) = parsed?;
            Self::of_invoice(call, request, bill, &invoice, fee_limit_msat)?
        };
        let (Request::Invoice(v1::PayInvoiceRequest { route, .. })
        | Request::Keysend(v1::SendKeysendRequest { route, .. })) = &mut order.request;
        route.get_or_insert_default().first_channel_ids = first_channels(call, &outgoing_chan_ids).await?;
        order.is_own = order.payee == hex::encode(call.gateway.node.node_id().await?);
        if order.is_own && !allow_self_payment {
            return wrong("self-payments not allowed");
        }
        Ok(order)
    }

    fn of_invoice(
        call: &Call,
        mut request: v1::PayInvoiceRequest,
        bill: Bill,
        invoice: &Bolt11Invoice,
        fee_limit_msat: i64,
    ) -> Result<Self, Status> {
        let wrong = |why: &str| Err(Status::invalid_argument(why));
        // The leader refuses it, so that tracking shows a failure.
        let has_expired = invoice.would_expire(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let amount_msat = match (invoice.amount_milli_satoshis().map(signed), request.amount_msat) {
            (Some(msat), None) | (None, Some(msat)) => msat,
            (None, None) => return wrong("amount must be specified when paying a zero amount invoice"),
            (Some(_), Some(_)) => return wrong("amount must not be specified when paying a non-zero amount invoice"),
        };
        request.max_fee_msat = Some(fee_limit(call, amount_msat, fee_limit_msat));
        let payee = invoice.get_payee_pub_key();
        Ok(Self {
            request: Request::Invoice(request),
            bill: Some((bill, payee)),
            hash: invoice.payment_hash().to_string(),
            payee: payee.to_string(),
            is_own: false,
            has_expired,
        })
    }

    fn without_invoice(
        common: v1::PayInvoiceRequest,
        details: v1::InvoiceDetails,
        preimage: Option<Vec<u8>>,
    ) -> Result<Self, Status> {
        let (hash, payee) = (details.payment_hash.clone(), details.node_id.clone());
        let Some(preimage) = preimage else {
            return Ok(Self {
                request: Request::Invoice(v1::PayInvoiceRequest { details: Some(details), ..common }),
                bill: None,
                hash,
                payee,
                is_own: false,
                has_expired: false,
            });
        };
        if sha256::Hash::hash(&preimage).to_string() != hash {
            return Err(Status::invalid_argument("payment_hash is not the hash of the keysend record"));
        }
        let request = v1::SendKeysendRequest {
            node_id: details.node_id,
            amount_msat: common.amount_msat.unwrap_or(0),
            max_fee_msat: common.max_fee_msat,
            retry_for: common.retry_for,
            preimage: hex::encode(preimage),
            route: common.route,
            custom_records: common.custom_records,
            route_hints: details.route_hints,
            final_cltv_delta: details.final_cltv_delta,
            ..Default::default()
        };
        Ok(Self { request: Request::Keysend(request), bill: None, hash, payee, is_own: false, has_expired: false })
    }

    async fn earlier(&self, call: &Call) -> Option<Status> {
        duplicate(call, &self.hash, find(call, self.hash.clone(), v1::PaymentDirection::Outbound).await).await
    }

    /// Whether the last answer must wait for the routes of the payment. An internal one never gets any.
    fn awaits_routes(&self, ended: &v1::Payment) -> bool {
        let is_internal = self.is_own && matches!(&self.request, Request::Invoice(request) if !request.is_directed());
        !is_internal && needs_routes(ended)
    }

    /// Begins the payment, or asks for its outcome: the key is always the same.
    async fn place(&self, call: &Call, msat: u64, wait: Duration) -> Result<v1::Payment, Status> {
        let wait = Some(duration(wait));
        let spend = match &self.request {
            Request::Invoice(request) => Spend::PayInvoice(v1::PayInvoiceRequest { wait, ..request.clone() }),
            Request::Keysend(request) => Spend::SendKeysend(v1::SendKeysendRequest { wait, ..request.clone() }),
        };
        call.submit_for_routes(spend, msat).await
    }
}

/// LND's error for a hash that another call has paid, or is paying.
pub async fn duplicate(call: &Call, hash: &str, own: Result<Option<v1::Payment>, Status>) -> Option<Status> {
    let own = match own {
        Ok(own) => own,
        // It was sent outside the token's scope. This code would say that nothing was begun.
        Err(status) if status.code() == Code::PermissionDenied => {
            return Some(Status::already_exists(status.message()));
        }
        Err(status) => return Some(status),
    };
    let status = match of_earlier_node(call, hash, own.as_ref()).await {
        Ok(Some(earlier)) => earlier.head().status(),
        Ok(None) => own?.status(),
        Err(status) => return Some(status),
    };
    match status {
        PaymentStatus::Succeeded => Some(Status::already_exists("invoice is already paid")),
        PaymentStatus::Pending => Some(Status::already_exists(IN_FLIGHT)),
        _ => None,
    }
}

/// Some clients send a limit of many bitcoin to mean "no limit". The order would cover that, and a hijacked replica could
/// take it. So a fee never exceeds the amount, nor what the token's limit leaves.
fn fee_limit(call: &Call, amount_msat: i64, asked_msat: i64) -> i64 {
    let room_msat = call.token.payment_limit_msat.map_or(i64::MAX, |limit| (signed(limit) - amount_msat).max(0));
    asked_msat.min(amount_msat.max(LEAST_CAP_MSAT)).min(room_msat)
}

pub async fn first_channels(call: &Call, chan_ids: &[u64]) -> Result<Vec<String>, Status> {
    let channels = if chan_ids.is_empty() { vec![] } else { call.channels(false).await? };
    let id = |wanted: &u64| {
        let found = channels.iter().find(|channel| *wanted != 0 && chan_id(&channel.short_channel_id) == *wanted);
        let unknown = || Status::invalid_argument(format!("outgoing_chan_ids: no open channel has the id {wanted}"));
        found.map(|channel| channel.channel_id.clone()).ok_or_else(unknown)
    };
    chan_ids.iter().map(id).collect()
}

pub fn records(records: HashMap<u64, Vec<u8>>) -> BTreeMap<String, String> {
    records.into_iter().map(|(kind, value)| (kind.to_string(), hex::encode(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(is_own: bool, request: v1::PayInvoiceRequest) -> Order {
        let request = Request::Invoice(request);
        Order { request, bill: None, hash: String::new(), payee: String::new(), is_own, has_expired: false }
    }

    fn paid(fee_msat: i64, parts_msat: &[i64]) -> v1::Payment {
        let part = |msat: &i64| v1::PaymentPart { succeeded: true, amount_msat: *msat, ..Default::default() };
        v1::Payment {
            status: PaymentStatus::Succeeded.into(),
            amount_msat: Some(5000),
            fee_msat: Some(fee_msat),
            parts: parts_msat.iter().map(part).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_free_payment_that_comes_with_its_routes_is_answered_at_once() {
        let order = order(false, v1::PayInvoiceRequest::default());
        assert!(!order.awaits_routes(&paid(0, &[2000, 3000])));
        assert!(order.awaits_routes(&paid(0, &[2000])));
        assert!(order.awaits_routes(&paid(0, &[])), "a leader of version 0.9 sends no routes");
        assert!(order.awaits_routes(&paid(1, &[5000])), "it may have failed attempts");
    }

    #[test]
    fn an_internal_payment_is_answered_at_once_and_a_rebalance_with_its_route() {
        let plain = v1::PayInvoiceRequest { allow_internal: true, ..Default::default() };
        let with_receipt = v1::PayInvoiceRequest { allow_internal_with_receipt: true, ..Default::default() };
        for request in [plain, with_receipt] {
            let awaits_routes = |route: v1::RouteLimits| {
                let request = v1::PayInvoiceRequest { route: Some(route), ..request.clone() };
                order(true, request).awaits_routes(&paid(0, &[]))
            };
            assert!(!awaits_routes(v1::RouteLimits { max_parts: Some(1), ..Default::default() }));
            assert!(awaits_routes(v1::RouteLimits { first_channel_ids: vec!["07".repeat(32)], ..Default::default() }));
            assert!(awaits_routes(v1::RouteLimits { last_node_id: "02".repeat(33), ..Default::default() }));
        }
    }
}
