//! The parts that almost every other part of the node needs.

use std::sync::Arc;

use bitcoin::Network;
use holdfast_chain::{Bitcoind, FeeEstimates};
use holdfast_commit::{broadcaster::BufferedBroadcaster, kv::BufferedKv, queue::CommitQueue};
use holdfast_gossip::Logger;
use holdfast_signer_client::{RemoteKeys, Steps};

use crate::run::catch_up::KnownHeight;

pub struct Shared {
    pub network: Network,
    pub keys: Arc<RemoteKeys>,
    /// The round trips to the signer that the channels share.
    pub steps: Arc<Steps>,
    pub fees: Arc<FeeEstimates>,
    pub bitcoind: Arc<Bitcoind>,
    pub queue: Arc<CommitQueue>,
    pub kv: Arc<BufferedKv>,
    pub broadcaster: Arc<BufferedBroadcaster>,
    pub logger: Logger,
}

impl Shared {
    pub fn known_height(&self) -> KnownHeight {
        let bitcoind = self.bitcoind.clone();
        Arc::new(move || bitcoind.known_height())
    }
}
