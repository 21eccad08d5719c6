//! Shows and follows outbound payments.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use holdfast_client::v1::{self, PaymentDirection, PaymentDirection::Outbound, PaymentStatus, event::Subject};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::{
    attempts::attempts,
    convert::{self, nanoseconds, seconds, unsigned},
    imported::{self, Listed},
    lists::{Page, ends},
    proto::{
        lnrpc::{self, PaymentFailureReason},
        routerrpc,
    },
};
use crate::{
    feed::Entry,
    gateway::{Call, POLL},
    leader::ask,
    methods::Answers,
    submit::bursts,
};

/// How many payments a stream asks the leader for at the same time.
const READ_AT_ONCE: usize = 64;

pub async fn find(call: &Call, payment_id: String, direction: PaymentDirection) -> Result<Option<v1::Payment>, Status> {
    let request = v1::GetPaymentRequest { payment_id, direction: direction.into(), ..Default::default() };
    match ask!(call.quickly(), get_payment, request).await {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// An outbound payment. If it has failed or is unknown, no earlier call can pay it any more.
pub async fn outcome(call: &Call, payment_id: String) -> Result<Option<v1::Payment>, Status> {
    match call.payment(v1::GetPaymentRequest { payment_id, direction: Outbound.into(), ..Default::default() }).await {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Whether a payment that has just ended needs [`add_routes`].
pub fn needs_routes(ended: &v1::Payment) -> bool {
    // A read would add only failed attempts, which a payment without a fee seldom has: its payee is nearly always a peer.
    ended.fee_msat != Some(0) || !has_routes(ended)
}

/// Adds the routes to a payment that has just ended. The node records a route only when its HTLC has gone, a round trip
/// after the preimage, so this waits for it. The outcome must not depend on that: after an error or a timeout, it gives up.
pub async fn add_routes(call: &Call, ended: &mut v1::Payment) {
    const FIRST_PAUSE: Duration = Duration::from_millis(5);
    const LONGEST_PAUSE: Duration = Duration::from_millis(50);
    let read = async {
        let mut pause = FIRST_PAUSE;
        while let Ok(Some(whole)) = find(call, ended.payment_id.clone(), Outbound).await {
            ended.parts = whole.parts;
            if has_routes(ended) {
                return;
            }
            sleep(pause).await;
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    };
    let _ = timeout(10 * POLL, read).await;
}

fn has_routes(payment: &v1::Payment) -> bool {
    let arrived_msat: i64 = payment.parts.iter().filter(|part| part.succeeded).map(|part| part.amount_msat).sum();
    payment.status() != PaymentStatus::Succeeded || Some(arrived_msat) >= payment.amount_msat
}

/// The payment that an event is about, as it was then, if it has this direction.
pub fn about(entry: &Entry, direction: PaymentDirection) -> Option<&v1::Payment> {
    match &entry.event.subject {
        Some(Subject::Payment(payment)) if payment.direction() == direction => Some(payment),
        _ => None,
    }
}

/// The payment of an event with its invoice, as it was then or later. All streams share it, so check the scope first.
pub async fn whole<'a>(call: &Call, entry: &'a Entry) -> Result<&'a v1::Payment, Status> {
    let lost = || Status::unavailable("the node has lost a payment of its event log: subscribe again");
    let Some(Subject::Payment(then)) = &entry.event.subject else { return Err(lost()) };
    let read = || async { find(&call.for_all(), then.payment_id.clone(), then.direction()).await?.ok_or_else(lost) };
    entry.payment.get_or_try_init(read).await
}

/// Fetches the payments of the wanted events concurrently, so that [`whole`] has them. A busy node makes events faster than
/// it answers one lookup after another.
pub async fn read_ahead(call: &Call, entries: &[Arc<Entry>], is_wanted: impl Fn(&Entry) -> bool) -> Result<(), Status> {
    let reads: Vec<_> = entries.iter().filter(|entry| is_wanted(entry)).map(|entry| whole(call, entry)).collect();
    stream::iter(reads).buffer_unordered(READ_AT_ONCE).try_collect::<Vec<_>>().await.map(drop)
}

pub async fn track(call: Call, request: routerrpc::TrackPaymentRequest, answers: Answers) -> Result<(), Status> {
    let hash = convert::hash("payment_hash", &request.payment_hash)?;
    let mut events = call.gateway.feed.follow_payment(&hash, Outbound).await?;
    let mut wants_pending = !request.no_inflight_updates;
    let mut was_pending = false;
    loop {
        let mut own = outcome(&call, hash.clone()).await?;
        if was_pending
            && let Some(paid) = own.as_mut().filter(|own| own.status() == PaymentStatus::Succeeded)
            && needs_routes(paid)
        {
            add_routes(&call, paid).await;
        }
        let earlier = of_earlier_node(&call, &hash, own.as_ref()).await?;
        // An import has no event. Nor has the end of the doubt whether lost commits have retried a failure.
        let wait = if earlier.is_some() { POLL } else { Duration::from_secs(60) };
        let now = earlier.or(own.map(|own| payment(&own, None)));
        let now = now.ok_or_else(|| Status::not_found("payment isn't initiated"))?;
        let is_final = now.head().status() != PaymentStatus::Pending;
        if is_final || std::mem::take(&mut wants_pending) {
            answers.send(&now).await;
        }
        if is_final {
            return Ok(());
        }
        was_pending = true;
        timeout(wait, events.changed()).await.unwrap_or(Ok(()))?;
    }
}

pub async fn track_all(call: Call, request: routerrpc::TrackPaymentsRequest, answers: Answers) -> Result<(), Status> {
    let is_wanted = |entry: &Entry| {
        about(entry, Outbound).is_some_and(|then| match then.status() {
            PaymentStatus::Pending => !request.no_inflight_updates,
            // One that failed at once has two events.
            _ => entry.event.kind() != v1::EventKind::PaymentCreated,
        })
    };
    let mut events = call.gateway.feed.subscribe().await?;
    loop {
        let entries = call.visible(events.next().await?).await?;
        for burst in bursts(&entries) {
            read_ahead(&call, burst, is_wanted).await?;
            let (mut updates, mut retries) = (Vec::new(), Vec::new());
            for entry in burst.iter().filter(|entry| is_wanted(entry)) {
                let Some(then) = about(entry, Outbound) else { continue };
                let v1::Payment { invoice, parts, .. } = whole(&call, entry).await?.clone();
                updates.push(payment(&v1::Payment { invoice, parts, ..then.clone() }, None));
                retries.push(call.gateway.retry_of(&entry.event));
            }
            call.pay_for(burst).await;
            for (retry, update) in join_all(retries).await.into_iter().zip(updates) {
                if retry.is_none() {
                    answers.send(&update).await;
                }
            }
        }
    }
}

pub async fn list(call: Call, request: lnrpc::ListPaymentsRequest) -> Result<lnrpc::ListPaymentsResponse, Status> {
    if request.include_incomplete {
        call.fence_payments().await?;
    }
    let page = Page {
        statuses: if request.include_incomplete { &[PaymentStatus::Unspecified] } else { &[PaymentStatus::Succeeded] },
        index_offset: request.index_offset,
        length: if request.max_payments == 0 { 5000 } else { request.max_payments },
        reversed: request.reversed,
        created: [request.creation_date_start, request.creation_date_end],
        include_parts: !request.omit_hops,
    };
    let payments = page.read(&call, |_| true, |own| confirmed(&call, own)).await?;
    let [first_index_offset, last_index_offset] = ends(&payments);
    let total_num_payments = if request.count_total_payments { count(&call).await? } else { 0 };
    Ok(lnrpc::ListPaymentsResponse { payments, first_index_offset, last_index_offset, total_num_payments })
}

/// As with LND, no filter applies.
async fn count(call: &Call) -> Result<u64, Status> {
    let request =
        v1::ListPaymentsRequest { page_size: 1, direction: Outbound.into(), include_count: true, ..Default::default() };
    let own = ask!(call, list_payments, request).await?.count;
    let earlier = imported::ask::<lnrpc::Payment>(call, v1::FindImportedRequest::default()).await?.payment_count;
    Ok(unsigned(own.saturating_add(earlier)))
}

async fn confirmed(call: &Call, page: Vec<v1::Payment>) -> Result<Vec<lnrpc::Payment>, Status> {
    call.confirm_failures(&page).await?;
    let show = |mut listed: v1::Payment| {
        // The list shows a pending payment with one attempt that has the sums.
        if listed.status() == PaymentStatus::Pending {
            listed.parts.clear();
        }
        payment(&listed, None)
    };
    Ok(page.into_iter().map(show).collect())
}

/// The payment of the earlier node, unless the node's `own` attempt says more about the hash.
pub async fn of_earlier_node(
    call: &Call,
    hash: &str,
    own: Option<&v1::Payment>,
) -> Result<Option<lnrpc::Payment>, Status> {
    if own.is_some_and(|own| own.status() != PaymentStatus::Failed) {
        return Ok(None);
    }
    let earlier = imported::by_hash::<lnrpc::Payment>(call, hash).await?;
    Ok(earlier.filter(|earlier| own.is_none() || earlier.head().status() != PaymentStatus::Failed))
}

/// `payee` is for a payment without an invoice, if the caller knows it.
pub fn payment(payment: &v1::Payment, payee: Option<&str>) -> lnrpc::Payment {
    use lnrpc::payment::PaymentStatus::{Failed, InFlight, Succeeded};
    let (status, failure_reason) = match (payment.status(), payment.failure_reason()) {
        (PaymentStatus::Succeeded, _) => (Succeeded, PaymentFailureReason::FailureReasonNone),
        (PaymentStatus::Failed, _) if matches!(payment.obstacle(), v1::Obstacle::Balance | v1::Obstacle::NoChannel) => {
            (Failed, PaymentFailureReason::FailureReasonInsufficientBalance)
        }
        (PaymentStatus::Failed, v1::FailureReason::NoRoute) => (Failed, PaymentFailureReason::FailureReasonNoRoute),
        (PaymentStatus::Failed, v1::FailureReason::Timeout) => (Failed, PaymentFailureReason::FailureReasonTimeout),
        (PaymentStatus::Failed, v1::FailureReason::Rejected) => {
            (Failed, PaymentFailureReason::FailureReasonIncorrectPaymentDetails)
        }
        (PaymentStatus::Failed, _) => (Failed, PaymentFailureReason::FailureReasonError),
        _ => (InFlight, PaymentFailureReason::FailureReasonNone),
    };
    let (value_msat, fee_msat) = (payment.amount_msat.unwrap_or(0), payment.fee_msat.unwrap_or(0));
    let or_zeros = |hex: &str| format!("{hex:0>64}");
    let is_bolt11 = payment.kind() == v1::PaymentKind::Bolt11;
    lnrpc::Payment {
        payment_hash: or_zeros(&payment.payment_hash),
        payment_preimage: or_zeros(&payment.preimage),
        payment_request: if is_bolt11 { payment.invoice.clone() } else { String::new() },
        value: value_msat / 1000,
        value_sat: value_msat / 1000,
        value_msat,
        fee: fee_msat / 1000,
        fee_sat: fee_msat / 1000,
        fee_msat,
        creation_date: seconds(payment.create_time),
        creation_time_ns: nanoseconds(payment.create_time),
        status: status.into(),
        failure_reason: failure_reason.into(),
        htlcs: attempts(payment, payee),
        payment_index: unsigned(payment.sequence),
    }
}
