//! The parts that peers, channels and payments have in common.

use std::sync::Arc;

use bitcoin::secp256k1::PublicKey;
use holdfast_lightning::{channels::unfunded::Unfunded, peers::handlers::relation};
use holdfast_model::Reader;
use holdfast_payments::forwarding::closed::ClosedChannels;
use holdfast_requests::{
    calls::{Calls, outcomes::Outcomes},
    metrics::NodeMetrics,
    quarantine::Quarantine,
};
use tokio::task::block_in_place;

use crate::start::{shared::Shared, state::Core};

pub struct Common {
    pub core: Core,
    pub term: u64,
    pub reader: Arc<dyn Reader>,
    pub metrics: NodeMetrics,
    pub quarantine: Arc<Quarantine>,
    pub closed: Arc<ClosedChannels>,
    pub unfunded: Arc<Unfunded>,
    pub calls: Arc<Calls>,
    pub outcomes: Arc<Outcomes>,
}

impl Common {
    pub fn load(core: Core, term: u64, reader: Arc<dyn Reader>, metrics: NodeMetrics) -> Self {
        let Core { shared: Shared { keys, queue, kv, .. }, records, chain_monitor, manager, .. } = &core;
        let relation = |peer: &PublicKey| relation(manager, peer);
        let quarantine = Arc::new(Quarantine::load(kv.clone(), term, metrics.clone(), relation));
        let closed =
            Arc::new(ClosedChannels { kv: kv.clone(), monitors: chain_monitor.clone(), restore: core.restore.clone() });
        let listed = manager.list_channels();
        let unfunded = Arc::new(Unfunded::load(queue.clone(), records, &listed));
        block_in_place(|| queue.with_state(|locked| closed.saw_blocks(locked, listed)));
        let calls = Arc::new(Calls::new(queue.clone(), kv.clone(), reader.clone(), keys.clone()));
        Self { core, term, reader, metrics, quarantine, closed, unfunded, calls, outcomes: Arc::default() }
    }
}
