//! Converts payments, invoices, forwards and offers between LDK's events, the store's rows and the API's messages.

use std::{str::FromStr, time::Duration};

use bitcoin::hashes::{Hash, HashEngine, sha256};
use holdfast_gossip::scid;
use holdfast_model::{
    Direction, ForwardFilter, ForwardRow, ForwardTotals, OfferRow, PartHop, PartRow, PaymentChange, PaymentKind,
    PaymentPart, PaymentRow, PaymentStatus, Reader,
};
use holdfast_proto::{
    error::Error,
    node::{
        Word, count, duration, signed, timestamp,
        v1::{self, FailureReason},
    },
};
use holdfast_requests::{calls::parse, clock::unix_now};
use holdfast_routing::{
    Obstacle,
    failure::{self, Failure},
    part_identity,
};
use lightning::{
    events::{ClaimedHTLC, PathFailure, PaymentFailureReason, PaymentPurpose},
    ln::channelmanager::PaymentId,
    routing::router::Path,
    types::payment::PaymentHash,
};
use lightning_invoice::SignedRawBolt11Invoice;

use super::expiry;
use crate::routes::obstacle_message;

/// Describes a sent payment that [lost commits](holdfast_requests::restore) may have paid, although it has no row or a failed one.
pub fn undecided_message(hash: [u8; 32], row: Option<PaymentRow>) -> v1::Payment {
    match row {
        Some(row) => {
            payment_message(PaymentRow { status: PaymentStatus::Pending, failure: None, obstacle: None, ..row })
        }
        None => v1::Payment {
            payment_id: hex::encode(hash),
            payment_hash: hex::encode(hash),
            direction: v1::PaymentDirection::Outbound.into(),
            status: v1::PaymentStatus::Pending.into(),
            ..Default::default()
        },
    }
}

/// An outbound HTLC that has ended.
pub(crate) struct EndedPart<'a> {
    pub payment_id: [u8; 32],
    pub path: &'a Path,
    /// As LDK reports them, in steps of 100 ms.
    pub hold_times: &'a [u32],
    pub failure: Option<String>,
    pub failed_channel: Option<u64>,
    pub reported: Option<Failure>,
}

pub(crate) fn outbound_part(part_id: [u8; 32], ended: EndedPart<'_>) -> PaymentPart {
    let EndedPart { payment_id, path, hold_times, failure, failed_channel, reported } = ended;
    let mut hops = hops(path);
    if let Some(reported) = reported
        && let Some(hop) = hops.get_mut(reported.hop)
    {
        hop.failure_code = Some(reported.code);
    }
    PaymentPart {
        part_id,
        payment_id,
        direction: Direction::Outbound,
        failure,
        channel: path.hops.first().map(|hop| scid::format(hop.short_channel_id)),
        hops,
        amount_msat: path.final_value_msat(),
        fee_msat: path.fee_msat(),
        held_ms: hold_times.first().map(|held| u64::from(*held) * 100),
        failed_channel: failed_channel.map(scid::format),
    }
}

pub(super) fn inbound(payment_hash: PaymentHash, purpose: &PaymentPurpose, status: PaymentStatus) -> PaymentChange {
    let mut change = PaymentChange::of_hash(payment_hash.0, Direction::Inbound, kind_of(purpose), status);
    if let PaymentPurpose::Bolt12OfferPayment { payment_context, .. } = purpose {
        change.offer_id = Some(payment_context.offer_id.0);
        change.payer_note = payment_context.invoice_request.payer_note_truncated.as_ref().map(|note| note.0.clone());
    }
    change
}

fn kind_of(purpose: &PaymentPurpose) -> PaymentKind {
    match purpose {
        PaymentPurpose::SpontaneousPayment(_) => PaymentKind::Keysend,
        PaymentPurpose::Bolt11InvoicePayment { .. } => PaymentKind::Bolt11,
        PaymentPurpose::Bolt12OfferPayment { .. } => PaymentKind::Offer,
        PaymentPurpose::Bolt12RefundPayment { .. } => PaymentKind::Refund,
    }
}

/// An HTLC that we claimed.
fn inbound_part(part_id: [u8; 32], payment_id: [u8; 32], htlc: &ClaimedHTLC) -> PaymentPart {
    PaymentPart {
        part_id,
        payment_id,
        direction: Direction::Inbound,
        failure: None,
        channel: Some(htlc.channel_id.to_string()),
        hops: Vec::new(),
        amount_msat: htlc.value_msat,
        fee_msat: 0,
        held_ms: None,
        failed_channel: None,
    }
}

/// The HTLCs of a received payment. They get the same names when LDK repeats the event. `payment_id` distinguishes
/// payments with the same hash. LDK has none for payments that it claimed before version 0.1.
pub(crate) fn inbound_parts(
    hash: PaymentHash,
    payment_id: Option<PaymentId>,
    htlcs: &[ClaimedHTLC],
) -> Vec<PaymentPart> {
    let mut htlcs: Vec<_> = htlcs.iter().collect();
    htlcs.sort_by_key(|htlc| (htlc.channel_id.0, htlc.value_msat, htlc.cltv_expiry));
    let payment = payment_id.map_or(hash.0, |id| id.0);
    let name = |number: usize, htlc: &ClaimedHTLC| {
        let mut engine = sha256::Hash::engine();
        engine.input(b"a part of a received payment");
        engine.input(&payment);
        engine.input(&(number as u64).to_be_bytes());
        engine.input(&htlc.channel_id.0);
        engine.input(&htlc.value_msat.to_be_bytes());
        engine.input(&htlc.cltv_expiry.to_be_bytes());
        sha256::Hash::from_engine(engine).to_byte_array()
    };
    htlcs.iter().enumerate().map(|(number, htlc)| inbound_part(name(number, htlc), hash.0, htlc)).collect()
}

/// The name of an outbound HTLC that succeeded. LDK reports it again after a restart if its channel has closed, so the name
/// depends only on the content. The sender gives no two HTLCs of one payment the same [identity](part_identity).
pub(crate) fn succeeded_part_id(payment_id: [u8; 32], path: &Path) -> [u8; 32] {
    let mut engine = sha256::Hash::engine();
    engine.input(b"a part of a payment that succeeded");
    engine.input(&payment_id);
    engine.input(&part_identity(path));
    sha256::Hash::from_engine(engine).to_byte_array()
}

/// The reason why a part failed, as its row stores it.
pub(crate) fn path_failure(failure: &PathFailure, by_payee: bool) -> String {
    let reason = match failure {
        PathFailure::InitialSend { err } => {
            tracing::info!(?err, "an HTLC could not leave the node");
            FailureReason::NotSent
        }
        PathFailure::OnPath { .. } if by_payee => FailureReason::Rejected,
        PathFailure::OnPath { .. } => FailureReason::NotForwarded,
    };
    reason.word()
}

/// The reason why LDK has given a payment up.
pub(crate) fn payment_failure(reason: Option<PaymentFailureReason>, had_invoice: bool) -> FailureReason {
    match reason {
        // The node abandons payments whose payee sent no invoice in time, and those whose invoice the signer refuses.
        Some(PaymentFailureReason::UserAbandoned) if had_invoice => FailureReason::Refused,
        Some(PaymentFailureReason::UserAbandoned | PaymentFailureReason::InvoiceRequestExpired) => {
            FailureReason::NoInvoice
        }
        Some(PaymentFailureReason::RecipientRejected | PaymentFailureReason::InvoiceRequestRejected) => {
            FailureReason::Rejected
        }
        Some(PaymentFailureReason::RetriesExhausted) => FailureReason::Timeout,
        Some(PaymentFailureReason::PaymentExpired) => FailureReason::InvoiceExpired,
        Some(PaymentFailureReason::RouteNotFound) => FailureReason::NoRoute,
        _ => FailureReason::Other,
    }
}

/// Reads a stored reason. Rows of older releases contain LDK's own text.
fn failure_reason(stored: Option<&str>) -> i32 {
    stored
        .map_or(FailureReason::Unspecified, |word| FailureReason::from_word(word).unwrap_or(FailureReason::Other))
        .into()
}

/// The hops of a path, each with its own fee. The last hop of a path that is not blinded is the payee, and takes none.
pub fn hops(path: &Path) -> Vec<PartHop> {
    let last = path.hops.len().saturating_sub(1);
    let is_payee = |index| path.blinded_tail.is_none() && index == last;
    path.hops
        .iter()
        .enumerate()
        .map(|(index, hop)| PartHop {
            node_id: hop.pubkey.serialize(),
            channel: scid::format(hop.short_channel_id),
            fee_msat: if is_payee(index) { 0 } else { hop.fee_msat },
            failure_code: None,
        })
        .collect()
}

/// Converts a payment's row into the API's message, without the payment's parts.
pub fn payment_message(mut row: PaymentRow) -> v1::Payment {
    // Anyone who reads a refund can claim its money, and an invoice for it repeats its fields.
    if row.kind == PaymentKind::Refund && row.status != PaymentStatus::Succeeded {
        (row.offer, row.invoice) = (None, None);
    }
    // The preimage is the proof of payment.
    let preimage_released = row.is_uncollected();
    if preimage_released {
        (row.preimage, row.cancel_height) = (None, None);
    }
    let direction = match row.direction {
        Direction::Inbound => v1::PaymentDirection::Inbound,
        Direction::Outbound => v1::PaymentDirection::Outbound,
    };
    let status = match row.status {
        PaymentStatus::Pending => v1::PaymentStatus::Pending,
        PaymentStatus::Held => v1::PaymentStatus::Held,
        PaymentStatus::Succeeded => v1::PaymentStatus::Succeeded,
        PaymentStatus::Failed => v1::PaymentStatus::Failed,
    };
    let kind = match row.kind {
        PaymentKind::Bolt11 => v1::PaymentKind::Bolt11,
        PaymentKind::Keysend => v1::PaymentKind::Keysend,
        PaymentKind::Offer => v1::PaymentKind::Offer,
        PaymentKind::Refund => v1::PaymentKind::Refund,
    };
    // One column stores both.
    let (offer, refund) = match row.kind {
        PaymentKind::Refund => (None, row.offer),
        _ => (row.offer, None),
    };
    let is_held = row.status == PaymentStatus::Held;
    let stored = row.obstacle.unwrap_or_default();
    let obstacle: Option<Obstacle> = serde_json::from_str(&stored).ok();
    let refusal: Option<String> = serde_json::from_str(&stored).ok();
    v1::Payment {
        payment_id: hex::encode(row.payment_id),
        payment_hash: row.payment_hash.map(hex::encode).unwrap_or_default(),
        direction: direction.into(),
        kind: kind.into(),
        status: status.into(),
        failure_reason: failure_reason(row.failure.as_deref()),
        obstacle: obstacle.map(obstacle_message).unwrap_or_default().into(),
        advice: obstacle.map(|obstacle| obstacle.to_string()).or(refusal).unwrap_or_default(),
        amount_msat: row.amount_msat.map(signed),
        fee_msat: row.fee_msat.map(signed),
        preimage: row.preimage.map(hex::encode).unwrap_or_default(),
        invoice: row.invoice.unwrap_or_default(),
        offer: offer.unwrap_or_default(),
        refund: refund.unwrap_or_default(),
        payer_note: row.payer_note.unwrap_or_default(),
        metadata: row.metadata.map(hex::encode).unwrap_or_default(),
        label: row.label.unwrap_or_default(),
        cancel_height: row.cancel_height.filter(|_| is_held).and_then(|height| height.try_into().ok()),
        create_time: Some(timestamp(row.created_ms)),
        update_time: Some(timestamp(row.updated_ms)),
        sequence: signed(row.sequence),
        parts: Vec::new(),
        settle_sequence: row.settle_sequence.map_or(0, signed),
        awaits_receipt: row.awaits_receipt,
        custom_records: row.custom_records,
        expired: false,
        arrival_height: row.heights.map(|[arrival, _]| count(arrival)),
        deadline_height: row.heights.map(|[_, deadline]| count(deadline)),
        idempotency_key: String::new(),
        preimage_released,
    }
}

/// Like [`payment_message`], and tells whether its invoice has expired.
pub fn current_payment_message(row: PaymentRow, expired: &expiry::Expired) -> v1::Payment {
    let expired = expired.covers_row(&row);
    v1::Payment { expired, ..payment_message(row) }
}

pub fn part_message(row: PartRow) -> v1::PaymentPart {
    // For an outbound part, the column only repeats the channel of the first hop.
    let channel_id = row.channel.filter(|_| row.hops.is_empty()).unwrap_or_default();
    let reported = row.hops.iter().find_map(|hop| Some((hop.node_id, hop.failure_code?)));
    v1::PaymentPart {
        failed_node_id: reported.map(|(node_id, _)| hex::encode(node_id)).unwrap_or_default(),
        failure_code: reported.map(|(_, code)| code.into()),
        failure_name: reported.map(|(_, code)| failure::name(code)).unwrap_or_default(),
        succeeded: row.succeeded,
        channel_id,
        hops: row.hops.into_iter().map(hop_message).collect(),
        amount_msat: signed(row.amount_msat),
        fee_msat: signed(row.fee_msat),
        hold_time: row.held_ms.map(|ms| duration(Duration::from_millis(ms))),
        failure_reason: failure_reason(row.failure.as_deref()),
        failed_short_channel_id: row.failed_channel.unwrap_or_default(),
        end_time: Some(timestamp(row.ended_ms)),
    }
}

/// A part whose preimage has come, but whose HTLC is still in its channel.
pub(crate) fn arrived_part(path: &Path, end_time: Option<prost_types::Timestamp>) -> v1::PaymentPart {
    v1::PaymentPart {
        succeeded: true,
        hops: hops(path).into_iter().map(hop_message).collect(),
        amount_msat: signed(path.final_value_msat()),
        fee_msat: signed(path.fee_msat()),
        end_time,
        ..Default::default()
    }
}

pub(crate) fn hop_message(hop: PartHop) -> v1::PaymentHop {
    v1::PaymentHop { node_id: hex::encode(hop.node_id), short_channel_id: hop.channel, fee_msat: signed(hop.fee_msat) }
}

/// The invoice that an inbound BOLT 11 payment began with.
pub fn invoice_message(row: PaymentRow, expired: &expiry::Expired) -> Result<v1::Invoice, Error> {
    let Some(text) = &row.invoice else { return Ok(invoice_without_text(row)) };
    // `Bolt11Invoice` would verify the signature again.
    let invoice = SignedRawBolt11Invoice::from_str(text)
        .map_err(|e| Error::Internal(format!("a stored invoice does not parse: {e}")))?;
    Ok(parsed_invoice_message(row, &invoice, expired))
}

/// Like [`invoice_message`], for a caller that has the row's invoice already.
pub(crate) fn parsed_invoice_message(
    row: PaymentRow,
    invoice: &SignedRawBolt11Invoice,
    expired: &expiry::Expired,
) -> v1::Invoice {
    let can_expire = !row.is_uncollected();
    let expires_s = expiry::expires_s(invoice);
    let state = match row.status {
        PaymentStatus::Pending if can_expire && expired.covers(row.sequence, expires_s) => v1::InvoiceState::Expired,
        PaymentStatus::Pending => v1::InvoiceState::Open,
        PaymentStatus::Held => v1::InvoiceState::Held,
        PaymentStatus::Succeeded => v1::InvoiceState::Paid,
        PaymentStatus::Failed if row.failure == Some(FailureReason::InvoiceExpired.word()) => v1::InvoiceState::Expired,
        PaymentStatus::Failed => v1::InvoiceState::Cancelled,
    };
    let received = matches!(state, v1::InvoiceState::Held | v1::InvoiceState::Paid);
    let (made, expires) = (invoice.data.timestamp.as_duration_since_epoch(), Duration::from_secs(expires_s));
    let description = invoice.description().map(|text| text.as_inner().0.clone()).unwrap_or_default();
    let description_hash = invoice.description_hash().map(|hash| hash.0.to_string()).unwrap_or_default();
    v1::Invoice {
        payment_hash: invoice.payment_hash().map(|hash| hash.0.to_string()).unwrap_or_default(),
        state: state.into(),
        amount_msat: invoice.amount_pico_btc().map(|pico| signed(pico / 10)),
        received_msat: row.amount_msat.filter(|_| received).map(signed),
        description,
        description_hash,
        label: row.label.unwrap_or_default(),
        create_time: Some(moment(made)),
        expire_time: Some(moment(expires)),
        sequence: signed(row.sequence),
        invoice: row.invoice.unwrap_or_default(),
    }
}

/// An invoice that was paid after the database had lost it. Only its payment is known.
fn invoice_without_text(row: PaymentRow) -> v1::Invoice {
    let state = match row.status {
        PaymentStatus::Pending => v1::InvoiceState::Unspecified,
        PaymentStatus::Held => v1::InvoiceState::Held,
        PaymentStatus::Succeeded => v1::InvoiceState::Paid,
        PaymentStatus::Failed => v1::InvoiceState::Cancelled,
    };
    v1::Invoice {
        payment_hash: hex::encode(row.payment_id),
        state: state.into(),
        received_msat: row.amount_msat.map(signed),
        label: row.label.unwrap_or_default(),
        create_time: Some(timestamp(row.created_ms)),
        sequence: signed(row.sequence),
        ..Default::default()
    }
}

/// A time since the Unix epoch.
pub fn moment(since_epoch: Duration) -> prost_types::Timestamp {
    timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// A page of forwards. `limit` and `before` say which one.
pub async fn forwards(
    reader: &dyn Reader,
    request: &v1::ListForwardsRequest,
    limit: u32,
    before: Option<u64>,
) -> Result<v1::ListForwardsResponse, Error> {
    let channel = match request.channel_id.as_str() {
        "" => None,
        id => Some(parse::hash("channel_id", id)?),
    };
    let (since_ms, until_ms) = (parse::time("since", request.since)?, parse::time("until", request.until)?);
    let from_oldest = request.from_oldest.map(u64::try_from).transpose();
    let from_oldest = from_oldest.map_err(|_| Error::misuse("from_oldest", "must not be negative"))?;
    let ids = |field, ids: &[String]| ids.iter().map(|id| parse::hash(field, id)).collect::<Result<Vec<_>, _>>();
    let incoming = &ids("incoming_channel_ids", &request.incoming_channel_ids)?;
    let outgoing = &ids("outgoing_channel_ids", &request.outgoing_channel_ids)?;
    let filter = ForwardFilter { since_ms, until_ms, channel, incoming, outgoing, from_oldest };
    let totals = match request.include_totals {
        true => {
            // There may be many millions, so the default covers only the last day.
            let end_ms = until_ms.unwrap_or_else(|| unix_now() * 1000);
            let since_ms = since_ms.unwrap_or_else(|| end_ms.saturating_sub(DAY_MS));
            let sum = reader.forward_totals(ForwardFilter { since_ms: Some(since_ms), ..filter }).await?;
            let ForwardTotals { count, amount_msat, fee_msat } = sum;
            Some(v1::ForwardTotals {
                forward_count: signed(count),
                amount_msat: signed(amount_msat),
                fee_msat: signed(fee_msat),
                since: Some(timestamp(since_ms)),
            })
        }
        false => None,
    };
    // With `since`, the totals cover all that a page could list.
    let is_empty = since_ms.is_some() && totals.as_ref().is_some_and(|sum| sum.forward_count == 0);
    let rows =
        if is_empty || request.omit_forwards { Vec::new() } else { reader.forwards(limit, before, filter).await? };
    let forwards = rows.into_iter().map(forward_message).collect();
    Ok(v1::ListForwardsResponse { forwards, totals, oldest_first: from_oldest.is_some(), ..Default::default() })
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn forward_message(row: ForwardRow) -> v1::Forward {
    v1::Forward {
        sequence: signed(row.sequence),
        settle_time: Some(timestamp(row.at_ms)),
        incoming_channel_id: hex::encode(row.incoming_channel),
        outgoing_channel_id: hex::encode(row.outgoing_channel),
        amount_msat: row.amount_msat.map(signed),
        fee_msat: row.fee_msat.map(signed),
    }
}

pub fn offer_message(row: OfferRow) -> v1::Offer {
    v1::Offer {
        offer_id: hex::encode(row.offer_id),
        offer: row.offer,
        amount_msat: row.amount_msat.map(signed),
        description: row.description,
        label: row.label.unwrap_or_default(),
        create_time: Some(timestamp(row.created_ms)),
        expire_time: row.expires_ms.map(timestamp),
        disable_time: row.disabled_ms.map(timestamp),
        sequence: signed(row.sequence),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bitcoin::secp256k1::{PublicKey, Secp256k1, SecretKey};
    use lightning::{
        ln::types::ChannelId,
        routing::router::RouteHop,
        types::{
            features::{ChannelFeatures, NodeFeatures},
            payment::PaymentSecret,
        },
    };
    use lightning_invoice::{Currency, InvoiceBuilder};

    use super::*;

    fn htlc(channel: u8, value_msat: u64, cltv_expiry: u32) -> ClaimedHTLC {
        ClaimedHTLC {
            counterparty_node_id: None,
            channel_id: ChannelId([channel; 32]),
            user_channel_id: 0,
            cltv_expiry,
            value_msat,
            counterparty_skimmed_fee_msat: 0,
        }
    }

    const HASH: PaymentHash = PaymentHash([9; 32]);

    fn names(payment: u8, htlcs: &[ClaimedHTLC]) -> BTreeSet<[u8; 32]> {
        inbound_parts(HASH, Some(PaymentId([payment; 32])), htlcs).into_iter().map(|part| part.part_id).collect()
    }

    fn paid_row() -> PaymentRow {
        PaymentRow {
            payment_id: HASH.0,
            payment_hash: Some(HASH.0),
            direction: Direction::Inbound,
            kind: PaymentKind::Bolt11,
            status: PaymentStatus::Succeeded,
            amount_msat: Some(5000),
            fee_msat: None,
            preimage: None,
            failure: None,
            obstacle: None,
            invoice: None,
            offer: None,
            label: None,
            metadata: None,
            payer_note: None,
            cancel_height: None,
            created_ms: 1_700_000_000_000,
            updated_ms: 1_700_000_000_000,
            sequence: 7,
            settle_sequence: None,
            awaits_receipt: false,
            sealed_preimage: None,
            custom_records: Default::default(),
            heights: None,
        }
    }

    #[test]
    fn a_claimed_invoice_is_unpaid_and_never_expires() {
        let key = SecretKey::from_slice(&[1; 32]).unwrap();
        let invoice = InvoiceBuilder::new(Currency::Regtest)
            .description(String::new())
            .payment_hash(sha256::Hash::from_byte_array(HASH.0))
            .payment_secret(PaymentSecret([2; 32]))
            .duration_since_epoch(Duration::from_secs(1_700_000_000))
            .min_final_cltv_expiry_delta(144)
            .build_signed(|message| Secp256k1::new().sign_ecdsa_recoverable(message, &key));
        let invoice = Some(invoice.unwrap().to_string());
        let open = PaymentRow { status: PaymentStatus::Pending, invoice, ..paid_row() };
        let claimed = PaymentRow { preimage: Some([3; 32]), ..open.clone() };
        let expired = expiry::Expired::through(1_800_000_000);

        let states = [&open, &claimed].map(|row| invoice_message(row.clone(), &expired).unwrap().state());
        assert_eq!(states, [v1::InvoiceState::Expired, v1::InvoiceState::Open]);
        let [open, claimed] = [open, claimed].map(|row| current_payment_message(row, &expired));
        assert!(open.expired && !open.preimage_released, "{open:?}");
        assert!(!claimed.expired && claimed.preimage_released && claimed.preimage.is_empty(), "{claimed:?}");
    }

    /// After a restore from a backup, somebody may pay an invoice that is newer than the backup.
    #[test]
    fn an_invoice_that_the_database_lost_is_listed_with_what_its_payment_tells() {
        let row = paid_row();
        let invoice = invoice_message(row.clone(), &Default::default()).unwrap();
        assert_eq!((invoice.state(), invoice.received_msat), (v1::InvoiceState::Paid, Some(5000)));
        assert_eq!((invoice.payment_hash.as_str(), invoice.sequence), (hex::encode(HASH.0).as_str(), 7));
        assert!(invoice_message(PaymentRow { invoice: Some("lnbc1".into()), ..row }, &Default::default()).is_err());
    }

    /// After an upgrade, LDK may repeat an event that the release before has booked.
    #[test]
    fn a_sent_part_has_the_name_that_version_0_7_gave_it() {
        let hop = RouteHop {
            pubkey: PublicKey::from_slice(&[2; 33]).unwrap(),
            node_features: NodeFeatures::empty(),
            short_channel_id: 7,
            channel_features: ChannelFeatures::empty(),
            fee_msat: 5000,
            cltv_expiry_delta: 80,
            maybe_announced_channel: true,
        };
        let name = succeeded_part_id(HASH.0, &Path { hops: vec![hop], blinded_tail: None });
        assert_eq!(hex::encode(name), "928e966f1a0cc1afeae8e406fd5c59d9a72c385427de53bb875f2d96281d8ef8");
    }

    #[test]
    fn parts_keep_their_names_in_any_order_and_equal_ones_are_told_apart() {
        let (a, b) = (|| htlc(1, 5, 700), || htlc(2, 5, 700));
        let first = names(1, &[a(), b(), a()]);
        assert_eq!(first.len(), 3);
        assert_eq!(first, names(1, &[a(), a(), b()]));
        // A second payment with identical HTLCs has other parts.
        assert!(first.is_disjoint(&names(2, &[a(), b(), a()])));
    }
}
