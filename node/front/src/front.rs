//! Starts and stops the parts of a front.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use holdfast_input::config::Fingerprints;
use holdfast_net::Outbound;
use holdfast_ops::outage::Outage;
use holdfast_wire::link::Link;
use prometheus_client::registry::Registry;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use crate::{
    connection,
    door::{Door, InboundLimits},
    follow::follow,
    proxy::Balancers,
    replicas::Replicas,
    shared::Shared,
};

/// How long a front stays ready without a leader, so that a takeover does not empty the load balancer's pool.
const WITHOUT_LEADER: Duration = Duration::from_secs(10);
pub(crate) const DRAINING: &str = "draining";

/// Cheap to clone.
#[derive(Clone)]
pub struct Front {
    shared: Arc<Shared>,
    door: Door,
    balancers: Balancers,
}

impl Front {
    pub fn new(limits: InboundLimits, balancers: Balancers, outbound: Outbound) -> Self {
        let shared = Arc::new(Shared::new(outbound));
        Self { door: Door::new(limits, shared.metrics.turned_away.clone()), shared, balancers }
    }

    /// Shows these settings to each leader, which compares them with those of the other fronts.
    pub fn report(&self, fingerprints: Fingerprints) {
        // The program calls this only once.
        let _ = self.shared.fingerprints.set(fingerprints);
    }

    /// Serves peers for whichever of the `replicas` leads. Dropping the future ends all connections.
    pub fn run(&self, listener: TcpListener, replicas: Vec<Arc<dyn Link>>) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let shared = &this.shared;
            let _stop = shared.stopped.drop_guard_ref();
            replicas.into_iter().for_each(|link| shared.spawn(follow(shared.clone(), link, Default::default())));
            tokio::join!(shared.draining.run_until_cancelled(this.listen(listener)), shared.graph.keep());
        })
    }

    /// Also serves peers for whichever replica leads at the addresses that these names have at the time.
    pub fn find(&self, replicas: Replicas) {
        replicas.watch(&self.shared);
    }

    /// Stops accepting and dialing peers, and ends each connection once it is quiet. Returns when all have ended.
    pub async fn drain(&self) {
        self.shared.draining.cancel();
        let ended = async {
            loop {
                // Sleeps first, so that the leader learns of the drain even if there are no connections.
                sleep(Duration::from_millis(100)).await;
                if self.shared.metrics.connections.get() == 0 {
                    break;
                }
            }
        };
        let _ = timeout(2 * connection::DRAIN, ended).await;
    }

    /// Whether a load balancer should send peers here, or why not.
    pub fn readiness(&self) -> Result<(), &'static str> {
        if self.shared.draining.is_cancelled() {
            Err(DRAINING)
        } else if !self.shared.leaders.had_one_within(WITHOUT_LEADER) {
            Err("no leader")
        } else if !self.shared.graph.is_complete() {
            Err("loading the network graph")
        } else {
            Ok(())
        }
    }

    /// The term of the leader that this front follows.
    pub fn term(&self) -> Option<u64> {
        self.shared.leaders.term()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
    }

    async fn listen(&self, listener: TcpListener) {
        let outage = Outage::default();
        loop {
            match listener.accept().await {
                Ok((socket, from)) => {
                    if let Some(lasted) = outage.over() {
                        tracing::info!(seconds = lasted.as_secs(), "accepting peers again");
                    }
                    self.shared.spawn(self.clone().admit(socket, from));
                }
                Err(error) => {
                    // There are no file descriptors left, or the peer was gone already.
                    if outage.failed() {
                        tracing::warn!(%error, "cannot accept a peer");
                    }
                    sleep(Duration::from_millis(100)).await;
                }
            }
            // A flood of connections must not starve other tasks.
            tokio::task::yield_now().await;
        }
    }

    async fn admit(self, mut socket: TcpStream, from: SocketAddr) {
        let Some(from) = self.balancers.peer_address(&mut socket, from).await else { return };
        if let Some(guest) = self.door.admit(from.ip()) {
            Box::pin(connection::inbound(&self.shared, socket, from, guest)).await;
        }
    }
}
