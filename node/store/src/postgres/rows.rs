//! Turns a batch into the parameters of `holdfast.commit_batch`.

use std::collections::{BTreeMap, HashMap};

use holdfast_model::{
    Batch, Deposit, DepositStanding, Direction, Effect, KeyKind, KvKey, KvWrite, MonitorKey, MonitorWrite,
    PaymentChange, PaymentKind, PaymentPart, PaymentStatus, Receipt, storable, to_bigint,
};
use holdfast_proto::node::Word;
use serde_json::{Value, json};

use super::text::text;

/// In bytes.
const LONGEST_REASON: usize = 1024;

/// Columns for Postgres's `unnest`. Each monitor and each key appears once, with the net result of the batch's writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Rows<'a> {
    pub full_channels: Vec<&'a [u8]>,
    pub full_update_ids: Vec<i64>,
    pub full_bytes: Vec<&'a [u8]>,
    pub update_channels: Vec<&'a [u8]>,
    pub update_ids: Vec<i64>,
    pub update_bytes: Vec<&'a [u8]>,
    pub archived_channels: Vec<&'a [u8]>,
    pub kv_primaries: Vec<&'a str>,
    pub kv_secondaries: Vec<&'a str>,
    pub kv_keys: Vec<&'a str>,
    pub kv_values: Vec<Option<&'a [u8]>>,
    pub effects: Option<Value>,
}

impl<'a> Rows<'a> {
    /// Fails if a value does not fit its column.
    pub fn of(batch: &'a Batch) -> Result<Self, String> {
        let mut rows = Self::default();
        for (key, net) in net_monitors(&batch.monitors) {
            if let Some((update_id, bytes)) = net.full {
                rows.full_channels.push(&key.0);
                // Only monitors closed before LDK 0.1 have larger numbers, and these get no more updates.
                rows.full_update_ids.push(i64::try_from(update_id).unwrap_or(i64::MAX));
                rows.full_bytes.push(bytes);
            }
            for (update_id, bytes) in net.updates {
                rows.update_channels.push(&key.0);
                rows.update_ids.push(to_bigint("monitor update", update_id)?);
                rows.update_bytes.push(bytes);
            }
            if net.archived {
                rows.archived_channels.push(&key.0);
            }
        }
        let mut last: HashMap<&KvKey, Option<&[u8]>> = HashMap::new();
        for write in &batch.kv {
            match write {
                KvWrite::Put { key, value } => last.insert(key, Some(value)),
                KvWrite::Remove { key } => last.insert(key, None),
            };
        }
        for (KvKey { primary, secondary, key }, value) in last {
            for part in [primary, secondary, key] {
                if part.contains('\0') {
                    return Err(format!("a key contains NUL, which Postgres cannot store: {part:?}"));
                }
            }
            rows.kv_primaries.push(primary);
            rows.kv_secondaries.push(secondary);
            rows.kv_keys.push(key);
            rows.kv_values.push(value);
        }
        if !batch.effects.is_empty() {
            batch.effects.iter().try_for_each(storable)?;
            rows.effects = Some(batch.effects.iter().map(effect).collect());
        }
        Ok(rows)
    }
}

/// The net result of a batch's writes to one monitor.
#[derive(Debug, Default, PartialEq, Eq)]
struct NetMonitor<'a> {
    full: Option<(u64, &'a [u8])>,
    updates: BTreeMap<u64, &'a [u8]>,
    archived: bool,
}

fn net_monitors(writes: &[MonitorWrite]) -> BTreeMap<&MonitorKey, NetMonitor<'_>> {
    let mut net: BTreeMap<&MonitorKey, NetMonitor<'_>> = BTreeMap::new();
    for write in writes {
        match write {
            MonitorWrite::Full { key, update_id, bytes } => {
                let monitor = net.entry(key).or_default();
                monitor.full = Some((*update_id, bytes));
                monitor.updates.retain(|id, _| id > update_id);
                monitor.archived = false;
            }
            MonitorWrite::Update { key, update_id, bytes } => {
                net.entry(key).or_default().updates.insert(*update_id, bytes);
            }
            MonitorWrite::Archive { key } => net.entry(key).or_default().archived = true,
        }
    }
    net
}

fn effect(effect: &Effect) -> Value {
    match effect {
        Effect::Payment(change) => payment(change),
        Effect::PaymentPart(part) => payment_part(part),
        Effect::Receipts { receipts, announced } => json!({
            "effect": "receipts",
            "receipts": Vec::from_iter(receipts.iter().map(receipt)),
            "announced": Vec::from_iter(announced.iter().map(|hash| bytea(hash))),
        }),
        Effect::PaymentKey { key, request, payment_id, kind } => json!({
            "effect": "payment-key",
            "key": key,
            "request": bytea(request),
            "payment_id": bytea(payment_id),
            "kind": key_kind_name(*kind),
        }),
        Effect::KeyReleased { key } => json!({ "effect": "key-released", "key": key }),
        Effect::CommitsLost => json!({ "effect": "commits-lost" }),
        Effect::OfferCreated { offer_id, offer, amount_msat, description, label, expires_at_s } => json!({
            "effect": "offer-created",
            "offer_id": bytea(offer_id),
            "offer": text(offer),
            "amount_msat": amount_msat,
            "description": text(description),
            "label": label.as_deref().map(text),
            "expires_at_s": expires_at_s,
        }),
        Effect::OfferDisabled { offer_id } => json!({ "effect": "offer-disabled", "offer_id": bytea(offer_id) }),
        Effect::Forward { event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat } => json!({
            "effect": "forward",
            "event_id": bytea(event_id),
            "incoming_channel": bytea(incoming_channel),
            "outgoing_channel": bytea(outgoing_channel),
            "amount_msat": amount_msat,
            "fee_msat": fee_msat,
        }),
        Effect::ChannelPending { channel_id, user_channel_id, counterparty, funding } => json!({
            "effect": "channel-pending",
            "channel_id": bytea(channel_id),
            "user_channel_id": bytea(&user_channel_id.to_be_bytes()),
            "counterparty": bytea(counterparty),
            "funding": funding.to_string(),
        }),
        Effect::ChannelReady { channel_id, user_channel_id } => json!({
            "effect": "channel-ready",
            "channel_id": bytea(channel_id),
            "user_channel_id": bytea(&user_channel_id.to_be_bytes()),
        }),
        Effect::ChannelClosed { channel_id, user_channel_id, counterparty, reason } => json!({
            "effect": "channel-closed",
            "channel_id": bytea(channel_id),
            "user_channel_id": bytea(&user_channel_id.to_be_bytes()),
            "counterparty": counterparty.as_ref().map(|counterparty| bytea(counterparty)),
            "reason": close_reason(reason),
        }),
        Effect::PeerAdded { node_id, address } => json!({
            "effect": "peer-added",
            "node_id": bytea(node_id),
            "address": text(address),
        }),
        Effect::PeerRemoved { node_id } => json!({ "effect": "peer-removed", "node_id": bytea(node_id) }),
        Effect::Broadcast { txid, raw } => json!({
            "effect": "broadcast",
            "txid": txid.to_string(),
            "raw": bytea(raw),
        }),
        Effect::Deposit(change) => deposit(change),
        Effect::Settled(row) => json!({
            "effect": "settled",
            "txid": bytea(row.txid.as_ref()),
            "family": bytea(row.family.as_ref()),
            "place": row.place.map(|place| bytea(&place.0)),
            "parents": Vec::from_iter(row.parents.iter().map(|parent| bytea(parent.as_ref()))),
            "raw": bytea(&row.raw),
            "details": bytea(&row.details),
            "booked": row.booked.as_deref().map(bytea),
        }),
        Effect::Recalled(txid) => json!({ "effect": "recalled", "txid": bytea(txid.as_ref()) }),
        Effect::Ledger(entry) => json!({
            "effect": "ledger",
            "kind": entry.kind.word(),
            "from": entry.from.to_string(),
            "to": entry.to.to_string(),
            "amount_msat": entry.amount_msat,
            "reference": text(&entry.reference),
            "block_height": entry.block_height,
            "reversal": entry.reversal,
            "idempotency_key": entry.details.idempotency_key,
            "label": entry.details.label.as_deref().map(text),
            "rebalance": entry.details.is_rebalance,
            "txid": entry.details.txid.map(|txid| txid.to_string()),
        }),
    }
}

fn payment(change: &PaymentChange) -> Value {
    let records = change.custom_records.iter().map(|(kind, value)| (kind.to_string(), hex::encode(value)));
    let records = (!change.custom_records.is_empty()).then(|| records.collect::<Value>());
    without_nulls([
        ("effect", "payment".into()),
        ("payment_id", bytea(&change.payment_id).into()),
        ("payment_hash", change.payment_hash.as_ref().map(|hash| bytea(hash)).into()),
        ("direction", direction_name(change.direction).into()),
        ("kind", kind_name(change.kind).into()),
        ("status", status_name(change.status).into()),
        ("amount_msat", change.amount_msat.into()),
        ("fee_msat", change.fee_msat.into()),
        ("preimage", change.preimage.as_ref().map(|preimage| bytea(preimage)).into()),
        ("failure", change.failure.as_deref().map(text).into()),
        ("invoice", change.invoice.as_deref().map(text).into()),
        ("offer", change.offer.as_deref().map(text).into()),
        ("offer_id", change.offer_id.as_ref().map(|id| bytea(id)).into()),
        ("payer_note", change.payer_note.as_deref().map(text).into()),
        ("label", change.label.as_deref().map(text).into()),
        ("metadata", change.metadata.as_deref().map(bytea).into()),
        ("cancel_height", change.cancel_height.into()),
        ("sealed_preimage", change.sealed_preimage.as_ref().map(|sealed| bytea(sealed)).into()),
        ("obstacle", change.obstacle.as_deref().map(text).into()),
        ("heights", change.heights.into()),
        ("custom_records", records.into()),
    ])
}

fn payment_part(part: &PaymentPart) -> Value {
    let hops = part.hops.iter().map(|hop| {
        without_nulls([
            ("node", hex::encode(hop.node_id).into()),
            ("channel", hop.channel.as_str().into()),
            ("fee_msat", hop.fee_msat.into()),
            ("failure_code", hop.failure_code.into()),
        ])
    });
    let outcome = if part.failure.is_none() { "succeeded" } else { "failed" };
    without_nulls([
        ("effect", "payment-part".into()),
        ("part_id", bytea(&part.part_id).into()),
        ("payment_id", bytea(&part.payment_id).into()),
        ("direction", direction_name(part.direction).into()),
        ("outcome", outcome.into()),
        ("channel", part.channel.as_deref().into()),
        ("hops", hops.collect::<Value>()),
        ("amount_msat", part.amount_msat.into()),
        ("fee_msat", part.fee_msat.into()),
        ("held_ms", part.held_ms.into()),
        ("failure", part.failure.as_deref().map(text).into()),
        ("failed_channel", part.failed_channel.as_deref().into()),
    ])
}

/// Builds an object of the fields that have a value. Postgres reads a missing field as null, and need not parse it.
fn without_nulls<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn receipt(receipt: &Receipt) -> Value {
    json!({
        "payment_hash": bytea(&receipt.payment_hash),
        "amount_msat": receipt.amount_msat,
        "signature": bytea(&receipt.signature),
    })
}

fn deposit(deposit: &Deposit) -> Value {
    json!({
        "effect": "deposit",
        "outpoint": deposit.outpoint.to_string(),
        "address": deposit.address,
        "amount_sat": deposit.amount_sat,
        "label": deposit.label.as_deref().map(text),
        "standing": standing_name(deposit.standing),
        "block_height": deposit.block.map(|(height, _)| height),
        "block_hash": deposit.block.map(|(_, hash)| hash.to_string()),
        "confirmations": deposit.confirmations,
    })
}

/// A bytea in Postgres's hex format.
fn bytea(bytes: &[u8]) -> String {
    format!("\\x{}", hex::encode(bytes))
}

/// A peer can close unfunded channels for free, each with an error of 64 kB. Together they would exceed what one commit
/// can hold.
fn close_reason(reason: &str) -> String {
    match reason.len() {
        ..=LONGEST_REASON => text(reason),
        _ => text(&reason[..reason.floor_char_boundary(LONGEST_REASON)]) + "...",
    }
}

pub(crate) fn direction_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Inbound => "inbound",
        Direction::Outbound => "outbound",
    }
}

pub(crate) fn kind_name(kind: PaymentKind) -> &'static str {
    match kind {
        PaymentKind::Bolt11 => "bolt11",
        PaymentKind::Keysend => "keysend",
        PaymentKind::Offer => "offer",
        PaymentKind::Refund => "refund",
    }
}

pub(crate) const KEY_KINDS: [KeyKind; 8] = [
    KeyKind::Attempt,
    KeyKind::Transaction,
    KeyKind::FailedWithdrawal,
    KeyKind::Channel,
    KeyKind::Invoice,
    KeyKind::Offer,
    KeyKind::Address,
    KeyKind::Owner,
];

pub(crate) fn key_kind_name(kind: KeyKind) -> &'static str {
    match kind {
        KeyKind::Attempt => "attempt",
        KeyKind::Transaction => "transaction",
        KeyKind::FailedWithdrawal => "failed-withdrawal",
        KeyKind::Channel => "channel",
        KeyKind::Invoice => "invoice",
        KeyKind::Offer => "offer",
        KeyKind::Address => "address",
        KeyKind::Owner => "owner",
    }
}

pub(crate) fn status_name(status: PaymentStatus) -> &'static str {
    match status {
        PaymentStatus::Pending => "pending",
        PaymentStatus::Held => "accepted",
        PaymentStatus::Succeeded => "succeeded",
        PaymentStatus::Failed => "failed",
    }
}

pub(crate) fn standing_name(standing: DepositStanding) -> &'static str {
    match standing {
        DepositStanding::Unconfirmed => "unconfirmed",
        DepositStanding::Mined => "mined",
        DepositStanding::Confirmed => "confirmed",
        DepositStanding::Gone => "gone",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: MonitorKey = MonitorKey([1; 32]);

    fn full(update_id: u64) -> MonitorWrite {
        MonitorWrite::Full { key: A, update_id, bytes: vec![update_id as u8] }
    }

    fn update(update_id: u64) -> MonitorWrite {
        MonitorWrite::Update { key: A, update_id, bytes: vec![update_id as u8] }
    }

    #[test]
    fn writes_to_one_monitor_become_one_row_and_the_later_updates() {
        let writes = [full(5), update(6), update(7), full(7), update(8), MonitorWrite::Archive { key: A }];
        let net = net_monitors(&writes);
        assert_eq!(net.len(), 1);
        assert_eq!(net[&A].full, Some((7, &[7u8][..])));
        assert_eq!(net[&A].updates.keys().collect::<Vec<_>>(), [&8]);
        assert!(net[&A].archived);
    }

    #[test]
    fn the_last_write_of_a_key_counts() {
        let key = KvKey { primary: "a".into(), secondary: "b".into(), key: "c".into() };
        let batch = Batch {
            kv: vec![
                KvWrite::Put { key: key.clone(), value: vec![1] },
                KvWrite::Remove { key: key.clone() },
                KvWrite::Put { key: key.clone(), value: vec![2] },
            ],
            ..Batch::default()
        };
        assert_eq!(Rows::of(&batch).unwrap().kv_values, [Some(&[2u8][..])]);
    }

    #[test]
    fn a_payment_has_only_the_fields_that_change() {
        let change = PaymentChange::new([1; 32], Direction::Inbound, PaymentKind::Keysend, PaymentStatus::Pending);
        let custom_records = vec![(7, vec![255])];
        let change = PaymentChange { fee_msat: Some(0), heights: Some([100, 140]), custom_records, ..change };
        let expected = json!({
            "effect": "payment",
            "payment_id": bytea(&[1; 32]),
            "direction": "inbound",
            "kind": "keysend",
            "status": "pending",
            "fee_msat": 0,
            "heights": [100, 140],
            "custom_records": { "7": "ff" },
        });
        assert_eq!(payment(&change), expected);
    }

    #[test]
    fn values_that_fit_no_column_are_refused_and_text_from_peers_is_not() {
        let change = |amount_msat| {
            let change =
                PaymentChange::of_hash([1; 32], Direction::Inbound, PaymentKind::Keysend, PaymentStatus::Pending);
            Effect::Payment(PaymentChange { amount_msat: Some(amount_msat), ..change })
        };
        assert!(Rows::of(&Batch { effects: vec![change(u64::MAX)], ..Batch::default() }).is_err());
        assert!(storable(&change(u64::MAX)).is_err() && storable(&change(1)).is_ok());
        let offer = |expires_at_s| Effect::OfferCreated {
            offer_id: [1; 32],
            offer: "lno1".into(),
            amount_msat: None,
            description: String::new(),
            label: None,
            expires_at_s: Some(expires_at_s),
        };
        assert!(storable(&offer(9_300_000_000_000)).is_err() && storable(&offer(4_000_000_000)).is_ok());
        let mut batch = Batch { effects: vec![change(1)], ..Batch::default() };
        batch.monitors = vec![update(u64::MAX)];
        assert!(Rows::of(&batch).is_err());
        let closed = Effect::ChannelClosed {
            channel_id: [2; 32],
            user_channel_id: 3,
            counterparty: None,
            reason: "a\0b".into(),
        };
        let batch = Batch { effects: vec![closed], ..Batch::default() };
        assert_eq!(Rows::of(&batch).unwrap().effects.unwrap()[0]["reason"], "a\u{fffd}b");
    }
}
