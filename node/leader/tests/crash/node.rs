//! A peer built from LDK's parts. The harness drives it synchronously, without network, router or wallet.

use std::{cell::RefCell, sync::Arc};

use bitcoin::{
    Block, BlockHash, Network, Transaction,
    absolute::LockTime,
    secp256k1::{PublicKey, Secp256k1, Signing, Verification},
    transaction::Version,
};
use lightning::{
    blinded_path::payment::{BlindedPaymentPath, ReceiveTlvs},
    chain::{
        BestBlock, ChannelMonitorUpdateStatus, Filter, Listen,
        chaininterface::{BroadcasterInterface, FeeEstimator},
        chainmonitor::{ChainMonitor, Persist},
        channelmonitor::{ChannelMonitor, ChannelMonitorUpdate},
    },
    events::{Event, EventsProvider, bump_transaction::BumpTransactionEvent},
    ln::{
        channel_state::ChannelDetails,
        channelmanager::{ChainParameters, ChannelManager},
        msgs::ChannelMessageHandler,
    },
    onion_message::messenger::NullMessageRouter,
    routing::router::{InFlightHtlcs, Route, RouteParameters, Router},
    sign::{InMemorySigner, KeysManager, NodeSigner, Recipient, SignerProvider, ecdsa::EcdsaChannelSigner},
    util::{config::UserConfig, persist::MonitorName, ser::ReadableArgs},
};

use crate::{log::Log, standby::Recorded};

pub type DynBroadcaster = dyn BroadcasterInterface + Send + Sync;
pub type DynFees = dyn FeeEstimator + Send + Sync;
pub type DynHandler = dyn ChannelMessageHandler + Send + Sync;

pub type Monitors = ChainMonitor<
    InMemorySigner,
    Arc<dyn Filter + Send + Sync>,
    Arc<DynBroadcaster>,
    Arc<DynFees>,
    Arc<Log>,
    Arc<Instant>,
    Arc<KeysManager>,
>;

pub type Manager = ChannelManager<
    Arc<Monitors>,
    Arc<DynBroadcaster>,
    Arc<KeysManager>,
    Arc<KeysManager>,
    Arc<KeysManager>,
    Arc<DynFees>,
    Arc<NoRouter>,
    Arc<NullMessageRouter>,
    Arc<Log>,
>;

pub struct Node {
    pub id: PublicKey,
    pub keys: Arc<KeysManager>,
    pub manager: Arc<Manager>,
    pub monitors: Arc<Monitors>,
    pub broadcaster: Arc<DynBroadcaster>,
    /// Receives the messages from the network.
    pub handler: Arc<DynHandler>,
}

/// The parts that every node needs besides keys.
pub struct Parts {
    pub fees: Arc<DynFees>,
    pub log: Arc<Log>,
    pub config: UserConfig,
}

impl Node {
    pub fn new(parts: Parts, keys: KeysManager, broadcaster: Arc<DynBroadcaster>, best_block: BestBlock) -> Self {
        let (Parts { fees, log, config }, keys) = (parts, Arc::new(keys));
        let monitors = Arc::new(ChainMonitor::new(
            None,
            broadcaster.clone(),
            log.clone(),
            fees.clone(),
            Arc::new(Instant),
            keys.clone(),
            keys.get_peer_storage_key(),
        ));
        let manager = Arc::new(ChannelManager::new(
            fees,
            monitors.clone(),
            broadcaster.clone(),
            Arc::new(NoRouter),
            Arc::new(NullMessageRouter {}),
            log,
            keys.clone(),
            keys.clone(),
            keys.clone(),
            config,
            ChainParameters { network: Network::Regtest, best_block },
            1_700_000_000,
        ));
        let id = keys.get_node_id(Recipient::Node).unwrap();
        Self { id, keys, handler: manager.clone(), manager, monitors, broadcaster }
    }

    /// The channels, in an order that does not depend on hashing.
    pub fn channels(&self) -> Vec<ChannelDetails> {
        let mut channels = self.manager.list_channels();
        channels.sort_by_key(|channel| channel.channel_id.0);
        channels
    }

    /// Takes the events out of manager and monitors. The caller acts on them before anything else happens.
    pub fn take_events(&self) -> Vec<Event> {
        let events = RefCell::new(Vec::new());
        let take = |event| {
            events.borrow_mut().push(event);
            Ok(())
        };
        self.manager.process_pending_events(&take);
        self.monitors.process_pending_events(&take);
        events.into_inner()
    }

    pub fn connect(&self, block: &Block, height: u32) {
        self.monitors.block_connected(block, height);
        self.manager.block_connected(block, height);
    }

    pub fn disconnect(&self, fork: BestBlock) {
        self.monitors.blocks_disconnected(fork);
        self.manager.blocks_disconnected(fork);
    }

    /// The timer that a node runs once a minute. Among other things, it gives up on payments whose other parts never
    /// came.
    pub fn tick(&self) {
        self.manager.timer_tick_occurred();
        self.monitors.rebroadcast_pending_claims();
    }

    /// Returns what a copy of one of its monitors would send to close the channel. The commitment comes first.
    pub fn close_with(&self, mut monitor: &[u8], fees: &impl FeeEstimator, log: &Log) -> Vec<Transaction> {
        let keys = &*self.keys;
        let (_, copy) = <(BlockHash, ChannelMonitor<InMemorySigner>)>::read(&mut monitor, (keys, keys)).unwrap();
        let sent = Recorded::default();
        copy.broadcast_latest_holder_commitment_txn(&&sent, &fees, &log);
        let all = RefCell::new(sent.0.into_inner().unwrap());
        let with_anchors = |event| {
            if let Event::BumpTransaction(BumpTransactionEvent::ChannelClose { commitment_tx, .. }) = event {
                all.borrow_mut().push(commitment_tx);
            }
            Ok(())
        };
        copy.process_pending_events(&&with_anchors, &log).unwrap();
        let mut all = all.into_inner();
        all.sort_by_key(|tx| !holdfast_encoding::is_commitment(tx));
        all
    }

    /// Broadcasts a commitment with anchors, or its HTLC claims, without paying fees: the harness mines them anyway.
    pub fn bump(&self, event: &BumpTransactionEvent) {
        let secp = Secp256k1::new();
        match event {
            BumpTransactionEvent::ChannelClose { commitment_tx, .. } => {
                self.broadcaster.broadcast_transactions(&[commitment_tx]);
            }
            BumpTransactionEvent::HTLCResolution { htlc_descriptors, tx_lock_time, .. } => {
                for descriptor in htlc_descriptors {
                    let mut tx = Transaction {
                        version: Version::TWO,
                        lock_time: *tx_lock_time,
                        input: vec![descriptor.unsigned_tx_input()],
                        output: vec![descriptor.tx_output(&secp)],
                    };
                    if descriptor.preimage.is_some() {
                        tx.lock_time = LockTime::ZERO;
                    }
                    let signer = self.keys.derive_channel_signer(descriptor.channel_derivation_parameters.keys_id);
                    let signature = signer.sign_holder_htlc_transaction(&tx, 0, descriptor, &secp).unwrap();
                    let script = descriptor.witness_script(&secp);
                    tx.input[0].witness = descriptor.tx_input_witness(&signature, &script);
                    self.broadcaster.broadcast_transactions(&[&tx]);
                }
            }
        }
    }
}

/// Persists nothing, and reports success.
pub struct Instant;

impl<S: EcdsaChannelSigner> Persist<S> for Instant {
    fn persist_new_channel(&self, _: MonitorName, _: &ChannelMonitor<S>) -> ChannelMonitorUpdateStatus {
        ChannelMonitorUpdateStatus::Completed
    }

    fn update_persisted_channel(
        &self,
        _: MonitorName,
        _: Option<&ChannelMonitorUpdate>,
        _: &ChannelMonitor<S>,
    ) -> ChannelMonitorUpdateStatus {
        ChannelMonitorUpdateStatus::Completed
    }

    fn archive_persisted_channel(&self, _: MonitorName) {}
}

/// Finds no routes, because the harness makes them itself.
pub struct NoRouter;

impl Router for NoRouter {
    fn find_route(
        &self,
        _: &PublicKey,
        _: &RouteParameters,
        _: Option<&[&ChannelDetails]>,
        _: InFlightHtlcs,
    ) -> Result<Route, &'static str> {
        Err("the harness makes the routes")
    }

    fn create_blinded_payment_paths<T: Signing + Verification>(
        &self,
        _: PublicKey,
        _: Vec<ChannelDetails>,
        _: ReceiveTlvs,
        _: Option<u64>,
        _: &Secp256k1<T>,
    ) -> Result<Vec<BlindedPaymentPath>, ()> {
        Err(())
    }
}
