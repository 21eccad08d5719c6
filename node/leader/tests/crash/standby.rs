//! A standby with the node's own copies of the store and of blocks. Each of its takeovers is compared with a cold load.

use std::sync::Mutex;

use bitcoin::{Network, Transaction};
use holdfast_chain::{Bitcoind, BlockCache, FeeEstimates, HeaderCache};
use holdfast_gossip::logger::TracingLogger;
use holdfast_leader::{
    Warm,
    start::monitors::{ReadMonitor, WarmMonitors},
};
use holdfast_model::{Loaded, Versions};
use holdfast_signer_client::{PendingKeys, RemoteChannelSigner, RemoteKeys};
use lightning::{chain::chaininterface::BroadcasterInterface, util::ser::Writeable};

use crate::store::Memory;

#[derive(Default)]
pub struct Standby {
    pub warm: Warm,
    /// The same monitors as in `warm`, which the takeover consumes.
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
    pub async fn follow(&mut self, store: &Memory, bitcoind: &Bitcoind) {
        self.warm.follow(&mut store.load(self.warm.versions()));
        self.copy.follow(store);
        let tip = self.headers.follow(bitcoind, Network::Regtest).await.unwrap();
        // After many new blocks, some are still missing at the next takeover.
        for _ in 0..8 {
            self.blocks.follow(bitcoind, &self.headers, tip.header.block_hash()).await.unwrap();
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

    pub fn must_equal_cold_load(self, store: &Memory, keys: &RemoteKeys, fees: &FeeEstimates) {
        if self.versions.monitors.is_empty() {
            return;
        }
        let [warm, cold] = [self, Self::default()].map(|mut copy| {
            copy.follow(store);
            copy.keys.bind(keys);
            let sent = Recorded::default();
            let (read, unreadable) = copy.monitors.take_over(&&sent, &fees, &&TracingLogger);
            assert!(unreadable.is_empty());
            // Signatures are randomised, and no part of an id.
            (contents(&read), sent.0.into_inner().unwrap().iter().map(Transaction::compute_txid).collect::<Vec<_>>())
        });
        assert!(warm.0 == cold.0, "the standby's monitors differ from a cold load");
        assert_eq!(warm.1, cold.1, "the standby broadcasts something else than a cold load");
    }
}

/// Everything in the monitors. LDK encodes its maps in any order, so this counts how often each byte occurs.
fn contents(monitors: &[ReadMonitor<RemoteChannelSigner>]) -> impl PartialEq + use<> {
    let content = |ReadMonitor { monitor, keys_id, .. }: &ReadMonitor<_>| {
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
