//! Invoices. Like LND, it also shows each payment that came without one as an invoice.

use std::time::{Duration, SystemTime};

use bitcoin::{
    Network,
    hashes::{Hash, sha256},
};
use holdfast_client::{
    orders::{
        Bill,
        payee::{Payee, must_be_unambiguous},
    },
    v1::{self, PaymentDirection::Inbound, PaymentStatus},
};
use holdfast_proto::node::count;
use lightning::chain::channelmonitor::HTLC_FAIL_BACK_BUFFER;
use lightning_invoice::{Bolt11Invoice, Currency};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{
    bolt11,
    convert::{self, bytes, seconds, unsigned},
    errors::refuse,
    imported,
    lists::{Page, ends},
    payments::find,
    proto::{
        invoicesrpc::{self, lookup_invoice_msg::InvoiceRef},
        lnrpc::{self, invoice::InvoiceState},
    },
};
use crate::{
    gateway::{Call, POLL, ShortIds, is_certain, new_key},
    leader::ask,
    methods::Answers,
    receiving::is_withheld,
};

const DEFAULT_EXPIRY_S: i64 = 24 * 3600;
/// The fewest blocks that the node asks of a payer, without and with a hold.
const LEAST_DELTA: [u64; 2] = [42, 54];

/// What both kinds of invoices have in common.
struct Terms {
    memo: String,
    amount_msat: Option<i64>,
    description_hash: Vec<u8>,
    expiry_s: i64,
    cltv_expiry: u64,
}

pub async fn add(call: Call, request: lnrpc::Invoice) -> Result<lnrpc::AddInvoiceResponse, Status> {
    // The other fields are for answers.
    let lnrpc::Invoice { memo, r_preimage, value, value_msat, description_hash, expiry, cltv_expiry, .. } = request;
    refuse(&[
        ("fallback_addr", !request.fallback_addr.is_empty()),
        ("is_amp", request.is_amp),
        ("is_blinded", request.is_blinded || request.blinded_path_config.is_some()),
    ])?;
    let preimage = if r_preimage.is_empty() { String::new() } else { convert::hash("r_preimage", &r_preimage)? };
    let terms =
        Terms { memo, amount_msat: convert::msat(value, value_msat)?, description_hash, expiry_s: expiry, cltv_expiry };
    create(&call, terms, v1::CreateInvoiceRequest { preimage, ..with_hints(request.route_hints, request.private) })
        .await
}

pub async fn add_hold(
    call: Call,
    request: invoicesrpc::AddHoldInvoiceRequest,
) -> Result<invoicesrpc::AddHoldInvoiceResp, Status> {
    let invoicesrpc::AddHoldInvoiceRequest {
        memo,
        hash,
        value,
        value_msat,
        description_hash,
        expiry,
        fallback_addr,
        cltv_expiry,
        route_hints,
        private,
    } = request;
    refuse(&[("fallback_addr", !fallback_addr.is_empty())])?;
    let terms =
        Terms { memo, amount_msat: convert::msat(value, value_msat)?, description_hash, expiry_s: expiry, cltv_expiry };
    let hold = v1::CreateInvoiceRequest {
        payment_hash: convert::hash("hash", &hash)?,
        hold: true,
        ..with_hints(route_hints, private)
    };
    let lnrpc::AddInvoiceResponse { payment_request, add_index, payment_addr, .. } = create(&call, terms, hold).await?;
    Ok(invoicesrpc::AddHoldInvoiceResp { payment_request, add_index, payment_addr })
}

fn with_hints(hints: Vec<lnrpc::RouteHint>, private: bool) -> v1::CreateInvoiceRequest {
    let only_given_hints = !hints.is_empty() && !private;
    let route_hints = hints.into_iter().map(convert::hint).collect();
    v1::CreateInvoiceRequest { route_hints, only_given_hints, ..Default::default() }
}

async fn create(
    call: &Call,
    terms: Terms,
    mut request: v1::CreateInvoiceRequest,
) -> Result<lnrpc::AddInvoiceResponse, Status> {
    match terms.description_hash.is_empty() {
        true => request.description = terms.memo,
        // Only the hash goes into the invoice.
        false => {
            (request.label, request.description_hash) =
                (terms.memo, convert::hash("description_hash", &terms.description_hash)?)
        }
    }
    let seconds = if terms.expiry_s == 0 { DEFAULT_EXPIRY_S } else { terms.expiry_s };
    let request = v1::CreateInvoiceRequest {
        amount_msat: terms.amount_msat,
        expiry: Some(prost_types::Duration { seconds, nanos: 0 }),
        final_cltv_delta: (terms.cltv_expiry > 0)
            .then(|| count(terms.cltv_expiry.max(LEAST_DELTA[usize::from(request.hold)]))),
        idempotency_key: new_key()?,
        ..request
    };
    let invoice = ask!(call, create_invoice, request).await.map_err(|status| match status.code() {
        Code::AlreadyExists => Status::already_exists("invoice with payment hash already exists"),
        _ => status,
    })?;
    Ok(lnrpc::AddInvoiceResponse {
        r_hash: bytes(&invoice.payment_hash),
        add_index: unsigned(invoice.sequence),
        payment_addr: bolt11::payment_addr(&invoice.invoice).unwrap_or_default(),
        payment_request: invoice.invoice,
    })
}

pub async fn settle(
    call: Call,
    request: invoicesrpc::SettleInvoiceMsg,
) -> Result<invoicesrpc::SettleInvoiceResp, Status> {
    let (preimage, hash) = (convert::hash("preimage", &request.preimage)?, sha256::Hash::hash(&request.preimage));
    let settled = ask!(call, settle_invoice, v1::SettleInvoiceRequest { preimage, payment_hash: String::new() }).await;
    let Err(status) = settled else { return Ok(invoicesrpc::SettleInvoiceResp {}) };
    if !is_certain(&status) {
        return Err(status);
    }
    match state(&get(&call, hash.as_byte_array()).await?) {
        InvoiceState::Settled => Ok(invoicesrpc::SettleInvoiceResp {}),
        InvoiceState::Open => Err(Status::unknown("invoice still open")),
        InvoiceState::Canceled => Err(Status::unknown("invoice already canceled")),
        InvoiceState::Accepted | InvoiceState::PendingSettle => Err(status),
    }
}

pub async fn cancel(
    call: Call,
    request: invoicesrpc::CancelInvoiceMsg,
) -> Result<invoicesrpc::CancelInvoiceResp, Status> {
    let payment_hash = convert::hash("payment_hash", &request.payment_hash)?;
    match ask!(call, cancel_invoice, v1::CancelInvoiceRequest { payment_hash }).await {
        Ok(_) => Ok(invoicesrpc::CancelInvoiceResp {}),
        Err(status)
            if is_certain(&status) && state(&get(&call, &request.payment_hash).await?) == InvoiceState::Settled =>
        {
            Err(Status::unknown("invoice already settled"))
        }
        Err(status) => Err(status),
    }
}

pub async fn lookup(call: Call, request: lnrpc::PaymentHash) -> Result<lnrpc::Invoice, Status> {
    let hash = match request.r_hash_str.as_str() {
        "" => request.r_hash,
        text => hex::decode(text).map_err(|_| Status::invalid_argument("r_hash_str must be hex"))?,
    };
    with_preimage(&call, &hash).await
}

pub async fn lookup_v2(call: Call, request: invoicesrpc::LookupInvoiceMsg) -> Result<lnrpc::Invoice, Status> {
    match request.invoice_ref {
        Some(InvoiceRef::PaymentHash(hash)) => with_preimage(&call, &hash).await,
        _ => Err(Status::invalid_argument("Holdfast finds an invoice only by its payment_hash")),
    }
}

async fn with_preimage(call: &Call, hash: &[u8]) -> Result<lnrpc::Invoice, Status> {
    let mut invoice = match get(call, hash).await {
        Err(status) if status.code() == Code::NotFound => {
            return imported::by_hash(call, &hex::encode(hash)).await?.ok_or(status);
        }
        own => with_channels(call, &own?).await,
    };
    if invoice.state() == InvoiceState::Open && call.token.sees_preimages() {
        let preimage =
            match ask!(call, reveal_preimage, v1::RevealPreimageRequest { payment_hash: hex::encode(hash) }).await {
                // This gateway may only read.
                Err(status) if status.code() == Code::PermissionDenied => vec![],
                revealed => bytes(&revealed?.preimage),
            };
        if sha256::Hash::hash(&preimage)[..] == *hash {
            invoice.r_preimage = preimage;
        }
    }
    Ok(invoice)
}

async fn get(call: &Call, hash: &[u8]) -> Result<v1::Payment, Status> {
    let found = find(call, convert::hash("the payment hash", hash)?, Inbound).await?;
    found.ok_or_else(|| Status::not_found("unable to locate invoice"))
}

pub async fn list(call: Call, request: lnrpc::ListInvoiceRequest) -> Result<lnrpc::ListInvoiceResponse, Status> {
    let page = Page {
        statuses: if request.pending_only {
            &[PaymentStatus::Pending, PaymentStatus::Held]
        } else {
            &[PaymentStatus::Unspecified]
        },
        index_offset: request.index_offset,
        length: if request.num_max_invoices == 0 { 100 } else { request.num_max_invoices },
        reversed: request.reversed,
        created: [request.creation_date_start, request.creation_date_end],
        include_parts: true,
    };
    let keep: fn(&v1::Payment) -> bool = if request.pending_only { |payment| !payment.expired } else { |_| true };
    let invoices = page.read(&call, keep, |own| all_with_channels(&call, own)).await?;
    let [first_index_offset, last_index_offset] = ends(&invoices);
    Ok(lnrpc::ListInvoiceResponse { invoices, first_index_offset, last_index_offset })
}

/// Sends the invoice now and after each change, until it is final. Like LND, it waits for one that does not exist yet.
pub async fn subscribe_single(
    call: Call,
    request: invoicesrpc::SubscribeSingleInvoiceRequest,
    answers: Answers,
) -> Result<(), Status> {
    let hash = convert::hash("r_hash", &request.r_hash)?;
    let mut events = call.gateway.feed.follow_payment(&hash, Inbound).await?;
    let mut told = None;
    loop {
        let found = find(&call, hash.clone(), Inbound).await?;
        let earlier = if found.is_none() { imported::by_hash(&call, &hash).await? } else { None };
        // Neither a receipt nor an import has an event.
        let must_poll = earlier.is_some() || found.as_ref().is_some_and(is_withheld);
        let now = match &found {
            Some(own) => Some(with_channels(&call, own).await),
            None => earlier,
        };
        if let Some(now) = now.as_ref().filter(|now| told.replace(now.state) != Some(now.state)) {
            answers.send(now).await;
        }
        // An expiry has no event. The leader decides it within seconds of its time.
        let wait = match now.map(|now| (now.state(), now.creation_date.saturating_add(now.expiry))) {
            Some((InvoiceState::Settled | InvoiceState::Canceled, _)) => return Ok(()),
            _ if must_poll => POLL,
            Some((InvoiceState::Open, expires_s)) => {
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                Duration::from_secs(unsigned(expires_s)).saturating_sub(now) + POLL
            }
            _ => Duration::MAX,
        };
        timeout(wait, events.changed()).await.unwrap_or(Ok(()))?;
    }
}

/// Clients check a customer's invoice with this call, so it refuses one of another network.
pub async fn decode(call: Call, request: lnrpc::PayReqString) -> Result<lnrpc::PayReq, Status> {
    let (_, invoice) = parse(&request.pay_req)?;
    must_be_unambiguous(&invoice).map_err(|why| Status::invalid_argument(format!("the payment request {why}")))?;
    let (currency, name) = match call.network().await? {
        Network::Bitcoin => (Currency::Bitcoin, "mainnet"),
        Network::Testnet => (Currency::BitcoinTestnet, "testnet3"),
        Network::Testnet4 => (Currency::BitcoinTestnet, "testnet4"),
        Network::Signet => (Currency::Signet, "signet"),
        Network::Regtest => (Currency::Regtest, "regtest"),
    };
    if invoice.currency() != currency {
        return Err(Status::invalid_argument(format!("invoice not for current active network '{name}'")));
    }
    Ok(lnrpc::PayReq {
        destination: invoice.get_payee_pub_key().to_string(),
        fallback_addr: invoice.fallback_addresses().first().map(ToString::to_string).unwrap_or_default(),
        ..bolt11::terms(&invoice.into_signed_raw())
    })
}

pub fn parse(text: &str) -> Result<(Bill, Bolt11Invoice), Status> {
    let parsed = text.parse().and_then(|payee: Payee| Bill::with_invoice(&payee));
    parsed.map_err(|why| Status::invalid_argument(format!("the payment request {why}")))
}

fn state(payment: &v1::Payment) -> InvoiceState {
    match payment.status() {
        PaymentStatus::Succeeded => InvoiceState::Settled,
        PaymentStatus::Held => InvoiceState::Accepted,
        PaymentStatus::Failed => InvoiceState::Canceled,
        _ if payment.expired => InvoiceState::Canceled,
        _ => InvoiceState::Open,
    }
}

pub async fn with_channels(call: &Call, payment: &v1::Payment) -> lnrpc::Invoice {
    invoice(payment, &*call.short_ids(std::slice::from_ref(payment)).await)
}

async fn all_with_channels(call: &Call, payments: Vec<v1::Payment>) -> Result<Vec<lnrpc::Invoice>, Status> {
    let short_ids = call.short_ids(&payments).await;
    Ok(payments.iter().map(|payment| invoice(payment, &short_ids)).collect())
}

pub fn invoice(payment: &v1::Payment, short_ids: &ShortIds) -> lnrpc::Invoice {
    // A settled invoice needs its index, which waits for a receipt if any gateway demands those.
    let state = if payment.awaits_receipt { InvoiceState::Open } else { state(payment) };
    let parsed = payment.invoice.parse().ok().as_ref().map(bolt11::terms);
    let (is_keysend, amount_msat) = (parsed.is_none(), payment.amount_msat.unwrap_or(0));
    let without_text =
        || lnrpc::PayReq { num_msat: amount_msat, timestamp: seconds(payment.create_time), ..Default::default() };
    let terms = parsed.unwrap_or_else(without_text);
    let settled = state == InvoiceState::Settled;
    let paid_msat = if settled || state == InvoiceState::Accepted { amount_msat } else { 0 };
    lnrpc::Invoice {
        memo: if terms.description_hash.is_empty() { terms.description } else { payment.label.clone() },
        r_preimage: if settled { bytes(&payment.preimage) } else { vec![] },
        r_hash: bytes(&payment.payment_hash),
        value: terms.num_msat / 1000,
        value_msat: terms.num_msat,
        settled,
        preimage_released: settled || payment.preimage_released,
        creation_date: terms.timestamp,
        settle_date: if settled { seconds(payment.update_time) } else { 0 },
        payment_request: if is_keysend { String::new() } else { payment.invoice.clone() },
        description_hash: bytes(&terms.description_hash),
        expiry: terms.expiry,
        cltv_expiry: unsigned(terms.cltv_expiry),
        private: !terms.route_hints.is_empty(),
        route_hints: terms.route_hints,
        add_index: unsigned(payment.sequence),
        settle_index: if settled { unsigned(payment.settle_sequence) } else { 0 },
        amt_paid: paid_msat,
        amt_paid_sat: paid_msat / 1000,
        amt_paid_msat: paid_msat,
        state: state.into(),
        htlcs: htlcs(payment, state, short_ids),
        features: terms.features,
        is_keysend,
        payment_addr: terms.payment_addr,
        ..Default::default()
    }
}

/// One for each part. They must add up to the payment's amount, because only that has a receipt.
fn htlcs(payment: &v1::Payment, state: InvoiceState, short_ids: &ShortIds) -> Vec<lnrpc::InvoiceHtlc> {
    let Some(whole) = htlc(payment, state) else { return vec![] };
    let parts = payment.parts.iter().filter(|part| part.succeeded && part.amount_msat > 0);
    let sum_msat = parts.clone().map(|part| part.amount_msat).fold(0, i64::saturating_add);
    if state != InvoiceState::Settled || Some(sum_msat) != payment.amount_msat {
        return vec![whole];
    }
    let of_part = |part: &v1::PaymentPart| lnrpc::InvoiceHtlc {
        chan_id: short_ids.get(&part.channel_id).map_or(0, |id| convert::chan_id(id)),
        amt_msat: unsigned(part.amount_msat),
        ..whole.clone()
    };
    parts.map(of_part).collect()
}

/// Returns one HTLC for the whole payment. While that is held, its expiry is the block at which the node cancels it.
///
/// Clients reject an HTLC without block heights, but accept an invoice without HTLCs. So this returns `None` if the node
/// has no heights: for an internal payment, and for most payments that arrived before version 0.6.
fn htlc(payment: &v1::Payment, state: InvoiceState) -> Option<lnrpc::InvoiceHtlc> {
    let (changed_s, amt_msat) = (seconds(payment.update_time), unsigned(payment.amount_msat?));
    let (state, resolve_time) = match state {
        InvoiceState::Open => return None,
        InvoiceState::Accepted | InvoiceState::PendingSettle => (lnrpc::InvoiceHtlcState::Accepted, 0),
        InvoiceState::Settled => (lnrpc::InvoiceHtlcState::Settled, changed_s),
        InvoiceState::Canceled => (lnrpc::InvoiceHtlcState::Canceled, changed_s),
    };
    let expiry_height = payment.deadline_height?.saturating_add_unsigned(HTLC_FAIL_BACK_BUFFER);
    let records = payment.custom_records.iter().filter_map(|(kind, value)| Some((kind.parse().ok()?, bytes(value))));
    Some(lnrpc::InvoiceHtlc {
        amt_msat,
        mpp_total_amt_msat: amt_msat,
        accept_height: payment.arrival_height?,
        expiry_height: payment.cancel_height.unwrap_or(expiry_height),
        accept_time: changed_s,
        resolve_time,
        state: state.into(),
        custom_records: records.collect(),
        ..Default::default()
    })
}
