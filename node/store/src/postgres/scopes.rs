//! Finds what belongs to a scope, by the idempotency keys under which it was created.

use holdfast_model::{Direction, PaymentKind, ReadError, to_bigint};
use holdfast_proto::{
    node::v1::{AssignLostDepositsResponse, OwnedKind},
    scope::Scope,
};
use tokio_postgres::Row;

use super::read::{PgReader, array};
use super::rows::{direction_name, kind_name};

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
                let is_owned = is_among(&sequences_of(scope, Some(Direction::Inbound), None));
                format!("SELECT payment_id FROM holdfast.payments WHERE payment_id = ANY($1) AND {is_owned}")
            }
            _ => format!(
                "SELECT id FROM unnest($1::bytea[]) AS id
                WHERE EXISTS (SELECT FROM holdfast.payment_keys WHERE payment_id = id AND starts_with(key, '{}'))",
                scope.prefix(kind)
            ),
        };
        let ids: Vec<&[u8]> = ids.iter().map(|id| &id[..]).collect();
        self.rows(&sql, &[&ids], |row: &Row| array(row.try_get(0)?)).await
    }

    /// Returns the hashes of the inbound payments whose invoice or offer is lost. The former have this label.
    pub async fn payments_of_lost_owners(&self, label: &str) -> Result<Vec<[u8; 32]>, ReadError> {
        let sql = "SELECT payment_id FROM holdfast.payments
            WHERE direction = 'inbound' AND (label = $1 OR kind = 'offer' AND offer IS NULL) ORDER BY sequence";
        self.list(sql, &[&label], |row: &Row| array(row.try_get(0)?)).await
    }

    /// Gives the scope those of these addresses and inbound payments that have none, and reports their deposits again.
    /// Returns `None`, and changes nothing, if `term` is not the newest.
    pub async fn assign(
        &self,
        term: u64,
        scope: &Scope,
        addresses: &[String],
        hashes: &[[u8; 32]],
    ) -> Result<Option<AssignLostDepositsResponse>, ReadError> {
        let term = to_bigint("term", term).map_err(ReadError::Broken)?;
        let [of_address, of_invoice] = [OwnedKind::Address, OwnedKind::Invoice].map(|kind| scope.prefix(kind));
        let hashes: Vec<&[u8]> = hashes.iter().map(|hash| &hash[..]).collect();
        let sql = "SELECT address_count, payment_count FROM holdfast.assign_lost_deposits($1, $2, $3, $4, $5)";
        let counts = |row: &Row| {
            Ok(AssignLostDepositsResponse {
                address_count: row.try_get(0)?,
                payment_count: row.try_get(1)?,
                offer_count: 0,
            })
        };
        Ok(self.write(sql, &[&term, &of_address, &addresses, &of_invoice, &hashes], counts).await?.pop())
    }
}

/// Selects the sequences of a scope's payments. A payment for an offer belongs to the offer's scope.
pub(super) fn sequences_of(scope: &Scope, direction: Option<Direction>, kind: Option<PaymentKind>) -> String {
    let mut all = vec![format!("scope = '{scope}'")];
    all.extend(direction.map(|direction| format!("direction = '{}'", direction_name(direction))));
    all.extend(kind.map(|kind| format!("kind = '{}'", kind_name(kind))));
    format!("SELECT sequence FROM holdfast.scoped_payments WHERE {}", all.join(" AND "))
}

/// A condition on a row of `payments`, which costs one lookup.
pub(super) fn is_among(sequences: &str) -> String {
    format!("EXISTS ({sequences} AND sequence = payments.sequence OFFSET 0)")
}
