//! Everything between winning the leader's lock and running the node.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use holdfast_gossip::announcement::Announcement;
use holdfast_leader::{Assembled, LightningNode, NodeParts, Phases, Sources, Warm};
use holdfast_model::Loaded;
use holdfast_net::Outbound;
use holdfast_proto::error::Error;
use holdfast_requests::metrics::NodeMetrics;
use holdfast_signer_client::{Fatal, Options, RemoteKeys, Transport};
use holdfast_store::{
    measured::CommitTimes,
    postgres::{NodeIdentity, PgCaches, PgReader, PgStore},
};
use holdfast_wallet::Destinations;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter},
};

use super::{RETRY, Replica, ReplicaError, chain::RecentChain, end, heartbeat::Heartbeat};

pub(super) struct Prepared {
    pub(super) assembled: Assembled,
    pub(super) store: Arc<PgStore>,
    pub(super) times: CommitTimes,
}

impl Replica {
    /// Everything between winning the leader's lock and running the node.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        heartbeat: &Heartbeat,
        destinations: Arc<Destinations>,
        phases: &mut Phases,
    ) -> Result<Prepared, ReplicaError> {
        let term = heartbeat.term;
        // Ask before the takeover claims the database.
        let was_emptied = self.may_have_lost_database(term).await;
        // Announce the term before writing anything, so that the signer refuses every older term. The store knows our
        // term already, so its data can be read meanwhile.
        let signer = async {
            self.announce_term(term).await;
            self.connect_keys(term, destinations.clone()).await
        };
        let known = *self.node_id.lock();
        let (keys, (store, loaded, warm)) = match known {
            Some(node_id) => {
                let (keys, opened) = tokio::join!(signer, self.open_store(term, node_id));
                let opened = opened?;
                (keys?, opened)
            }
            None => {
                let keys = signer.await?;
                let opened = self.open_store(term, keys.node_id().serialize()).await?;
                (keys, opened)
            }
        };
        self.load_roles(&warm)?;
        if let Some(mark) = warm.record(&LightningNode::mark_key()) {
            heartbeat.keep(mark);
        }
        // It was empty until now.
        let _ = heartbeat.store.set(store.clone());
        let (peers, progress) = tokio::join!(self.peer_rows(), self.show_mark(heartbeat));
        phases.end("announce-and-load");
        let RecentChain { headers, blocks } = self.chain.lock().await.take().unwrap_or_default();
        let metrics = NodeMetrics::default();
        let times = CommitTimes::default();
        self.report(&keys, &store, &times, &metrics);
        let sources = Sources {
            network: self.config.network,
            keys,
            destinations,
            bitcoind: self.bitcoind.clone(),
            fees: self.fees.clone(),
            headers,
            blocks,
            warm,
            loaded,
            caches: Box::new(PgCaches::new(self.config.postgres.clone(), term)),
            progress,
            routing: self.config.routing.clone(),
            deposit_confirmations: self.config.wallet.deposit_confirmations,
            monitor_writes: Default::default(),
        };
        let parts = NodeParts {
            term,
            sources,
            peers_runtime: self.peers_runtime.handle().clone(),
            announcement: Announcement {
                alias: self.config.alias.to_bytes(),
                color: self.config.color.to_bytes(),
                addresses: self.config.peers.announce.clone(),
            },
            outbound: Arc::new(Outbound::new(self.config.tor.clone())),
            rapid_sync: self.config.gossip.rapid_sync.clone(),
            metrics,
            acceptance: self.config.channels.clone(),
            reserve: self.config.wallet.reserve(),
            consolidation_sat_per_vb: self.config.wallet.consolidate_up_to_sat_per_vb,
            ceiling_sat: self.config.wallet.ceiling_sat,
            leave_backup: self.config.peers.leave_backup,
            reader: Arc::new(PgReader::of_primary(self.config.postgres.clone())),
            peers,
        };
        let assembled = LightningNode::assemble(parts, phases).await?;
        if was_emptied || assembled.node.restore().behind().is_some() {
            self.grant_only_reading();
        }
        heartbeat.node.get_or_init(|| assembled.node.clone());
        if let Some(metrics) = self.metrics.get() {
            metrics.register(|registry| assembled.committer.register(registry));
        }
        Ok(Prepared { assembled, store, times })
    }

    async fn open_store(&self, term: u64, node_id: [u8; 33]) -> Result<(Arc<PgStore>, Loaded, Warm), ReplicaError> {
        let identity = NodeIdentity { node_id, network: self.config.network };
        let mut warm = std::mem::take(&mut *self.copy.lock().await);
        let (store, mut loaded) =
            Box::pin(PgStore::take_over(&self.config.postgres, term, identity, warm.versions())).await?;
        tracing::info!(
            monitors = loaded.monitors.len(),
            continued = loaded.continued.len(),
            records = loaded.kv.len(),
            "has read what its copy of the node lacked"
        );
        tokio::task::block_in_place(|| warm.follow(&mut loaded));
        warm.follow_gossip(&PgCaches::new(self.config.postgres.clone(), term), self.config.network).await;
        Ok((Arc::new(store), loaded, warm))
    }

    /// Adds the leader's metrics to those of the replica.
    fn report(&self, keys: &RemoteKeys, store: &Arc<PgStore>, times: &CommitTimes, payments: &NodeMetrics) {
        if let Some(metrics) = self.metrics.get() {
            metrics.register(|registry| {
                keys.metrics().register(registry);
                payments.register(registry);
                times.register(registry);
                registry.register_collector(Box::new(Commits(store.clone())));
            });
        }
    }

    async fn announce_term(&self, term: u64) {
        let mut told = false;
        loop {
            match self.signer.announce_term(term).await {
                Ok(newest) if newest == term => return,
                Ok(newest) | Err(Error::StaleTerm { newest }) => end(&Fatal::StaleTerm { newest }),
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::warn!(%error, "waiting for the signer to accept the term");
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    async fn connect_keys(&self, term: u64, destinations: Arc<Destinations>) -> Result<Arc<RemoteKeys>, ReplicaError> {
        let reporter = self.crash_reporter(term);
        let on_fatal = move |fatal: Fatal| match &fatal {
            Fatal::Refused { call, .. } => reporter.end(&format!("the signer refused {call}"), &fatal),
            Fatal::StaleTerm { .. } | Fatal::Deadline { .. } => end(&fatal),
        };
        let options = Options { deadline: self.config.signer.deadline, on_fatal: Arc::new(on_fatal) };
        let transport: Arc<dyn Transport> = self.signer.clone();
        let keys = tokio::task::block_in_place(|| RemoteKeys::over(transport, options, term, destinations))?;
        self.must_be_our_network(&keys.info().network)?;
        Ok(Arc::new(keys))
    }

    async fn peer_rows(&self) -> Vec<holdfast_model::PeerRow> {
        loop {
            match self.reader.peers().await {
                Ok(peers) => return peers,
                Err(error) => {
                    tracing::warn!(%error, "waiting for the list of peers");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }
}

/// The store's counters: `holdfast_commits_total` and `holdfast_commit_retries_total`, and to show how much of the
/// channel manager had changed, `holdfast_manager_bytes_total` and `holdfast_manager_bytes_written_total`.
struct Commits(Arc<PgStore>);

impl fmt::Debug for Commits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.stats().fmt(f)
    }
}

impl Collector for Commits {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stats = self.0.stats();
        for (name, help, count) in [
            ("commits", "Batches committed", &stats.commits),
            ("commit_retries", "Commits that had to be repeated", &stats.retries),
            ("manager_bytes", "Bytes of the channel manager that were to be saved", &stats.manager_bytes),
            ("manager_bytes_written", "Bytes of the channel manager that had changed", &stats.chunk_bytes),
        ] {
            let count = ConstCounter::new(count.load(Ordering::Relaxed));
            count.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        Ok(())
    }
}
