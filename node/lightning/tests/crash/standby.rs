//! A standby with the node's own copies of monitors and blocks. Each of its takeovers is compared with a cold load.

use std::sync::{Arc, Mutex};

use bitcoin::{Network, Transaction};
use futures::executor::block_on;
use holdfast_chain::{BlockCache, HeaderCache};
use holdfast_lightning::start::monitors::{ReadMonitor, WarmMonitors};
use holdfast_model::{Loaded, Versions};
use holdfast_signer_client::{PendingKeys, RemoteChannelSigner, RemoteKeys};
use lightning::{chain::chaininterface::BroadcasterInterface, sign::ecdsa::EcdsaChannelSigner, util::ser::Writeable};

use crate::{
    chain::{Chain, Source},
    store::Memory,
};

#[derive(Default)]
pub struct Standby {
    pub copy: MonitorCopy,
    pub headers: HeaderCache,
    pub blocks: BlockCache,
}

#[derive(Default)]
pub struct MonitorCopy {
    keys: PendingKeys,
    monitors: WarmMonitors<RemoteChannelSigner>,
    versions: Versions,
}

impl Standby {
    pub fn follow(&mut self, store: &Memory, chain: &Arc<Mutex<Chain>>) {
        self.copy.follow(store);
        let source = Source(chain.clone());
        let tip = block_on(self.headers.follow(&source, Network::Regtest)).unwrap();
        // After many new blocks, some are still missing at the next takeover.
        for _ in 0..8 {
            block_on(self.blocks.follow(&source, &self.headers, tip.header.block_hash())).unwrap();
        }
    }
}

impl MonitorCopy {
    fn follow(&mut self, store: &Memory) {
        let mut changes = store.load(&self.versions);
        self.monitors.follow(&mut changes, &self.keys);
        self.versions = changes.versions;
    }

    /// How many monitors a takeover would continue with further updates.
    pub fn continued(&self, store: &Memory) -> usize {
        let Loaded { continued, .. } = store.load(&self.versions);
        continued.len()
    }

    pub fn finish(mut self, store: &Memory, keys: &RemoteKeys) -> WarmMonitors<RemoteChannelSigner> {
        self.follow(store);
        self.keys.bind(keys);
        self.monitors
    }
}

/// Everything in the monitors. LDK encodes its maps in any order, so this counts how often each byte occurs.
pub fn contents<S: EcdsaChannelSigner>(monitors: &[ReadMonitor<S>]) -> impl PartialEq + use<S> {
    let content = |ReadMonitor { monitor, keys_id, .. }: &ReadMonitor<S>| {
        let mut counts = [0u32; 256];
        monitor.encode().into_iter().for_each(|byte| counts[usize::from(byte)] += 1);
        (monitor.channel_id(), *keys_id, monitor.get_latest_update_id(), monitor.current_best_block(), counts)
    };
    monitors.iter().map(content).collect::<Vec<_>>()
}

/// Keeps what it gets to broadcast.
#[derive(Default)]
pub struct Recorded(pub Mutex<Vec<Transaction>>);

impl BroadcasterInterface for Recorded {
    fn broadcast_transactions(&self, transactions: &[&Transaction]) {
        self.0.lock().unwrap().extend(transactions.iter().map(|tx| (*tx).clone()));
    }
}
