//! Offers some of [`PgReader`]'s queries to `holdfast-lightning`, which does not depend on this crate.

use std::collections::HashSet;

use async_trait::async_trait;
use bitcoin::Txid;
use holdfast_model::{
    ChannelRow, Direction, ForwardFilter, ForwardRow, ForwardTotals, KeyRow, LedgerBalances, MonitorKey, OfferRow,
    Opening, Page, PartRow, PaymentFilter, PaymentRow, ReadError, Reader, Recalled, SettledTransaction,
    TransactionPlace, TransactionRange, UnbookedPayment,
};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};

use super::{read::PgReader, revoked};

#[async_trait]
impl Reader for PgReader {
    async fn channel(&self, id: &[u8]) -> Result<Option<ChannelRow>, ReadError> {
        PgReader::channel(self, id).await
    }

    async fn payments_with_id(&self, payment_id: [u8; 32]) -> Result<Vec<PaymentRow>, ReadError> {
        PgReader::payments_with_id(self, payment_id).await
    }

    async fn needs_receipt(&self, hash: [u8; 32]) -> Result<bool, ReadError> {
        PgReader::needs_receipt(self, hash).await
    }

    async fn is_imported(&self, hash: [u8; 32], direction: Direction) -> Result<bool, ReadError> {
        PgReader::is_imported(self, hash, direction).await
    }

    async fn payments(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: &PaymentFilter,
    ) -> Result<Vec<PaymentRow>, ReadError> {
        PgReader::payments(self, limit, before, filter).await
    }

    async fn closed_channels(
        &self,
        among: Option<&[[u8; 32]]>,
        page: &Page<[u8; 32]>,
    ) -> Result<Vec<ChannelRow>, ReadError> {
        PgReader::closed_channels(self, among, page).await
    }

    async fn opening(&self, user_channel_id: u128) -> Result<Option<Opening>, ReadError> {
        PgReader::opening(self, user_channel_id).await
    }

    async fn known_channels(&self, channels: &[([u8; 32], [u8; 33])]) -> Result<HashSet<[u8; 32]>, ReadError> {
        PgReader::known_channels(self, channels).await
    }

    async fn revoked_commitment(&self, channel: MonitorKey, number: u64) -> Recalled {
        revoked::recall(&self.config, channel, number).await
    }

    async fn records(&self, primary: &str) -> Result<Vec<(String, Vec<u8>)>, ReadError> {
        PgReader::records(self, primary).await
    }

    async fn record(&self, primary: &str, key: &str) -> Result<Option<Vec<u8>>, ReadError> {
        let sql =
            "SELECT value FROM holdfast.kv WHERE primary_namespace = $1 AND secondary_namespace = '' AND key = $2";
        Ok(self.lookup(sql, &[&primary, &key], |row| Ok(row.try_get(0)?)).await?.pop())
    }

    async fn payment_in(&self, payment_id: [u8; 32], direction: Direction) -> Result<Option<PaymentRow>, ReadError> {
        PgReader::payment_in(self, payment_id, direction).await
    }

    async fn payment_key(&self, key: &str) -> Result<Option<KeyRow>, ReadError> {
        PgReader::payment_key(self, key).await
    }

    async fn unhashed_key(&self, hashed: &str) -> Result<Option<String>, ReadError> {
        PgReader::unhashed_key(self, hashed).await
    }

    async fn attempt(&self, key: &str) -> Result<Option<PaymentRow>, ReadError> {
        PgReader::attempt(self, key).await
    }

    async fn owner(&self, kind: OwnedKind, id: [u8; 32]) -> Result<Option<Scope>, ReadError> {
        PgReader::owner(self, kind, id).await
    }

    async fn part(&self, part_id: [u8; 32]) -> Result<Option<PartRow>, ReadError> {
        PgReader::part(self, part_id).await
    }

    async fn offer(&self, offer_id: [u8; 32]) -> Result<Option<OfferRow>, ReadError> {
        PgReader::offer(self, offer_id).await
    }

    async fn forwards(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: ForwardFilter<'_>,
    ) -> Result<Vec<ForwardRow>, ReadError> {
        PgReader::forwards(self, limit, before, filter).await
    }

    async fn forward_totals(&self, filter: ForwardFilter<'_>) -> Result<ForwardTotals, ReadError> {
        PgReader::forward_totals(self, filter).await
    }

    async fn ledger_balances(&self) -> Result<LedgerBalances, ReadError> {
        PgReader::ledger_balances(self).await
    }

    async fn unbooked_payments(
        &self,
        direction: Direction,
        ids: &[[u8; 32]],
    ) -> Result<Vec<UnbookedPayment>, ReadError> {
        PgReader::unbooked_payments(self, direction, ids).await
    }

    async fn settled(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        PgReader::settled(self, txids).await
    }

    async fn settled_relatives(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError> {
        PgReader::settled_relatives(self, txids).await
    }

    async fn settled_places(&self, range: &TransactionRange) -> Result<Vec<TransactionPlace>, ReadError> {
        PgReader::settled_places(self, range).await
    }
}
