//! A node built from LDK's parts. The harness drives it synchronously, without network, router or wallet.

use std::{
    cell::RefCell,
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use bitcoin::{
    Block, Network, Transaction,
    absolute::LockTime,
    secp256k1::{PublicKey, Secp256k1, Signing, Verification},
    transaction::Version,
};
use holdfast_lightning::start::monitors::WarmMonitors;
use holdfast_proto::signer::v1::order::What;
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::payment::{BlindedPaymentPath, ReceiveTlvs},
    chain::{
        BestBlock, ChannelMonitorUpdateStatus, Filter, Listen, Watch,
        chaininterface::{BroadcasterInterface, ConfirmationTarget, FeeEstimator},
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
    sign::{EntropySource, KeysManager, NodeSigner, Recipient, SignerProvider, ecdsa::EcdsaChannelSigner},
    types::payment::PaymentHash,
    util::{
        config::UserConfig,
        logger::{Logger, Record},
        persist::MonitorName,
    },
};

use crate::{chain::Chain, standby::MonitorCopy, store::Memory};

/// The keys of a node. The peers use LDK's own, and ours may use the signer.
pub trait Keys:
    NodeSigner + EntropySource + SignerProvider<EcdsaSigner = <Self as Keys>::Signer> + Send + Sync + 'static
{
    type Signer: EcdsaChannelSigner + Send + Sync + 'static;

    /// The signer's client, if the keys are in a signer.
    fn remote(&self) -> Option<&RemoteKeys> {
        None
    }

    /// The store's monitors. A standby's copy is of use only if the keys are in a signer.
    fn monitors(&self, store: &Memory, _copy: MonitorCopy) -> WarmMonitors<Self::Signer>
    where
        Self: Sized,
    {
        let mut monitors = WarmMonitors::default();
        monitors.follow(&mut store.load(&Default::default()), self);
        monitors
    }

    /// Shows the signer what is new on the chain, if the keys are in one.
    fn see(&self, _chain: &Arc<Mutex<Chain>>) {}

    /// Signs and shows an operator's order, if the keys are in a signer.
    fn order(&self, _what: What) {}

    /// Has an invoice for this hash signed, if the keys are in a signer.
    fn invoice(&self, _hash: PaymentHash) {}
}

impl Keys for KeysManager {
    type Signer = lightning::sign::InMemorySigner;
}

pub type SignerOf<K> = <K as Keys>::Signer;
pub type DynBroadcaster = dyn BroadcasterInterface + Send + Sync;
pub type DynPersist<K> = dyn Persist<SignerOf<K>> + Send + Sync;
pub type DynWatch<K> = dyn Watch<SignerOf<K>> + Send + Sync;
pub type DynFees = dyn FeeEstimator + Send + Sync;
pub type DynHandler = dyn ChannelMessageHandler + Send + Sync;

pub type Monitors<K> = ChainMonitor<
    SignerOf<K>,
    Arc<dyn Filter + Send + Sync>,
    Arc<DynBroadcaster>,
    Arc<DynFees>,
    Arc<Log>,
    Arc<DynPersist<K>>,
    Arc<K>,
>;

pub type Manager<K> = ChannelManager<
    Arc<DynWatch<K>>,
    Arc<DynBroadcaster>,
    Arc<K>,
    Arc<K>,
    Arc<K>,
    Arc<DynFees>,
    Arc<NoRouter>,
    Arc<NullMessageRouter>,
    Arc<Log>,
>;

pub struct Node<K: Keys> {
    pub id: PublicKey,
    pub keys: Arc<K>,
    pub manager: Arc<Manager<K>>,
    pub monitors: Arc<Monitors<K>>,
    pub broadcaster: Arc<DynBroadcaster>,
    /// Receives the messages from the network.
    pub handler: Arc<DynHandler>,
}

/// The parts that every node needs besides keys and persistence.
#[derive(Clone)]
pub struct Parts {
    pub fees: Arc<DynFees>,
    pub log: Arc<Log>,
    pub config: UserConfig,
}

pub fn node_id<K: Keys>(keys: &K) -> PublicKey {
    keys.get_node_id(Recipient::Node).unwrap()
}

impl<K: Keys> Node<K> {
    pub fn monitors(
        parts: &Parts,
        keys: &Arc<K>,
        broadcaster: &Arc<DynBroadcaster>,
        persist: Arc<DynPersist<K>>,
    ) -> Arc<Monitors<K>> {
        Arc::new(ChainMonitor::new(
            None,
            broadcaster.clone(),
            parts.log.clone(),
            parts.fees.clone(),
            persist,
            keys.clone(),
            keys.get_peer_storage_key(),
        ))
    }

    pub fn new_manager(
        parts: &Parts,
        keys: &Arc<K>,
        broadcaster: &Arc<DynBroadcaster>,
        watch: Arc<DynWatch<K>>,
        best_block: BestBlock,
    ) -> Arc<Manager<K>> {
        Arc::new(ChannelManager::new(
            parts.fees.clone(),
            watch,
            broadcaster.clone(),
            Arc::new(NoRouter),
            Arc::new(NullMessageRouter {}),
            parts.log.clone(),
            keys.clone(),
            keys.clone(),
            keys.clone(),
            parts.config.clone(),
            ChainParameters { network: Network::Regtest, best_block },
            1_700_000_000,
        ))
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

/// One constant fee rate for everything.
pub struct Fees;

impl FeeEstimator for Fees {
    fn get_est_sat_per_1000_weight(&self, _: ConfirmationTarget) -> u32 {
        253
    }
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

/// The last lines that LDK logged, for the report of a failed run.
pub struct Log {
    pub name: &'static str,
    pub lines: Arc<Mutex<VecDeque<String>>>,
    pub keep: usize,
}

impl Log {
    pub fn note(&self, line: impl FnOnce() -> String) {
        if self.keep == 0 {
            return;
        }
        let line = line();
        let mut lines = self.lines.lock().unwrap();
        if lines.len() == self.keep {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

impl Logger for Log {
    fn log(&self, record: Record) {
        self.note(|| format!("{} {} {}:{} {}", self.name, record.level, record.module_path, record.line, record.args));
    }
}
