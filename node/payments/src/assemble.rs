//! Assembles the parts that send, receive and forward payments.

use std::{collections::HashMap, sync::Arc};

use bitcoin::Network;
use holdfast_chain::Bitcoind;
use holdfast_commit::{kv::BufferedKv, queue::CommitQueue};
use holdfast_gossip::{MessageRouter, Router};
use holdfast_lightning::{ldk::ChannelManager, peers::dialer::Dialer};
use holdfast_model::KvKey;
use holdfast_requests::{
    calls::{Calls, outcomes::Outcomes},
    gateways::Gateways,
    metrics::NodeMetrics,
    quarantine::Quarantine,
    restore::Restore,
};
use holdfast_signer_client::RemoteKeys;
use parking_lot::Mutex;
use tokio::task::block_in_place;

use super::{
    Payments,
    events::PaymentEvents,
    expiry::Expiry,
    forwarding::{closed::ClosedChannels, forwards::Forwards, lost::LostForwards, switch::ForwardingSwitch},
    imported::ImportedHashes,
    offer_gate::KnownOffers,
    offers::Offers,
    receiving::{
        Receiving,
        arrivals::Arrivals,
        claims::{ClaimParts, Claims},
        holds::Holds,
        receipts::RecentReceipts,
    },
    sending::{
        Sending,
        accepted::{Accepted, RecordError},
        claims::ChainClaims,
        ended::EndedPayments,
        probe_results::ProbeResults,
    },
};

pub struct PaymentParts {
    pub network: Network,
    pub keys: Arc<RemoteKeys>,
    pub bitcoind: Arc<Bitcoind>,
    pub queue: Arc<CommitQueue>,
    pub kv: Arc<BufferedKv>,
    pub manager: Arc<ChannelManager>,
    pub router: Arc<Router>,
    pub message_router: Arc<MessageRouter>,
    pub dialer: Arc<Dialer>,
    pub calls: Arc<Calls>,
    pub outcomes: Arc<Outcomes>,
    pub gateways: Arc<Gateways>,
    pub restore: Arc<Restore>,
    pub quarantine: Arc<Quarantine>,
    pub closed: Arc<ClosedChannels>,
    pub forwards: Arc<Forwards>,
    pub holds: Arc<Holds>,
    pub known_offers: Arc<KnownOffers>,
    pub metrics: NodeMetrics,
}

impl Payments {
    /// Takes over the payments that the last leader has accepted. Also returns the handler of LDK's events about payments.
    pub fn load(
        records: &HashMap<KvKey, Vec<u8>>,
        parts: PaymentParts,
    ) -> Result<(Arc<Self>, PaymentEvents), RecordError> {
        let PaymentParts {
            network,
            keys,
            bitcoind,
            queue,
            kv,
            manager,
            router,
            message_router,
            dialer,
            calls,
            outcomes,
            gateways,
            restore,
            quarantine,
            closed,
            forwards,
            holds,
            known_offers,
            metrics,
        } = parts;
        let arrivals = Arc::new(Arrivals::load(records, queue.clone()));
        let claims = Arc::new(Claims::load(ClaimParts {
            queue: queue.clone(),
            kv: kv.clone(),
            monitors: closed.monitors.clone(),
            restore: restore.clone(),
            quarantine: quarantine.clone(),
            outcomes: outcomes.clone(),
            arrivals: arrivals.clone(),
            holds: holds.clone(),
        }));
        let probe_results = Arc::new(ProbeResults::default());
        let ended = Arc::new(EndedPayments::default());
        let accepted = Arc::new(Accepted {
            router: router.clone(),
            kv: kv.clone(),
            queue: queue.clone(),
            manager: manager.clone(),
            gateways: gateways.clone(),
            outcomes: outcomes.clone(),
            ended: ended.clone(),
            metrics: metrics.clone(),
            entries: Mutex::default(),
            woken: Default::default(),
            scheduled: Default::default(),
        });
        block_in_place(|| queue.with_state(|locked| accepted.inherit(locked)))?;
        let events = PaymentEvents {
            manager: manager.clone(),
            queue: queue.clone(),
            keys: keys.clone(),
            router: router.clone(),
            arrivals: arrivals.clone(),
            closed: closed.clone(),
            forwards: forwards.clone(),
            claims: claims.clone(),
            holds: holds.clone(),
            offers: known_offers.clone(),
            probe_results: probe_results.clone(),
            ended,
            accepted: accepted.clone(),
            metrics: metrics.clone(),
        };
        let imported = ImportedHashes { calls: calls.clone(), kv: kv.clone() };
        let receiving = Arc::new(Receiving {
            asking: Arc::default(),
            restore: restore.clone(),
            calls: calls.clone(),
            network,
            keys: keys.clone(),
            manager: manager.clone(),
            outcomes: outcomes.clone(),
            router: router.clone(),
            kv: kv.clone(),
            quarantine: quarantine.clone(),
            forwards: forwards.clone(),
            closed: closed.clone(),
            imported: imported.clone(),
            offers: known_offers.clone(),
            arrivals,
            expiry: Expiry::load(kv.clone()),
            claims,
            holds: holds.clone(),
            receipts: RecentReceipts::new(queue.clone()),
            beginning: Default::default(),
            backlog: Default::default(),
        });
        let sending = Arc::new(Sending {
            calls: calls.clone(),
            network,
            keys: keys.clone(),
            manager: manager.clone(),
            outcomes: outcomes.clone(),
            router: router.clone(),
            dialer: dialer.clone(),
            quarantine: quarantine.clone(),
            forwards: forwards.clone(),
            receiving: receiving.clone(),
            imported: imported.clone(),
            offers: known_offers.clone(),
            probe_results,
            claims: ChainClaims::new(bitcoind),
            lost_forwards: LostForwards {
                manager: manager.clone(),
                monitors: closed.monitors.clone(),
                restore: restore.clone(),
                queue: queue.clone(),
                unreported: Mutex::default(),
            },
            beginning: Default::default(),
            accepted,
            restore: restore.clone(),
            backlog: Default::default(),
        });
        let offers = Arc::new(Offers {
            calls: calls.clone(),
            network,
            keys: keys.clone(),
            manager: manager.clone(),
            outcomes: outcomes.clone(),
            message_router,
            known: known_offers.clone(),
            sending: sending.clone(),
            receiving: receiving.clone(),
        });
        let switch = ForwardingSwitch { calls: calls.clone(), kv: kv.clone() };
        Ok((Arc::new(Self { sending, receiving, offers, forwards, switch, imported }), events))
    }
}
