//! BOLT 12: creates our offers and refunds, and pays or claims those of others.
//!
//! The node cannot answer an offer that another program has made with its plain node id, because no PKCS#11 token can
//! make that signature.
//!
//! Uses `sending` and `receiving`, and neither of them uses this module.

mod calls;
mod lost;
mod refunds;

use std::sync::Arc;

use bitcoin::Network;
use holdfast_gossip::MessageRouter;
use holdfast_lightning::ldk::ChannelManager;
use holdfast_requests::calls::{Calls, outcomes::Outcomes};
use holdfast_signer_client::RemoteKeys;

pub use self::calls::no_offer;
use super::{offer_gate::KnownOffers, receiving::Receiving, sending::Sending};

/// The operators' calls for offers and refunds.
pub struct Offers {
    pub(crate) calls: Arc<Calls>,
    pub(crate) network: Network,
    pub(crate) keys: Arc<RemoteKeys>,
    pub(crate) manager: Arc<ChannelManager>,
    pub message_router: Arc<MessageRouter>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) known: Arc<KnownOffers>,
    pub(crate) sending: Arc<Sending>,
    pub(crate) receiving: Arc<Receiving>,
}
