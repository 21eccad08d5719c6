//! LDK's generic types, filled in with this node's parts.

use std::sync::Arc;

use holdfast_chain::FeeEstimates;
use holdfast_commit::{
    broadcaster::BufferedBroadcaster, close_watch::CloseWatch, kv::BufferedKv, persister::BufferedPersister,
    policy_signatures::PolicySigner,
};
use holdfast_gossip::{Logger, MessageRouter, Router};
use holdfast_signer_client::{RemoteChannelSigner, RemoteKeys};
use holdfast_wallet::Wallet;
use lightning::{chain::Filter, util::sweep::OutputSweeperSync};

use super::sweeps::Sweeps;

/// Never set: the node reads whole blocks, so LDK need not register what to look for.
pub type NoFilter = Arc<dyn Filter + Send + Sync>;

pub type ChainMonitor = lightning::chain::chainmonitor::ChainMonitor<
    RemoteChannelSigner,
    NoFilter,
    Arc<BufferedBroadcaster>,
    Arc<FeeEstimates>,
    Logger,
    Arc<BufferedPersister>,
    Arc<RemoteKeys>,
>;

pub type ChannelManager = lightning::ln::channelmanager::ChannelManager<
    Arc<CloseWatch<Arc<ChainMonitor>>>,
    Arc<BufferedBroadcaster>,
    Arc<Router>,
    Arc<PolicySigner>,
    Arc<RemoteKeys>,
    Arc<FeeEstimates>,
    Arc<Router>,
    Arc<MessageRouter>,
    Logger,
>;

pub type Sweeper = OutputSweeperSync<
    Arc<BufferedBroadcaster>,
    Arc<Wallet>,
    Arc<FeeEstimates>,
    NoFilter,
    Arc<BufferedKv>,
    Logger,
    Arc<Sweeps>,
>;
