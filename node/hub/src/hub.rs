//! The hub's interface, through which the rest of the leader manages peers and fronts.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::front::v1;
use holdfast_wire::{
    bolt8::Secret,
    link::{Call, Link},
};
use tokio::{
    runtime::Handle,
    sync::{broadcast, watch},
    time::timeout,
};

use crate::{
    connection::PeerInfo,
    fronts::{DialReason, FrontInfo, Fronts},
    gossip,
    memory::Charge,
    node::{Graph, Node},
    peers::Peers,
    relay::{HANDSHAKE, Relay},
    stranded::Stranded,
    ticket::Tickets,
};

/// How long a dial waits if no front is connected.
const NO_FRONT: Duration = Duration::from_secs(3);

pub struct HubParts {
    pub term: u64,
    pub node: Arc<dyn Node>,
    pub graph: Arc<dyn Graph>,
    /// A secret that all leaders of the node share. Fronts never see it.
    pub secret: Secret,
    /// Whether fronts must dial every peer through Tor.
    pub only_tor: bool,
    /// Serves the fronts' calls. Its workers must never wait for LDK.
    pub runtime: Handle,
}

/// The connections of one term.
pub struct Hub {
    leading: v1::Leading,
    pub(crate) fronts: Fronts,
    peers: Arc<Peers>,
    relay: Relay,
    graph: Arc<dyn Graph>,
    runtime: Handle,
    since: Instant,
}

impl Hub {
    pub fn new(HubParts { term, node, graph, secret, only_tor, runtime }: HubParts) -> Arc<Self> {
        let (node_id, chain_hash) = (node.node_id().serialize().into(), node.chain().to_bytes().into());
        let peers = Arc::new(Peers::new(node.clone(), graph.clone(), runtime.clone()));
        let relay = Relay {
            tickets: Tickets::new(&secret, &node.features()),
            node,
            peers: peers.clone(),
            stranded: Stranded::new(Instant::now()),
            disconnections: watch::Sender::default(),
            onions: Default::default(),
        };
        let leading = v1::Leading { term, node_id, chain_hash, only_tor };
        Arc::new(Self { leading, fronts: Fronts::default(), peers, relay, graph, runtime, since: Instant::now() })
    }

    /// Where the peers' messages go.
    pub fn node(&self) -> &Arc<dyn Node> {
        &self.relay.node
    }

    /// Creates a front's link to this hub. The caller vouches for the front's name.
    pub fn link(self: &Arc<Self>, front: &str) -> Arc<dyn Link> {
        self.charged_link(front, None)
    }

    /// A link for one call, which holds its `charge` for as long as the hub holds its messages.
    pub(crate) fn charged_link(self: &Arc<Self>, front: &str, charge: Option<Arc<Charge>>) -> Arc<dyn Link> {
        Arc::new(Entrance { hub: self.clone(), front: front.to_owned(), charge })
    }

    /// Connects to a peer through any front, unless it is connected already. Afterwards, LDK knows the peer.
    pub async fn connect(&self, peer: PublicKey, address: &str, purpose: DialReason) -> Result<(), String> {
        if peer == self.relay.node.node_id() {
            return Err("that is the id of this node".into());
        }
        let dial = async {
            while !self.is_connected(&peer) {
                let front = timeout(NO_FRONT, self.fronts.any()).await.map_err(|_| "no front is connected")?;
                match front.ended.run_until_cancelled(front.dial(peer, address, purpose)).await {
                    Some(result) if !front.ended.is_cancelled() => return result,
                    _ => {}
                }
            }
            Ok(())
        };
        let dialed = timeout(HANDSHAKE, dial).await.unwrap_or_else(|_| Err("no answer in time".into()));
        // Even if our dial has failed, the peer's may have succeeded.
        if self.introduce(&peer).await { Ok(()) } else { dialed.and(Err("the connection ended at once".into())) }
    }

    /// Makes sure that LDK knows a connected peer, so that it can open a channel or send an onion message. Returns false if
    /// the peer is not connected.
    pub async fn introduce(&self, peer: &PublicKey) -> bool {
        match self.peers.get(peer) {
            Some(connection) => self.peers.deliver(&connection, Vec::new()).await,
            None => false,
        }
    }

    pub fn disconnect(&self, peer: &PublicKey) {
        if let Some(connection) = self.peers.get(peer) {
            connection.hang_up("the node disconnected the peer");
        }
    }

    pub fn is_connected(&self, peer: &PublicKey) -> bool {
        self.peers.get(peer).is_some()
    }

    pub fn peers(&self) -> Vec<PeerInfo> {
        self.peers.list()
    }

    /// Sends the node's pending messages to its peers. Blocks.
    pub fn flush(&self) {
        self.peers.flush();
    }

    /// Signals each time that a peer is no longer [connected](Self::is_connected), from now on.
    pub fn disconnections(&self) -> watch::Receiver<()> {
        self.relay.disconnections.subscribe()
    }

    /// Reports peers that have lost their connection because of its front. Dial them again at once.
    pub fn stranded(&self) -> broadcast::Receiver<PublicKey> {
        self.relay.stranded.peers.subscribe()
    }

    /// When a front last stranded peers, unless that happens all the time. Set before LDK hears that they are gone.
    pub fn last_stranded(&self) -> Option<Instant> {
        self.relay.stranded.last_incident()
    }

    /// Waits until a front can dial.
    pub async fn has_front(&self) {
        self.fronts.any().await;
    }

    /// The fronts that take new peers, and when their certificates expire. This never waits for the node.
    pub fn serving_fronts(&self) -> Vec<(String, Option<std::time::SystemTime>)> {
        self.fronts.serving()
    }

    /// The fronts that take new peers, and the hashes of the settings that they must share.
    pub fn settings_of_fronts(&self) -> Vec<(String, std::collections::HashMap<String, u32>)> {
        self.fronts.settings()
    }

    pub fn fronts(&self) -> Vec<FrontInfo> {
        self.fronts.list(&self.peers())
    }

    /// How many fronts have left without draining first.
    pub fn lost_fronts(&self) -> u64 {
        self.fronts.lost.load(Ordering::Relaxed)
    }

    /// Refuses exactly the fronts with these certificates from now on. When this returns, no new message from them reaches LDK.
    pub fn cut(&self, fronts: BTreeSet<String>) {
        self.fronts.cut(fronts);
    }

    /// Leaves all fronts to the next leader, for good: not even a dial that is under way connects a peer. Blocks.
    pub fn close(&self) {
        self.fronts.closed.cancel();
        self.peers.remove_all();
    }
}

struct Entrance {
    hub: Arc<Hub>,
    front: String,
    charge: Option<Arc<Charge>>,
}

impl Link for Entrance {
    fn follow(&self) -> Call<v1::FollowRequest, v1::FollowResponse> {
        let ((theirs, ours), hub, name) = (Call::pair(), self.hub.clone(), self.front.clone());
        if !hub.fronts.closed.is_cancelled() {
            self.hub.runtime.spawn(async move { hub.fronts.lead(&name, hub.leading.clone(), ours).await });
        }
        theirs
    }

    fn relay(&self) -> Call<v1::RelayRequest, v1::RelayResponse> {
        let ((theirs, ours), hub) = (Call::pair(), self.hub.clone());
        if let Some(front) = hub.fronts.get(&self.front) {
            let charge = self.charge.clone();
            self.hub.runtime.spawn(async move {
                hub.relay.serve(&front, ours).await;
                drop(charge);
            });
        }
        theirs
    }

    fn gossip(&self) -> Call<v1::Messages, v1::GossipResponse> {
        let ((theirs, ours), graph, since) = (Call::pair(), self.hub.graph.clone(), self.hub.since);
        if let Some(front) = self.hub.fronts.get(&self.front) {
            self.hub.runtime.spawn(async move {
                if let Ok(_only) = front.gossip_calls.try_acquire() {
                    front.ended.run_until_cancelled(gossip::serve(graph, since, ours)).await;
                }
            });
        }
        theirs
    }
}
