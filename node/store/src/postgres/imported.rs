//! An earlier node's history. It is large, and no state of the node depends on it, so it is written beside the batches.

use holdfast_model::{Direction, ReadError};
use holdfast_proto::node::{
    Word, timestamp, unix_ms,
    v1::{self, PaymentDirection, PaymentStatus, find_imported_request::Start},
};
use tokio_postgres::{
    Row,
    types::{ToSql, Type},
};

use super::{from_bigint, read::PgReader};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageOutcome {
    Stored,
    OtherNode,
    /// The earlier pages are not those that the request counts.
    Gap,
}

/// As with LND, a new attempt takes the place of a failed one in a list.
const NOT_TRIED_AGAIN: &str = "(status <> 'failed' OR NOT EXISTS (
    SELECT FROM holdfast.payments p WHERE p.payment_id = imported.payment_hash AND p.direction = 'outbound' OFFSET 0))";

impl PgReader {
    pub async fn import_page(&self, page: &v1::ImportHistoryRequest) -> Result<PageOutcome, ReadError> {
        fn column<'a, T>(page: &'a v1::ImportHistoryRequest, of: impl Fn(&'a v1::ImportedRecord) -> T) -> Vec<T> {
            page.records.iter().map(of).collect()
        }
        let params: [&(dyn ToSql + Sync); 11] = [
            &page.node_id.to_ascii_lowercase(),
            &page.sent_count,
            &page.last,
            &column(page, |it| hex::decode(&it.payment_hash).unwrap_or_default()),
            &column(page, |it| it.direction().word()),
            &column(page, |it| it.status().word()),
            &column(page, |it| it.index),
            &column(page, |it| it.settle_index),
            &column(page, |it| it.create_time.map_or(0, |time| time.seconds)),
            &column(page, |it| &it.body[..]),
            &column(page, |it| &it.seal[..]),
        ];
        let sql = "SELECT holdfast.import_page($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
        let outcome: Vec<String> = self.write(sql, &params, |row| Ok(row.try_get(0)?)).await?;
        Ok(match outcome.first().map(String::as_str) {
            Some("stored") => PageOutcome::Stored,
            Some("other-node") => PageOutcome::OtherNode,
            _ => PageOutcome::Gap,
        })
    }

    /// Whether the earlier node has made an invoice with this hash, or has sent a payment that has not failed.
    pub async fn is_imported(&self, hash: [u8; 32], direction: Direction) -> Result<bool, ReadError> {
        let sql = "SELECT FROM holdfast.imported WHERE payment_hash = $1
            AND CASE WHEN $2 THEN direction = 'inbound' ELSE direction = 'outbound' AND status <> 'failed' END";
        Ok(!self.lookup(sql, &[&&hash[..], &(direction == Direction::Inbound)], |_| Ok(())).await?.is_empty())
    }

    /// Notes that a client follows the settlements after this index. From then on, imports give new ones a new index.
    pub async fn follow_imported(&self, settle_index: i64) -> Result<(), ReadError> {
        let sql = "INSERT INTO holdfast.import_followed AS f (settle_index) SELECT $1::bigint
            WHERE NOT EXISTS (SELECT FROM holdfast.import_followed WHERE settle_index <= $1)
            ON CONFLICT (singleton) DO UPDATE SET settle_index = LEAST(f.settle_index, $1)";
        self.lookup(sql, &[&settle_index], |_| Ok(())).await.map(drop)
    }

    pub async fn imported(
        &self,
        query: &v1::FindImportedRequest,
        hash: Option<[u8; 32]>,
    ) -> Result<v1::FindImportedResponse, ReadError> {
        let is_inbound = query.direction() == PaymentDirection::Inbound;
        let direction = if is_inbound { PaymentDirection::Inbound } else { PaymentDirection::Outbound };
        // A record with index 0 is listed only by its settle index.
        let ranges = match query.start {
            Some(Start::BeforeIndex(index)) => vec![(format!("index > 0 AND index < {index}"), "index DESC")],
            Some(Start::AfterIndex(index)) => vec![(format!("index > {index}"), "index")],
            // Those with a new index come last. The client may have seen some of them at the earlier node.
            Some(Start::AfterSettleIndex(index)) => vec![
                (format!("settle_index > {} AND settle_sequence IS NULL", index.max(0)), "settle_index"),
                (
                    format!(
                        "settle_sequence > {index} AND imported.settle_index > 0
                        AND settle_index > (SELECT holdfast.seen_at_earlier_node({index}))"
                    ),
                    "settle_sequence",
                ),
            ],
            None => vec![("index > 0".into(), "index")],
        };
        let statuses: Vec<_> = query.statuses().map(|status| format!("'{}'", status.word())).collect();
        let conditions = [
            Some(format!("direction = '{}'", direction.word())),
            hash.map(|hash| format!("payment_hash = decode('{}', 'hex')", hex::encode(hash))),
            (hash.is_none() && !is_inbound).then(|| NOT_TRIED_AGAIN.to_owned()),
            (!statuses.is_empty()).then(|| format!("status IN ({})", statuses.join(", "))),
            query.since.map(|time| format!("created_s >= {}", unix_ms(&time) / 1000)),
            query.until.map(|time| format!("created_s < {}", unix_ms(&time) / 1000)),
        ];
        let conditions = conditions.into_iter().flatten().collect::<Vec<_>>().join(" AND ");
        let record = |row: &Row| {
            let word: &str = row.try_get(1)?;
            Ok(v1::ImportedRecord {
                direction: direction.into(),
                payment_hash: hex::encode(row.try_get::<_, &[u8]>(0)?),
                status: PaymentStatus::from_word(word).unwrap_or_default().into(),
                index: row.try_get(2)?,
                settle_index: row.try_get(3)?,
                create_time: Some(timestamp(from_bigint(row.try_get(4)?).saturating_mul(1000))),
                body: row.try_get(5)?,
                seal: row.try_get(6)?,
            })
        };
        let mut records = Vec::new();
        for (range, order) in ranges {
            let sql = format!(
                "SELECT payment_hash, status, index, COALESCE(settle_sequence, settle_index), created_s, body, seal
                FROM holdfast.imported LEFT JOIN holdfast.imported_late USING (settle_index)
                WHERE {conditions} AND {range} ORDER BY {order} LIMIT {} - {}",
                query.limit,
                records.len()
            );
            records.extend(match hash {
                Some(_) => self.rows_typed(&sql, &[], record).await?,
                None => self.list(&sql, &[], record).await?,
            });
        }
        let sql = "SELECT COALESCE(max(CASE WHEN $1 THEN last_inbound ELSE last_outbound END), 0),
            COALESCE(max(last_settle_index), 0), COALESCE(sum(new_payments), 0)::bigint,
            (SELECT COALESCE(max(settle_sequence), 0) FROM holdfast.imported_late)
            FROM holdfast.imports WHERE finished_at IS NOT NULL";
        let params = [(&is_inbound as _, Type::BOOL)];
        let ends = |row: &Row| {
            Ok(v1::FindImportedResponse {
                records: Vec::new(),
                last_index: row.try_get(0)?,
                last_settle_index: row.try_get(1)?,
                payment_count: row.try_get(2)?,
                last_late_settle_index: row.try_get(3)?,
            })
        };
        Ok(v1::FindImportedResponse { records, ..self.rows_typed(sql, &params, ends).await?.pop().unwrap_or_default() })
    }
}
