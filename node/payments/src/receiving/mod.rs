//! Receiving: creates invoices, and claims, holds or refuses the payments that arrive.
//!
//! May use `forwarding`, and imports nothing from `sending`.

pub(crate) mod arrivals;
pub mod claims;
pub mod holds;
mod invoices;
pub mod lost;
mod new_invoices;
pub mod receipts;
mod receive;
mod settle;
mod timeouts;

use std::sync::Arc;

use bitcoin::Network;
use holdfast_commit::kv::BufferedKv;
use holdfast_gossip::Router;
use holdfast_lightning::ldk::ChannelManager;
use holdfast_model::{Direction, PaymentRow};
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::{
    calls::{Calls, backlog::InvoiceBacklog, idempotency::Turns, outcomes::Outcomes},
    quarantine::Quarantine,
    restore::Restore,
};
use holdfast_signer_client::RemoteKeys;

use self::{arrivals::Arrivals, claims::Claims, holds::Holds, receipts::RecentReceipts};
use super::{
    expiry::Expiry,
    forwarding::{closed::ClosedChannels, forwards::Forwards},
    imported::ImportedHashes,
    offer_gate::KnownOffers,
    records::payment_message,
};

/// The operators' calls for invoices, and the decisions about payments that arrive.
pub struct Receiving {
    pub(crate) calls: Arc<Calls>,
    pub(crate) kv: Arc<BufferedKv>,
    pub(crate) network: Network,
    pub(crate) keys: Arc<RemoteKeys>,
    pub(crate) manager: Arc<ChannelManager>,
    pub(crate) router: Arc<Router>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) restore: Arc<Restore>,
    pub(crate) forwards: Arc<Forwards>,
    pub(crate) closed: Arc<ClosedChannels>,
    pub(crate) imported: ImportedHashes,
    pub(crate) offers: Arc<KnownOffers>,
    pub(crate) arrivals: Arc<Arrivals>,
    pub expiry: Expiry,
    pub claims: Arc<Claims>,
    pub holds: Arc<Holds>,
    pub receipts: RecentReceipts,
    /// The invoices that were asked for with a given hash, and that are not durable yet.
    pub(crate) beginning: Turns,
    /// Held during a question about lost deposits, so that lookups cannot block all threads while the signers are away.
    pub(crate) asking: Arc<tokio::sync::Mutex<()>>,
    pub(crate) backlog: InvoiceBacklog,
}

impl Receiving {
    /// The row of one of our invoices, and of its payment if there is one.
    pub(super) async fn inbound(&self, payment_hash: [u8; 32]) -> Result<v1::Payment, Error> {
        self.inbound_row(payment_hash).await.map(payment_message)
    }

    async fn inbound_row(&self, payment_hash: [u8; 32]) -> Result<PaymentRow, Error> {
        let row = self.calls.reader().payment_in(payment_hash, Direction::Inbound).await?;
        row.ok_or_else(|| Error::Internal("a committed invoice has no row".into()))
    }
}
