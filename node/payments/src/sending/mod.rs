//! Sending: accepts payments and drives them to their end, within their limits, and sends probes.
//!
//! Uses `receiving` for our own invoices, `forwarding` to wait for peers and to settle lost forwards, and `gateways`
//! for tokens' budgets.

pub mod accepted;
pub(super) mod begin;
pub mod budget;
pub(crate) mod claims;
pub(crate) mod destination;
mod drive;
pub(crate) mod ended;
pub mod entry;
mod exact_routes;
mod internal;
pub mod job;
mod lost;
pub mod notes;
pub mod parts;
mod pay;
pub mod probe_results;
mod probes;
pub mod record;
mod routed;
mod routing;
mod send_to_route;
mod state;
mod unused_orders;
mod wrapped;

use std::sync::Arc;

use bitcoin::Network;
use holdfast_gossip::Router;
use holdfast_lightning::{ldk::ChannelManager, peers::dialer::Dialer};
use holdfast_requests::{
    calls::{Calls, backlog::Backlog, idempotency::Turns, outcomes::Outcomes},
    quarantine::Quarantine,
    restore::Restore,
};
use holdfast_signer_client::RemoteKeys;

use self::{accepted::Accepted, claims::ChainClaims, probe_results::ProbeResults};
use super::{
    forwarding::{forwards::Forwards, lost::LostForwards},
    imported::ImportedHashes,
    offer_gate::KnownOffers,
    receiving::Receiving,
};

/// The operators' calls that pay or probe, and the driver of accepted payments.
pub struct Sending {
    pub(crate) calls: Arc<Calls>,
    pub(crate) network: Network,
    pub(crate) keys: Arc<RemoteKeys>,
    pub(crate) manager: Arc<ChannelManager>,
    pub router: Arc<Router>,
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) quarantine: Arc<Quarantine>,
    pub(crate) forwards: Arc<Forwards>,
    pub(crate) receiving: Arc<Receiving>,
    pub(crate) imported: ImportedHashes,
    pub(crate) offers: Arc<KnownOffers>,
    pub(crate) probe_results: Arc<ProbeResults>,
    pub(crate) claims: ChainClaims,
    pub(crate) lost_forwards: LostForwards,
    /// The payments that were asked for, and that are not accepted yet.
    pub beginning: Turns,
    pub accepted: Arc<Accepted>,
    pub restore: Arc<Restore>,
    pub backlog: Backlog,
}

impl Sending {
    /// Waits until payments may begin. Right after a takeover, LDK would find no usable channel.
    pub(super) async fn peers_are_back(&self) {
        self.forwards.wait(&self.manager, &self.dialer).await;
    }
}
