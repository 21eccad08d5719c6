//! Queries for payments and their parts, idempotency keys, and offers.

use std::sync::LazyLock;
use std::time::Duration;

use holdfast_model::{
    COLD_STORAGE, Direction, ExpiredInvoices, KeyRow, OfferRow, PartHop, PartRow, PaymentFilter, PaymentKind,
    PaymentOrder, PaymentRow, PaymentStatus, ReadError, to_bigint,
};
use holdfast_postgres::Failure;
use tokio_postgres::Row;
use tokio_postgres::types::{Json, ToSql, Type};

use super::from_bigint;
use super::pages::{Sequences, bigint};
use super::read::{PgReader, array, named, period, unsigned};
use super::rows::{KEY_KINDS, direction_name, key_kind_name, kind_name, status_name};
use super::scopes::{is_among, sequences_of};
use super::sharing::for_each_key;
use super::text::{given, text};

/// Without a filter, so many payments cost about as much as a lookup.
const FEW: i64 = 20;

impl PgReader {
    /// Up to `limit` payments that follow the one with sequence `before`, in the filter's order.
    pub async fn payments(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: &PaymentFilter,
    ) -> Result<Vec<PaymentRow>, ReadError> {
        let narrow = |range| self.narrow(range, ("payments", "created_at"), (filter.since_ms, filter.until_ms));
        let (page, order) = match filter.order {
            PaymentOrder::NewestFirst => (narrow(Sequences::before(before)).await?.condition(), "sequence DESC"),
            PaymentOrder::CreatedAfter(after) => {
                (narrow(Sequences::after(before.unwrap_or(after))).await?.condition(), "sequence")
            }
            PaymentOrder::SettledAfter(after) => (settled_after(after, before), "settle_sequence"),
        };
        let sql = format!(
            "{PAYMENT} FROM {} WHERE {} AND {page} ORDER BY {order} LIMIT $4",
            source(filter),
            conditions(filter)
        );
        let (since, until) = period(filter.since_ms, filter.until_ms);
        let label = filter.label.as_deref().map(|label| text(label).into_bytes());
        let limit = i64::from(limit);
        let params: [(&(dyn ToSql + Sync), Type); 4] =
            [(&since, Type::FLOAT8), (&until, Type::FLOAT8), (&label, Type::BYTEA), (&limit, Type::INT8)];
        // The status page and the metrics must not wait for other lists.
        if limit <= FEW && *filter == PaymentFilter::default() {
            return self.rows_typed(&sql, &params, payment).await;
        }
        self.list_typed(&sql, &params, payment).await
    }

    /// How much the node has received within this time. Only its newest thousand inbound payments count, which bounds the work.
    pub async fn received_lately_msat(&self, within: Duration) -> Result<u64, ReadError> {
        let sql = "SELECT COALESCE(sum(amount_msat), 0)::bigint FROM (
                SELECT amount_msat, updated_at FROM holdfast.payments WHERE settle_sequence IS NOT NULL
                ORDER BY settle_sequence DESC LIMIT 1000) AS newest
            WHERE updated_at > now() - make_interval(secs => $1)";
        let sums = self.rows(sql, &[&within.as_secs_f64()], |row| Ok(row.try_get(0)?)).await?;
        Ok(sums.first().copied().map_or(0, from_bigint))
    }

    /// Like [`Self::received_lately_msat`], for what the node has paid to others.
    pub async fn sent_lately_msat(&self, within: Duration) -> Result<u64, ReadError> {
        // The conditions on `created_at` and on the other direction choose the indexes.
        let sql = "SELECT holdfast.capped(sum(amount_msat)) FROM (
                SELECT payment_id, status, amount_msat, updated_at FROM holdfast.payments
                WHERE direction = 'outbound' AND created_at IS NOT NULL ORDER BY sequence DESC LIMIT 1000) AS newest
            WHERE status = 'succeeded' AND updated_at > now() - make_interval(secs => $1) AND NOT EXISTS (
                SELECT FROM holdfast.payments i
                WHERE i.payment_id = newest.payment_id AND i.direction <> 'outbound' OFFSET 0)";
        let sums = self.rows(sql, &[&within.as_secs_f64()], |row| Ok(row.try_get(0)?)).await?;
        Ok(sums.first().copied().map_or(0, from_bigint))
    }

    /// The most that one payee has got from the wallet within this time. Transfers to cold storage do not count.
    pub async fn largest_withdrawal_sat(&self, within: Duration) -> Result<u64, ReadError> {
        let sql = "SELECT COALESCE(max(amount_msat), 0) / 1000 FROM holdfast.ledger l
            WHERE kind = 'withdrawal' AND from_account = 'wallet' AND at > now() - make_interval(secs => $1)
                AND NOT EXISTS (SELECT FROM holdfast.kv k
                    WHERE k.primary_namespace = 'labels' AND k.secondary_namespace = 'tx'
                        AND k.key = split_part(l.reference, ':', 1) AND k.value = $2)";
        let cold = COLD_STORAGE.as_bytes();
        let largest = self.rows(sql, &[&within.as_secs_f64(), &cold], |row| Ok(row.try_get(0)?)).await?;
        Ok(largest.first().copied().map_or(0, from_bigint))
    }

    /// The payment with this id; if the node paid itself, the outbound one.
    pub async fn payment(&self, payment_id: [u8; 32]) -> Result<Option<PaymentRow>, ReadError> {
        Ok(self.payments_with_id(payment_id).await?.into_iter().max_by_key(|row| row.direction == Direction::Outbound))
    }

    pub async fn payment_in(
        &self,
        payment_id: [u8; 32],
        direction: Direction,
    ) -> Result<Option<PaymentRow>, ReadError> {
        Ok(self.payments_with_id(payment_id).await?.into_iter().find(|row| row.direction == direction))
    }

    /// Like [`Self::payment_in`], for several ids in one query. The rows have no order.
    pub async fn payments_in(&self, ids: &[[u8; 32]], direction: Direction) -> Result<Vec<PaymentRow>, ReadError> {
        let sql = format!("{PAYMENT} FROM holdfast.payments WHERE payment_id = ANY ($1) AND direction = $2");
        let ids: Vec<&[u8]> = ids.iter().map(<[u8; 32]>::as_slice).collect();
        self.lookup(&sql, &[&ids, &direction_name(direction)], payment).await
    }

    pub async fn payments_with_id(&self, payment_id: [u8; 32]) -> Result<Vec<PaymentRow>, ReadError> {
        static SQL: LazyLock<String> = LazyLock::new(|| {
            for_each_key(&format!("{PAYMENT} FROM holdfast.payments WHERE payment_id = decode(asked.key, 'hex')"))
        });
        self.shared_lookup(SQL.as_str(), &hex::encode(payment_id), payment).await
    }

    /// Finds the payment of an offer or a refund, whose id is not its hash. A failed one comes last.
    pub async fn sent_with_hash(&self, hash: [u8; 32]) -> Result<Option<PaymentRow>, ReadError> {
        let sql = format!(
            "{PAYMENT} FROM holdfast.payments WHERE payment_hash = $1 AND direction = 'outbound'
            ORDER BY status = 'failed', sequence DESC LIMIT 1"
        );
        Ok(self.lookup(&sql, &[&&hash[..]], payment).await?.pop())
    }

    /// The preimages of those payments to us that the node has claimed.
    pub async fn claimed_preimages(&self, payment_hashes: &[[u8; 32]]) -> Result<Vec<Vec<u8>>, ReadError> {
        const SQL: &str = "SELECT preimage FROM holdfast.payments
            WHERE payment_id = ANY($1) AND direction = $2 AND status <> 'failed' AND preimage IS NOT NULL";
        let asked: Vec<&[u8]> = payment_hashes.iter().map(<[u8; 32]>::as_slice).collect();
        self.lookup(SQL, &[&asked, &direction_name(Direction::Inbound)], |row| Ok(row.try_get(0)?)).await
    }

    /// The parts of a payment, in the order in which they ended.
    pub async fn parts(&self, payment_id: [u8; 32], direction: Direction) -> Result<Vec<PartRow>, ReadError> {
        let sql = format!("{PART} WHERE payment_id = $1 AND direction = $2 ORDER BY sequence");
        self.lookup(&sql, &[&&payment_id[..], &direction_name(direction)], part).await
    }

    /// The same for several payments. Each part comes with its payment's id, and whether that is inbound.
    pub async fn parts_of_all(&self, ids: &[[u8; 32]]) -> Result<Vec<(([u8; 32], bool), PartRow)>, ReadError> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let columns = PART.replace(" FROM holdfast.", ", payment_id, direction = 'inbound' FROM holdfast.");
        let ids: Vec<&[u8]> = ids.iter().map(<[u8; 32]>::as_slice).collect();
        let decode = |row: &Row| Ok(((array(row.try_get(9)?)?, row.try_get(10)?), part(row)?));
        let sql = format!("{columns} WHERE payment_id = ANY ($1) ORDER BY sequence");
        self.list_typed(&sql, &[(&ids, Type::BYTEA_ARRAY)], decode).await
    }

    pub async fn payment_count(&self, filter: &PaymentFilter) -> Result<i64, ReadError> {
        let sql = format!("SELECT count(*) FROM {} WHERE {}", source(filter), conditions(filter));
        let ((since, until), label) = (period(None, None), None::<Vec<u8>>);
        Ok(self.list(&sql, &[&since, &until, &label], |row| Ok(row.try_get(0)?)).await?.pop().unwrap_or(0))
    }

    pub async fn part(&self, part_id: [u8; 32]) -> Result<Option<PartRow>, ReadError> {
        Ok(self.rows(&format!("{PART} WHERE part_id = $1"), &[&&part_id[..]], part).await?.pop())
    }

    pub async fn payment_key(&self, key: &str) -> Result<Option<KeyRow>, ReadError> {
        static SQL: LazyLock<String> = LazyLock::new(|| {
            for_each_key(
                "SELECT k.request, k.payment_id, COALESCE(k.kind, holdfast.infer_key_kind(k.key, k.request, k.payment_id))
                FROM holdfast.payment_keys k WHERE k.key = asked.key",
            )
        });
        self.must_hold_key(key).await?;
        let decode = |row: &Row| {
            let kind = named(row.try_get(2)?, KEY_KINDS, key_kind_name)?;
            Ok(KeyRow { request: array(row.try_get(0)?)?, payment_id: array(row.try_get(1)?)?, kind })
        };
        Ok(self.shared_lookup(SQL.as_str(), key, decode).await?.pop())
    }

    /// The key of a scope's payment that would be `hashed` for a withdrawal.
    pub async fn unhashed_key(&self, hashed: &str) -> Result<Option<String>, ReadError> {
        let sql = "SELECT key FROM holdfast.payment_keys WHERE holdfast.hashed_for_withdrawal(key) = $1";
        Ok(self.lookup(sql, &[&hashed], |row| Ok(row.try_get(0)?)).await?.pop())
    }

    /// The outbound payment that was ordered under this key, as that attempt left it.
    pub async fn attempt(&self, key: &str) -> Result<Option<PaymentRow>, ReadError> {
        static SQL: LazyLock<String> =
            LazyLock::new(|| for_each_key(&format!("{PAYMENT} FROM ({ATTEMPT}) AS attempt")));
        self.must_hold_key(key).await?;
        Ok(self.shared_lookup(SQL.as_str(), key, payment).await?.pop())
    }

    /// Up to `limit` offers created before the one with sequence `before`, newest first.
    pub async fn offers(&self, limit: u32, before: Option<u64>) -> Result<Vec<OfferRow>, ReadError> {
        let sql = format!("{OFFER} WHERE sequence < $1 ORDER BY sequence DESC LIMIT $2");
        self.list(&sql, &[&page_end(before), &i64::from(limit)], offer).await
    }

    pub async fn offer(&self, offer_id: [u8; 32]) -> Result<Option<OfferRow>, ReadError> {
        let sql = format!("{OFFER} WHERE offer_id = $1");
        Ok(self.rows(&sql, &[&&offer_id[..]], offer).await?.pop())
    }
}

/// Returns the rows among which the filter's payments are. Each `OFFSET` keeps the planner from walking along all payments.
fn source(filter: &PaymentFilter) -> String {
    let own = filter.scope.as_ref().map(|scope| sequences_of(scope, filter.direction, filter.kind));
    if let Some(ExpiredInvoices { through_s, earlier }) = &filter.payable {
        let later = |at_s| format!("holdfast.expires_s(invoice) > {at_s}");
        let mut in_time = vec![later(through_s)];
        in_time.extend(earlier.iter().map(|[newest, at_s]| format!("(sequence > {newest} OR {})", later(at_s))));
        let mut open = vec!["direction = 'inbound' AND status = 'pending'".to_owned()];
        open.extend(own.as_deref().map(is_among));
        let (in_time, open) = (in_time.join(" AND "), open.join(" AND "));
        // An invoice whose payment is claimed never expires. The leader's records of its claims lead to the few such rows.
        return format!(
            "((SELECT * FROM holdfast.payments WHERE {open} AND {in_time} OFFSET 0) UNION ALL
            (SELECT payments.* FROM holdfast.kv claim, LATERAL (SELECT * FROM holdfast.payments
                WHERE payment_id = decode(claim.key, 'hex') AND direction = 'inbound' OFFSET 0) AS payments
            WHERE claim.primary_namespace = 'inbound-claims' AND {open} AND NOT ({in_time}) OFFSET 0)) AS payments"
        );
    }
    let Some(own) = own else { return "holdfast.payments".to_owned() };
    // With these, another index may find fewer rows than the scope has, so the planner chooses.
    let has_other_index = filter.label.is_some()
        || filter.status.is_some_and(|status| status != PaymentStatus::Succeeded)
        || matches!(filter.order, PaymentOrder::SettledAfter(_));
    let each = "LATERAL (SELECT * FROM holdfast.payments WHERE sequence = own.sequence OFFSET 0) AS payments";
    format!("({own}) AS own JOIN {} USING (sequence)", if has_other_index { "holdfast.payments" } else { each })
}

/// Writes names into the SQL instead of passing them as parameters, so that the planner can use partial indexes.
fn conditions(filter: &PaymentFilter) -> String {
    let mut all = vec!["created_at >= to_timestamp($1) AND created_at < to_timestamp($2)".to_owned()];
    all.extend(filter.direction.map(|direction| format!("direction = '{}'", direction_name(direction))));
    all.extend(filter.kind.map(|kind| format!("kind = '{}'", kind_name(kind))));
    all.extend(filter.status.map(|status| format!("status = '{}'", status_name(status))));
    all.push(if filter.label.is_some() { "label = holdfast.text_of($3)" } else { "$3::bytea IS NULL" }.to_owned());
    all.join(" AND ")
}

fn page_end(before: Option<u64>) -> i64 {
    before.map_or(i64::MAX, |before| to_bigint("before", before).unwrap_or(i64::MAX))
}

pub(super) const PAYMENT: &str =
    "SELECT payment_id, payment_hash, direction, kind, status, amount_msat, fee_msat, preimage, failure,
    invoice, offer, label, metadata, cancel_height, payer_note, (extract(epoch FROM created_at) * 1000)::bigint,
    (extract(epoch FROM updated_at) * 1000)::bigint, sequence, settle_sequence, sealed_preimage, custom_records,
    heights, CASE status WHEN 'failed' THEN obstacle END,
    direction = 'inbound' AND status = 'succeeded' AND settle_sequence IS NULL
        AND EXISTS (SELECT FROM holdfast.awaited_receipts AS awaited (id) WHERE awaited.id = payment_id)";

const ATTEMPT: &str = "SELECT attempt.* FROM holdfast.attempt_keys k
    JOIN holdfast.payments p ON p.payment_id = k.payment_id AND p.direction = 'outbound',
    LATERAL jsonb_populate_record(p, COALESCE(k.failed_attempt, '{}')) AS attempt
    WHERE k.key = asked.key";

/// A later page begins after the payment with sequence `last`.
fn settled_after(after: u64, last: Option<u64>) -> String {
    let after = bigint(after);
    match last.map(bigint) {
        None => format!("settle_sequence > {after}"),
        Some(last) => format!(
            "settle_sequence > COALESCE((SELECT settle_sequence FROM holdfast.payments WHERE sequence = {last}), {after})"
        ),
    }
}

pub(super) fn payment(row: &Row) -> Result<PaymentRow, Failure> {
    use PaymentStatus::{Failed, Held, Pending, Succeeded};
    let kinds = [PaymentKind::Bolt11, PaymentKind::Keysend, PaymentKind::Offer, PaymentKind::Refund];
    Ok(PaymentRow {
        payment_id: array(row.try_get(0)?)?,
        payment_hash: row.try_get::<_, Option<&[u8]>>(1)?.map(array).transpose()?,
        direction: named(row.try_get(2)?, [Direction::Inbound, Direction::Outbound], direction_name)?,
        kind: named(row.try_get(3)?, kinds, kind_name)?,
        status: named(row.try_get(4)?, [Pending, Held, Succeeded, Failed], status_name)?,
        amount_msat: unsigned(row, 5)?,
        fee_msat: unsigned(row, 6)?,
        preimage: row.try_get::<_, Option<&[u8]>>(7)?.map(array).transpose()?,
        failure: given(row, 8)?,
        obstacle: given(row, 22)?,
        invoice: given(row, 9)?,
        offer: given(row, 10)?,
        label: given(row, 11)?,
        metadata: row.try_get(12)?,
        cancel_height: unsigned(row, 13)?,
        payer_note: given(row, 14)?,
        created_ms: from_bigint(row.try_get(15)?),
        updated_ms: from_bigint(row.try_get(16)?),
        sequence: from_bigint(row.try_get(17)?),
        settle_sequence: unsigned(row, 18)?,
        awaits_receipt: row.try_get(23)?,
        sealed_preimage: row.try_get::<_, Option<&[u8]>>(19)?.map(array).transpose()?,
        custom_records: row.try_get::<_, Option<Json<_>>>(20)?.map(|Json(records)| records).unwrap_or_default(),
        heights: row.try_get::<_, Option<Json<_>>>(21)?.map(|Json(heights)| heights),
    })
}

const PART: &str =
    "SELECT outcome = 'succeeded', channel, hops, amount_msat, fee_msat, held_ms, failure, failed_channel,
    (extract(epoch FROM at) * 1000)::bigint FROM holdfast.payment_parts";

fn part(row: &Row) -> Result<PartRow, Failure> {
    let Json(hops): Json<Vec<serde_json::Value>> = row.try_get(2)?;
    let hop = |value: &serde_json::Value| {
        let mut node_id = [0; 33];
        hex::decode_to_slice(value["node"].as_str()?, &mut node_id).ok()?;
        let failure_code = value["failure_code"].as_u64().and_then(|code| code.try_into().ok());
        Some(PartHop {
            node_id,
            failure_code,
            channel: value["channel"].as_str()?.to_owned(),
            fee_msat: value["fee_msat"].as_u64()?,
        })
    };
    Ok(PartRow {
        succeeded: row.try_get(0)?,
        channel: row.try_get(1)?,
        hops: hops
            .iter()
            .map(|value| hop(value).ok_or_else(|| Failure::Wrong(format!("malformed hop: {value}"))))
            .collect::<Result<_, _>>()?,
        amount_msat: from_bigint(row.try_get(3)?),
        fee_msat: from_bigint(row.try_get(4)?),
        held_ms: unsigned(row, 5)?,
        failure: row.try_get(6)?,
        failed_channel: row.try_get(7)?,
        ended_ms: from_bigint(row.try_get(8)?),
    })
}

const OFFER: &str = "SELECT offer_id, offer, amount_msat, description, label,
    (extract(epoch FROM expires_at) * 1000)::bigint, (extract(epoch FROM disabled_at) * 1000)::bigint,
    (extract(epoch FROM created_at) * 1000)::bigint, sequence FROM holdfast.offers";

fn offer(row: &Row) -> Result<OfferRow, Failure> {
    Ok(OfferRow {
        offer_id: array(row.try_get(0)?)?,
        offer: row.try_get(1)?,
        amount_msat: unsigned(row, 2)?,
        description: given(row, 3)?.unwrap_or_default(),
        label: given(row, 4)?,
        expires_ms: unsigned(row, 5)?,
        disabled_ms: unsigned(row, 6)?,
        created_ms: from_bigint(row.try_get(7)?),
        sequence: from_bigint(row.try_get(8)?),
    })
}
