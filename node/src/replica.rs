//! The life of one process: it stands by with warm caches, leads at most once, and exits.
//!
//! A replica that loses the lead exits at once, because nothing in its memory may act any more. The service manager
//! restarts it as a standby. While Postgres or bitcoind is unavailable, the replica waits; it waits for the signer
//! until `signer.deadline_seconds`.

mod aside;
mod away;
mod backend;
mod calls;
mod chain;
mod crash;
mod doctor;
mod feed;
mod fit;
mod follow;
mod fronts;
mod heartbeat;
mod imported;
mod lost_owners;
mod members;
mod own_address;
mod preimages;
mod prepare;
mod presence;
mod proofs;
mod receipts;
mod rehearsal;
mod roles;
mod signers;
mod step_down;
#[cfg(test)]
mod tests;
mod twins;
mod warm;

use std::{
    fmt, process,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bitcoin::Network;
use futures::{TryFutureExt, future::BoxFuture};
use holdfast_api::{Metrics, Operators};
use holdfast_chain::{Bitcoind, FeeEstimates};
use holdfast_config::NodeConfig;
use holdfast_hub::FollowCalls;
use holdfast_leader::{Assembled, LightningNode, NodeCommitter, Phases, StartError, Warm};
use holdfast_model::{CommitError, Store};
use holdfast_net::Instance;
use holdfast_ops::{exit::Exit, progress, telemetry};
use holdfast_proto::{
    error::Error,
    tls::{Credentials, TlsError},
};
use holdfast_signer_client::Grpc;
use holdfast_store::{
    leader::{self, Leadership, ReplicaInfo, StandError},
    measured::{CommitTimes, Measured},
    postgres::{self, PgReader, StoreError},
};
use holdfast_wallet::Destinations;
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::timeout,
};

pub use aside::Aside;
use chain::RecentChain;
use crash::CrashReporter;
pub use crash::end_after_hang;
use feed::Feed;
use fronts::PeerEntrance;
use heartbeat::{Heartbeat, keep_marks, report_progress};
pub use rehearsal::child::run as rehearse;
use warm::Health;

/// One replica, standing by or leading.
pub struct Replica {
    config: NodeConfig,
    name: String,
    bitcoind: Arc<Bitcoind>,
    /// Runs the connections to the bitcoinds, so that large blocks delay no health check.
    _chain_runtime: Aside,
    fees: Arc<FeeEstimates>,
    signer: Arc<Grpc>,
    reader: Arc<PgReader>,
    /// Has its own connection, because its commits may wait for a standby.
    receipts: Arc<PgReader>,
    /// When a gateway has last demanded receipts.
    receipts_demanded_at: watch::Sender<Option<tokio::time::Instant>>,
    /// What the leader knows of its proofs for gateways.
    proofs: Arc<proofs::State>,
    aside: Arc<Aside>,
    /// Runs the hub and a built-in front, which answer pings while LDK waits for the signer.
    peers_runtime: Aside,
    front_calls: Arc<FollowCalls>,
    feed: Arc<Feed>,
    operators: Arc<Operators>,
    /// The leader takes it. Locked during each update, so that a takeover never finds it half-updated.
    chain: tokio::sync::Mutex<Option<RecentChain>>,
    /// The leader takes this too.
    copy: tokio::sync::Mutex<Warm>,
    rechecks: follow::Rechecks,
    /// Whether `chain` has been complete.
    has_blocks: AtomicBool,
    metrics: OnceLock<Arc<Metrics>>,
    credentials: Credentials,
    /// The node id that the signer reports. It never changes.
    node_id: Mutex<Option<[u8; 33]>>,
    health: Mutex<Health>,
    /// Notified whenever Postgres shows the session of another replica's process.
    other_session_seen: Notify,
    trends: Mutex<doctor::Trends>,
    history_check: Arc<doctor::HistoryCheck>,
    /// How many losses of the guard's records operators had accepted before this replica took over. A leader compares
    /// its channels with the records only at its start, so another loss needs another leader.
    accepted_losses: AtomicU64,
    role: RwLock<Role>,
    handovers: watch::Sender<Option<mpsc::Sender<HandoverRequest>>>,
}

enum Role {
    StandingBy,
    Leading { term: u64, node: Arc<LightningNode>, commits: CommitTimes },
}

type HandoverRequest = oneshot::Sender<u64>;

/// Why a replica cannot stand by or cannot go on. Waiting does not help with any of these.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("tls: {0}")]
    Tls(TlsError),
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    #[error("bitcoind: {0}")]
    Bitcoind(std::io::Error),
    #[error("bitcoind is on a network other than {0}: check bitcoind.url and network in the configuration")]
    WrongChain(Network),
    #[error("the signer is configured for {signers}, but this replica for {ours}: correct `network` in one of them")]
    SignerNetwork { signers: String, ours: Network },
    #[error("a new node on bitcoin needs your choice, because {0}")]
    Choice(String),
    #[error("signer: {0}")]
    Signer(#[from] Error),
    #[error("leadership: {0}")]
    Stand(#[from] StandError),
    #[error("store: {0}")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Start(#[from] StartError),
    #[error("cannot listen for {whom} on {address}: {error}: free this port, or change {whom}.listen")]
    Listen { whom: &'static str, address: std::net::SocketAddr, error: std::io::Error },
}

/// The leader has handed over, so the process may exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandedOver {
    pub term: u64,
}

/// The exit code after a handover that no signal has asked for. After 0, a supervisor that restarts only failures would leave
/// the replica down, although the node needs it as a standby, or as its next leader.
pub const EXIT_AFTER_HANDOVER: Exit = Exit::Unavailable;

impl Replica {
    /// Must be called on a multi-threaded runtime. Connects only to the bitcoinds yet.
    pub fn new(config: NodeConfig) -> Result<Arc<Self>, ReplicaError> {
        let credentials =
            Credentials::load(&config.tls.certificate, &config.tls.key, &config.tls.ca).map_err(ReplicaError::Tls)?;
        let chain_runtime = Aside::start("holdfast-chain").map_err(ReplicaError::Thread)?;
        let bitcoind = Bitcoind::start(config.network, &config.bitcoind, chain_runtime.handle())
            .map_err(ReplicaError::Bitcoind)?;
        let aside = Arc::new(Aside::start("holdfast-watch").map_err(ReplicaError::Thread)?);
        let endpoints: Vec<String> = config.signer.endpoints.iter().map(|endpoint| endpoint.to_string()).collect();
        Ok(Arc::new(Self {
            name: Instance::name(&credentials.identity().name, config.instance.as_ref()),
            bitcoind: Arc::new(bitcoind),
            _chain_runtime: chain_runtime,
            fees: Arc::new(FeeEstimates::new(config.network)),
            signer: Arc::new(Grpc::new(&endpoints, &credentials)?.with_traceparent(telemetry::traceparent)),
            reader: Arc::new(PgReader::new(config.postgres.clone()).on(aside.handle().clone())),
            receipts: Arc::new(PgReader::of_primary(config.postgres.clone())),
            receipts_demanded_at: watch::Sender::default(),
            proofs: Arc::default(),
            aside,
            peers_runtime: Aside::start("holdfast-peers").map_err(ReplicaError::Thread)?,
            front_calls: Arc::default(),
            feed: Arc::new(Feed::new(config.postgres.clone())),
            operators: Arc::new(Operators::new(config.operators.clone())),
            chain: tokio::sync::Mutex::new(Some(RecentChain::default())),
            copy: tokio::sync::Mutex::default(),
            rechecks: follow::Rechecks::default(),
            has_blocks: AtomicBool::default(),
            metrics: OnceLock::new(),
            node_id: Mutex::default(),
            health: Mutex::default(),
            other_session_seen: Notify::new(),
            trends: Mutex::default(),
            history_check: Arc::default(),
            accepted_losses: AtomicU64::default(),
            role: RwLock::new(Role::StandingBy),
            credentials,
            handovers: watch::Sender::new(None),
            config,
        }))
    }

    /// Sets where this replica registers its metrics once it leads.
    pub fn report_to(&self, metrics: Arc<Metrics>) {
        // The program calls this only once.
        let _ = self.metrics.set(metrics);
    }

    /// The runtime for health checks, which must work while LDK waits for the signer.
    pub fn aside(&self) -> &Aside {
        &self.aside
    }

    /// Stands by, leads, and returns after a handover. Aborts the process if the replica loses the lead.
    pub fn run(self: &Arc<Self>) -> BoxFuture<'static, Result<HandedOver, ReplicaError>> {
        let this = self.clone();
        progress::set_loading(true);
        let work = progress::patiently(async move { this.stand_by_and_lead().await });
        Box::pin(progress::watched("a takeover or handover", work))
    }

    async fn stand_by_and_lead(self: &Arc<Self>) -> Result<HandedOver, ReplicaError> {
        let fronts = self.bind_fronts()?;
        let (warm, signers) = (self.clone().keep_warm(), self.clone().watch_signers());
        let watching = [
            self.aside.spawn(warm),
            self.aside.spawn(signers),
            self.aside.spawn(self.clone().watch_chain()),
            self.aside.spawn(self.clone().keep_presence()),
            self.aside.spawn(self.clone().keep_examining()),
            self.aside.spawn(self.clone().keep_rehearsing_scans()),
        ];
        let _stop = watching.map(|task| AbortOnDrop(task.abort_handle()));
        let (leadership, info) = tokio::select! {
            won = self.stand_by() => won?,
            never = self.follow_roles() => match never {},
        };
        self.crash_reporter(leadership.term).catch_panics();
        Box::pin(self.lead(leadership, fronts, &info.api_address)).await
    }

    async fn stand_by(self: &Arc<Self>) -> Result<(Leadership, ReplicaInfo), ReplicaError> {
        // Check this before migrating, because a migration cannot be undone, and not during a takeover, which must be
        // fast.
        self.must_fit().await?;
        postgres::migrate(&self.config.postgres).await?;
        // Not earlier: Postgres has answered, so the network is up.
        let api_address = own_address::api_address(&self.config).await.to_string();
        let info = ReplicaInfo { name: self.name.clone(), api_address, peer_address: self.peer_address() };
        let _following = AbortOnDrop(tokio::spawn(self.clone().follow_store()).abort_handle());
        let passes = step_down::Passes::default();
        let report = |failed| {
            let health = &mut *self.health.lock();
            health.failed_takeovers.note(failed, health.term, Instant::now());
        };
        // Only a replica that can follow the chain waits for the lock.
        let leadership = loop {
            self.until_chain_is_usable().await;
            tokio::select! {
                won = leader::stand(&self.config.postgres, &info, || self.accept_lock(&passes), report) => break won?,
                () = self.until_chain_is_unusable() => {}
            }
        };
        Ok((leadership, info))
    }

    /// Hands over the lead, if this replica has it. Call this when a signal tells the process to stop.
    pub async fn shutdown(&self) {
        IS_TOLD_TO_STOP.store(true, Ordering::SeqCst);
        if self.node().is_none() {
            self.announce_departure().await;
        } else if let Err(error) = self.hand_over().await {
            tracing::warn!(%error, "cannot hand over");
        }
    }

    /// Keeps the other replicas' status pages from showing this one as down. That is worth only a short wait.
    async fn announce_departure(&self) {
        let _ = timeout(Duration::from_millis(200), self.reader.announce_departure(&self.name)).await;
    }

    /// The node, while this replica leads.
    pub fn node(&self) -> Option<Arc<LightningNode>> {
        match &*self.role.read() {
            Role::Leading { node, .. } => Some(node.clone()),
            Role::StandingBy => None,
        }
    }

    async fn lead(
        self: &Arc<Self>,
        mut leadership: Leadership,
        fronts: PeerEntrance,
        api_address: &str,
    ) -> Result<HandedOver, ReplicaError> {
        let term = leadership.term;
        let mut phases = Phases::default();
        let destinations = Arc::new(Destinations::default());
        let heartbeat = Arc::new(Heartbeat::new(term));
        // Each caller of a large future copies it on its stack, and each thread that has polled it keeps those pages.
        let prepare = Box::pin(self.prepare(&heartbeat, destinations.clone(), &mut phases));
        let alive = self.keep_term(&heartbeat);
        let (comparing, mut lacks) = self.watch_standbys();
        // The replica can lose the lead while its node is still starting.
        let prepared = tokio::select! {
            lost = leadership.lost() => end(&lost),
            Some(why) = lacks.recv() => end(&why),
            prepared = prepare => prepared?,
        };
        let Assembled { node, committer, background } = prepared.assembled;

        let (stop, stopped) = oneshot::channel();
        let mut withholds = background.chain.withholds.subscribe();
        let store = self.feed.woken_by(Measured::new(prepared.store.clone(), prepared.times.clone()));
        commit_on_a_thread(committer, store, self.config.commits.interval, stopped, self.crash_reporter(term));
        let start = async {
            self.store_roles(&node).await;
            background.start().await
        };
        let mut tasks = tokio::select! {
            lost = leadership.lost() => end(&lost),
            Some(why) = lacks.recv() => end(&why),
            tasks = start => tasks,
        };
        self.lead_fronts(fronts, node.hub(), &mut tasks)?;
        let (feed, keep) = (self.feed.clone(), self.config.events.keep);
        tasks.spawn(async move { feed.prune(term, keep).await });
        tasks.spawn(report_progress(node.clone(), heartbeat.clone(), self.signer.clone()));
        tasks.spawn(
            preimages::Preimages { signers: self.signer.clone(), store: self.receipts.clone(), term }.hand_over(),
        );
        tasks.spawn(receipts::Receipts::new(self, term).collect(node.clone()));
        tasks.spawn(proofs::Proofs::new(self, term).run(node.clone()));
        if self.config.operators.is_none() {
            tasks.spawn(self.clone().grant_only_reading_once_held(node.clone()));
        }
        tasks.spawn(keep_marks(node.clone(), heartbeat));
        // This takeover has disproved it, and the next leader must not take it for a standby's.
        self.health.lock().failed_rehearsal = None;
        *self.role.write() = Role::Leading { term, node: node.clone(), commits: prepared.times };
        let (handover, mut handovers) = mpsc::channel(1);
        self.handovers.send_replace(Some(handover));
        phases.end("start");
        progress::set_loading(false);
        tracing::info!(term, node_id = %node.node_id(), channels = node.channel_count(), "leading");
        if let Err(why) = leadership.record_phases(phases.taken()).await {
            tracing::warn!(why, "cannot record the phases of the takeover");
        }

        let (answer, patience) = tokio::select! {
            lost = leadership.lost() => end(&lost),
            ended = tasks.join_next() => end(&format!("a background task of the node has ended: {ended:?}")),
            Some(answer) = handovers.recv() => (Some(answer), DRAIN),
            () = self.until_twin_has_our_address(api_address) => {
                tracing::warn!(api_address, "leaving the lead, because this address reaches another process with our name");
                (None, DRAIN)
            }
            Ok(()) = withholds.wait_for(|withholds| *withholds).map_ok(drop) => {
                tracing::warn!("leaving the lead, because a peer has published a revoked commitment that only a takeover can load");
                (None, DRAIN)
            }
            () = prepared.store.until_moved(HISTORY_BYTES) => {
                tracing::info!("leaving the lead, to free the memory of the channels' history");
                (None, DRAIN)
            }
            Some(why) = lacks.recv() => {
                tracing::warn!("{why}");
                // Without a front, no HTLC can end.
                (None, if why == step_down::Lack::Front { Duration::ZERO } else { DRAIN })
            }
        };
        tracing::info!(term, "handing over");
        node.drain(patience).await;
        *self.role.write() = Role::StandingBy;
        tasks.shutdown().await;
        // Cannot fail: until now, the thread could end only together with the process.
        let _ = stop.send(());
        // Stop the heartbeat before the next leader raises the term.
        drop(alive);
        drop(comparing);
        HAS_HANDED_OVER.store(true, Ordering::SeqCst);
        leadership.release().await;
        tracing::info!(term, "handed over");
        self.announce_departure().await;
        if let Some(answer) = answer {
            // The caller may have disconnected.
            let _ = answer.send(term);
        }
        Ok(HandedOver { term })
    }

    async fn hand_over(&self) -> Result<u64, Error> {
        let requests = self.handovers.borrow().clone();
        let not_leading = || Error::unavailable("this replica does not lead");
        let (answer, answered) = oneshot::channel();
        requests.ok_or_else(not_leading)?.send(answer).await.map_err(|_| not_leading())?;
        answered.await.map_err(|_| not_leading())
    }

    fn crash_reporter(&self, term: u64) -> CrashReporter {
        CrashReporter { postgres: self.config.postgres.clone(), term }
    }

    fn peer_address(&self) -> String {
        let announced = self.config.peers.announce.first().map(|address| address.to_string());
        announced.unwrap_or_else(|| self.config.peers.listen.to_string())
    }
}

const RETRY: Duration = Duration::from_millis(500);
/// How long a handover waits for HTLCs in flight.
const DRAIN: Duration = Duration::from_secs(3);
/// LDK cannot drop the history that has left the stored monitors. So the leader hands over when it holds this much.
const HISTORY_BYTES: usize = 80_000_000;

/// Gives the commit loop a thread of its own, because it blocks while an event handler waits for the signer.
fn commit_on_a_thread(
    committer: Arc<NodeCommitter>,
    store: impl Store + 'static,
    interval: Duration,
    stopped: oneshot::Receiver<()>,
    reporter: CrashReporter,
) {
    let runtime = tokio::runtime::Handle::current();
    let run = move || {
        let on_fatal = |error: &CommitError| match error {
            CommitError::Refused(_) => reporter.end("Postgres refused a commit", error),
            CommitError::Fenced { .. } | CommitError::Broken(_) => end(error),
        };
        runtime.block_on(async {
            tokio::select! {
                error = progress::watched("the commit loop", committer.run(&store, interval, on_fatal)) => end(&error),
                // Ends as well when the sender is dropped, which happens only with the process.
                _ = stopped => {}
            }
        });
    };
    if let Err(error) = thread::Builder::new().name("commit".into()).spawn(run) {
        end(&format!("cannot start the commit loop: {error}"));
    }
}

/// Set once the last commit of a handover is durable. Nothing that the node does afterwards reaches a peer or the store.
static HAS_HANDED_OVER: AtomicBool = AtomicBool::new(false);
/// Set once a signal has asked the process to stop.
static IS_TOLD_TO_STOP: AtomicBool = AtomicBool::new(false);
/// After a handover, the process has this long to send its last answers before a stopped thread ends it.
const LAST_ANSWERS: Duration = Duration::from_secs(2);

/// Aborts the process, so that no destructor, exit handler or other thread can act in a term that is over.
///
/// After a handover, requests that were still under way meet the next leader's term. That is no fault, so only their
/// threads stop, and the process exits as after any handover.
fn end(why: &dyn fmt::Display) -> ! {
    if HAS_HANDED_OVER.load(Ordering::SeqCst) {
        tracing::info!(%why, "dropping work that was under way during the handover");
        thread::sleep(LAST_ANSWERS);
        holdfast_ops::log::flush();
        let exit = if IS_TOLD_TO_STOP.load(Ordering::SeqCst) { Exit::Ok } else { EXIT_AFTER_HANDOVER };
        process::exit(exit as i32)
    }
    tracing::error!(%why, "stopping at once");
    holdfast_ops::log::flush();
    process::abort()
}

fn network_name(network: Network) -> &'static str {
    match network {
        Network::Bitcoin => "bitcoin",
        Network::Testnet4 => "testnet4",
        Network::Signet => "signet",
        Network::Regtest => "regtest",
        _ => "unknown",
    }
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
