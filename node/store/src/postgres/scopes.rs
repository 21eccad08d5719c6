//! Finds what belongs to a scope, by the idempotency keys under which it was created.

use holdfast_model::{Direction, ReadError};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};
use tokio_postgres::Row;

use super::read::{PgReader, array};

impl PgReader {
    /// The scope that has a key of this kind for `id`.
    pub async fn owner(&self, kind: OwnedKind, id: [u8; 32]) -> Result<Option<Scope>, ReadError> {
        let sql = "SELECT key FROM holdfast.payment_keys WHERE payment_id = $1 ORDER BY at";
        let keys: Vec<String> = self.rows(sql, &[&&id[..]], |row: &Row| Ok(row.try_get(0)?)).await?;
        Ok(keys.iter().find_map(|key| Scope::of_key(key).filter(|scope| key.starts_with(&scope.prefix(kind)))))
    }

    /// Those of `ids` that belong to the scope.
    pub async fn owned(&self, scope: &Scope, kind: OwnedKind, ids: &[[u8; 32]]) -> Result<Vec<[u8; 32]>, ReadError> {
        let sql = match kind {
            OwnedKind::Invoice => {
                let is_owned = owns_payment(scope, Some(Direction::Inbound));
                format!("SELECT payment_id FROM holdfast.payments WHERE payment_id = ANY($1) AND {is_owned}")
            }
            _ => format!("SELECT id FROM unnest($1::bytea[]) AS id WHERE {}", has_key(scope, kind, "id")),
        };
        let ids: Vec<&[u8]> = ids.iter().map(|id| &id[..]).collect();
        self.rows(&sql, &[&ids], |row: &Row| array(row.try_get(0)?)).await
    }
}

/// A condition on a row of `payments`. A payment for an offer belongs to the offer's scope.
pub(super) fn owns_payment(scope: &Scope, direction: Option<Direction>) -> String {
    let [invoiced, sent] =
        [OwnedKind::Invoice, OwnedKind::Spend].map(|kind| has_key(scope, kind, "payments.payment_id"));
    let offers =
        format!("SELECT o.offer FROM holdfast.offers o WHERE {}", has_key(scope, OwnedKind::Offer, "o.offer_id"));
    let inbound = format!("direction = 'inbound' AND ({invoiced} OR kind = 'offer' AND offer IN ({offers}))");
    let outbound = format!("direction = 'outbound' AND {sent}");
    match direction {
        Some(Direction::Inbound) => inbound,
        Some(Direction::Outbound) => outbound,
        None => format!("({inbound} OR {outbound})"),
    }
}

fn has_key(scope: &Scope, kind: OwnedKind, id: &str) -> String {
    let prefix = scope.prefix(kind);
    format!("EXISTS (SELECT FROM holdfast.payment_keys k WHERE k.payment_id = {id} AND starts_with(k.key, '{prefix}'))")
}
