//! The replica's interfaces for operators, load balancers and monitoring.
//!
//! - [`serve`]: `holdfast.node.v1` over mutual TLS, with gRPC health checks and reflection. An operator's role decides
//!   which calls they may make; other replicas may ask who leads.
//! - [`serve_health`]: `/livez`, `/readyz`, `/leader`, `/metrics` and a status page over plain HTTP.
//!
//! The replica implements [`Backend`], and its Lightning node implements [`NodeOps`] while it leads. This crate knows
//! neither LDK nor Postgres.

mod door;
mod events;
mod figures;
mod health;
mod keys;
mod ledger;
mod limits;
mod metrics;
mod operators;
mod ops;
mod paging;
mod service;
mod serving;
mod snapshot;
mod status_page;
#[cfg(test)]
mod testing;

use std::sync::Arc;

use async_trait::async_trait;
use holdfast_model::LedgerCursor;
use holdfast_proto::{error::Error, node::v1};
use prost_types::Timestamp;

pub use events::{EventPage, EventSource, LOOK};
pub use health::serve_health;
pub use metrics::Metrics;
pub use operators::{Operators, Roles};
pub use ops::{LeaderCalls, NodeOps, caller};
pub use paging::Rows;
pub use service::serve;
pub use snapshot::{BitcoindPart, Books, Htlcs, Part, SignerLimits, Watched};
pub use status_page::{Custody, Member, MemberState};

/// A replica, leading or not.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// The node, while this replica leads. The API asks again for each call, so a replica that loses the lead simply
    /// returns `None` from then on.
    fn leading(&self) -> Option<Arc<dyn NodeOps>>;

    /// `Ok` if this replica leads or could take over. Otherwise, one line for each part that is unavailable: Postgres,
    /// signer, bitcoind or its certificate.
    fn readiness(&self) -> Result<(), Vec<String>>;

    /// More figures for monitoring. Does not wait for the node.
    fn watched(&self) -> Watched;

    /// HTLCs in flight, while this replica leads. May block for as long as the signer is unavailable.
    fn htlcs(&self) -> Option<Htlcs>;

    /// Describes the replica and its node. A standby knows only the node's id, network and alias.
    async fn info(&self) -> Result<v1::GetInfoResponse, Error>;

    /// The leader according to the database, and the latest takeovers.
    async fn leader(&self) -> Result<v1::GetLeaderResponse, Error>;

    /// Examines the replica and the parts that it uses. Answers within seconds, whichever of them is unavailable.
    async fn diagnose(&self) -> v1::DiagnoseResponse;

    /// Lets HTLCs in flight settle, commits, and passes the lead. Returns when this replica no longer leads. Called
    /// only while [`Backend::leading`] is `Some`. Without `force`, it refuses after a standby's failed rehearsal.
    async fn handover(&self, force: bool) -> Result<v1::HandoverResponse, Error>;

    /// One payment with its parts, from the database.
    async fn payment(&self, request: v1::GetPaymentRequest) -> Result<v1::Payment, Error>;

    /// Payments that match the request, newest first. `rows` selects the page, not the request.
    async fn payments(&self, rows: Rows, request: v1::ListPaymentsRequest) -> Result<Vec<v1::Payment>, Error>;

    /// All payments of the request's direction and scope.
    async fn payment_count(&self, request: &v1::ListPaymentsRequest) -> Result<i64, Error>;

    /// From the database.
    async fn books(&self) -> Result<Books, Error>;

    async fn invoice(&self, request: v1::GetInvoiceRequest) -> Result<v1::Invoice, Error>;

    /// As [`Backend::payments`].
    async fn invoices(&self, rows: Rows, request: v1::ListInvoicesRequest) -> Result<Vec<v1::Invoice>, Error>;

    /// As [`Backend::payments`].
    async fn forwards(&self, rows: Rows, request: v1::ListForwardsRequest) -> Result<v1::ListForwardsResponse, Error>;

    /// The entries of the ledger, newest first.
    async fn ledger_entries(&self, rows: Rows) -> Result<Vec<v1::LedgerEntry>, Error>;

    /// At most `limit` entries after the cursor, oldest first. Fails if the ledger lacks the cursor's own entry.
    async fn ledger_entries_after(&self, after: LedgerCursor, limit: u32) -> Result<Vec<v1::LedgerEntry>, Error>;

    /// The cursor before the first entry of this time or later.
    async fn ledger_cursor_at(&self, since: Timestamp) -> Result<LedgerCursor, Error>;

    /// The cursor after the newest entry, and the node's money in millisatoshi at that place.
    async fn ledger_end(&self) -> Result<(LedgerCursor, i64), Error>;

    /// From the database.
    async fn revoked_tokens(
        &self,
        request: v1::ListRevokedTokensRequest,
    ) -> Result<v1::ListRevokedTokensResponse, Error>;

    /// From the database.
    async fn filter_owned(&self, request: v1::FilterOwnedRequest) -> Result<v1::FilterOwnedResponse, Error>;

    /// What each operator may do.
    fn operators(&self) -> Arc<Operators>;

    /// The event log.
    fn events(&self) -> Arc<dyn EventSource>;

    async fn offer(&self, request: v1::GetOfferRequest) -> Result<v1::Offer, Error>;

    /// As [`Backend::payments`].
    async fn offers(&self, rows: Rows) -> Result<Vec<v1::Offer>, Error>;

    /// Decodes an invoice, an offer or a refund.
    fn decode(&self, request: v1::DecodeRequest) -> Result<v1::DecodeResponse, Error>;

    /// The ids of each channel and its peer, from the database.
    async fn channel_backup(&self) -> Result<v1::ChannelBackup, Error>;
}
