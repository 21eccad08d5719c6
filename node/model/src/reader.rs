//! The queries that the Lightning node needs while it runs.

use std::collections::HashSet;

use async_trait::async_trait;
use bitcoin::Txid;
use holdfast_proto::{error::Error, node::v1::OwnedKind, scope::Scope};

use crate::{
    batch::{Direction, MonitorKey},
    lazy::Page,
    ledger::{LedgerBalances, UnbookedPayment},
    rows::{
        ChannelRow, ForwardFilter, ForwardRow, ForwardTotals, KeyRow, OfferRow, Opening, PartRow, PaymentFilter,
        PaymentRow,
    },
    settled::{SettledTransaction, TransactionPlace, TransactionRange},
    store::Recalled,
};

/// Reads committed rows.
#[async_trait]
pub trait Reader: Send + Sync {
    /// The channel with this id or user id. If opening it took several attempts, returns the last one.
    async fn channel(&self, id: &[u8]) -> Result<Option<ChannelRow>, ReadError>;

    /// A page of the closed channels, by id. With `among`, only of those.
    async fn closed_channels(
        &self,
        among: Option<&[[u8; 32]]>,
        page: &Page<[u8; 32]>,
    ) -> Result<Vec<ChannelRow>, ReadError>;

    /// The outcome of the request for the channel with this user id; none while it is undecided.
    async fn opening(&self, user_channel_id: u128) -> Result<Option<Opening>, ReadError>;

    /// Takes the ids of channels with their peers, and returns those that are or were in the store with the same peer.
    async fn known_channels(&self, channels: &[([u8; 32], [u8; 33])]) -> Result<HashSet<[u8; 32]>, ReadError>;

    /// Looks for the peer's revoked commitment with this number. Waits while the server is down.
    async fn revoked_commitment(&self, channel: MonitorKey, number: u64) -> Recalled;

    /// All small records of one namespace, by key.
    async fn records(&self, primary: &str) -> Result<Vec<(String, Vec<u8>)>, ReadError>;

    /// One small record.
    async fn record(&self, primary: &str, key: &str) -> Result<Option<Vec<u8>>, ReadError>;

    /// The payment with this id in one direction. A node that pays itself has both.
    async fn payment_in(&self, payment_id: [u8; 32], direction: Direction) -> Result<Option<PaymentRow>, ReadError>;

    /// The payments with this id in both directions, from one query.
    async fn payments_with_id(&self, payment_id: [u8; 32]) -> Result<Vec<PaymentRow>, ReadError>;

    /// Whether an earlier node has made an invoice with this hash, or has sent a payment that has not failed.
    async fn is_imported(&self, hash: [u8; 32], direction: Direction) -> Result<bool, ReadError>;

    /// Whether a gateway demands receipts, and this is the hash of an inbound payment that has not failed.
    async fn needs_receipt(&self, hash: [u8; 32]) -> Result<bool, ReadError>;

    /// Up to `limit` payments that follow the one with sequence `before`, in the filter's order.
    async fn payments(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: &PaymentFilter,
    ) -> Result<Vec<PaymentRow>, ReadError>;

    /// The request that used this idempotency key. Fails for a key that the store cannot hold, so ask before you use one.
    async fn payment_key(&self, key: &str) -> Result<Option<KeyRow>, ReadError>;

    /// The key of a scope's payment that was too long for a withdrawal's prefix, and so would be `hashed` for a withdrawal.
    async fn unhashed_key(&self, hashed: &str) -> Result<Option<String>, ReadError>;

    /// The outbound payment that was ordered under this key, as that attempt left it.
    async fn attempt(&self, key: &str) -> Result<Option<PaymentRow>, ReadError>;

    /// The scope that has ordered this outbound payment or this transaction.
    async fn owner(&self, kind: OwnedKind, id: [u8; 32]) -> Result<Option<Scope>, ReadError>;

    /// A part that has ended.
    async fn part(&self, part_id: [u8; 32]) -> Result<Option<PartRow>, ReadError>;

    /// One of our own offers.
    async fn offer(&self, offer_id: [u8; 32]) -> Result<Option<OfferRow>, ReadError>;

    /// Up to `limit` forwards that precede the one with sequence `before`, newest first.
    async fn forwards(
        &self,
        limit: u32,
        before: Option<u64>,
        filter: ForwardFilter<'_>,
    ) -> Result<Vec<ForwardRow>, ReadError>;

    /// Sums over all forwards that `filter` selects.
    async fn forward_totals(&self, filter: ForwardFilter<'_>) -> Result<ForwardTotals, ReadError>;

    /// The sums of the ledger's accounts.
    async fn ledger_balances(&self) -> Result<LedgerBalances, ReadError>;

    /// What the ledger lacks of those of these payments that have succeeded.
    async fn unbooked_payments(
        &self,
        direction: Direction,
        ids: &[[u8; 32]],
    ) -> Result<Vec<UnbookedPayment>, ReadError>;

    /// Those of these transactions that are settled, in any order.
    async fn settled(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError>;

    /// The settled transactions that have one of these ids or spend from one, with their whole families.
    async fn settled_relatives(&self, txids: &[Txid]) -> Result<Vec<SettledTransaction>, ReadError>;

    /// The places of the settled transactions in a range, in its order.
    async fn settled_places(&self, range: &TransactionRange) -> Result<Vec<TransactionPlace>, ReadError>;
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("postgres: {0}")]
    Unavailable(String),
    #[error("unexpected data in the database: {0}")]
    Broken(String),
    /// The caller's idempotency key cannot be stored.
    #[error(
        "has a character that the database's encoding {encoding} lacks: use ASCII, or convert the database as in \
         docs/how-to/postgres.md"
    )]
    KeyEncoding { encoding: String },
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Unavailable(_) => Self::unavailable(error.to_string()),
            ReadError::Broken(_) => Self::Internal(error.to_string()),
            ReadError::KeyEncoding { .. } => Self::misuse("idempotency_key", error.to_string()),
        }
    }
}
