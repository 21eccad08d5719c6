//! Assembles the parts that send, receive and forward payments.

use std::sync::{Arc, Mutex};

use tokio::task::block_in_place;

use super::common::Common;
use crate::{
    gateways::Gateways,
    payments::{
        Payments,
        events::PaymentEvents,
        expiry::Expiry,
        forwarding::{forwards::Forwards, switch::ForwardingSwitch},
        imported::ImportedHashes,
        offers::Offers,
        receiving::{Receiving, arrivals::Arrivals, fresh_claims::FreshClaims},
        sending::{
            Sending, accepted::Accepted, claims::ChainClaims, ended::EndedPayments, probe_results::ProbeResults,
        },
    },
    peers::dialer::Dialer,
    start::{error::StartError, shared::Shared, state::Core},
};

pub fn assemble(
    common: &Common,
    dialer: &Arc<Dialer>,
    gateways: &Arc<Gateways>,
    forwards: Arc<Forwards>,
) -> Result<(Arc<Payments>, PaymentEvents), StartError> {
    let Common { core, metrics, quarantine, closed, calls, outcomes, .. } = common;
    let Core { shared: Shared { network, keys, queue, kv, .. }, records, memory, routing, manager, restore, .. } = core;
    let arrivals = Arc::new(Arrivals::load(records, queue.clone()));
    let fresh_claims = Arc::new(FreshClaims::default());
    let probe_results = Arc::new(ProbeResults::default());
    let ended = Arc::new(EndedPayments::default());
    let accepted = Arc::new(Accepted {
        router: routing.router.clone(),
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
        router: routing.router.clone(),
        outcomes: outcomes.clone(),
        arrivals: arrivals.clone(),
        closed: closed.clone(),
        forwards: forwards.clone(),
        fresh_claims: fresh_claims.clone(),
        holds: memory.holds.clone(),
        offers: memory.offers.clone(),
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
        network: *network,
        keys: keys.clone(),
        manager: manager.clone(),
        outcomes: outcomes.clone(),
        router: routing.router.clone(),
        kv: kv.clone(),
        quarantine: quarantine.clone(),
        forwards: forwards.clone(),
        closed: closed.clone(),
        imported: imported.clone(),
        offers: memory.offers.clone(),
        arrivals,
        expiry: Expiry::load(kv.clone()),
        fresh_claims,
        holds: memory.holds.clone(),
        beginning: Default::default(),
        backlog: Default::default(),
    });
    let sending = Arc::new(Sending {
        calls: calls.clone(),
        network: *network,
        keys: keys.clone(),
        manager: manager.clone(),
        outcomes: outcomes.clone(),
        router: routing.router.clone(),
        dialer: dialer.clone(),
        quarantine: quarantine.clone(),
        forwards: forwards.clone(),
        receiving: receiving.clone(),
        imported: imported.clone(),
        offers: memory.offers.clone(),
        probe_results,
        claims: ChainClaims::new(core.shared.bitcoind.clone()),
        beginning: Default::default(),
        accepted,
        restore: restore.clone(),
        backlog: Default::default(),
    });
    let offers = Arc::new(Offers {
        calls: calls.clone(),
        network: *network,
        keys: keys.clone(),
        manager: manager.clone(),
        outcomes: outcomes.clone(),
        message_router: routing.message_router.clone(),
        known: memory.offers.clone(),
        sending: sending.clone(),
        receiving: receiving.clone(),
    });
    let switch = ForwardingSwitch { calls: calls.clone(), kv: kv.clone() };
    Ok((Arc::new(Payments { sending, receiving, offers, forwards, switch, imported }), events))
}
