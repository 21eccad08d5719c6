//! Serves a `Relay` call: one connection to a peer, from its handshake to its end.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_proto::front::v1::{self, relay_request::Kind as Request, relay_response::Kind as Response};
use lightning::ln::msgs::WarningMessage;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use crate::{
    connection::Connection,
    fronts::{DialReason, Front},
    handshake::{Handshake, Identified, RelayCall},
    incoming::Incoming,
    node::{Node, Relation},
    onions::{OnionQueue, Onions},
    peers::Peers,
    stranded::Stranded,
    ticket::Tickets,
};

/// An honest front gives up earlier, even over Tor.
pub const HANDSHAKE: Duration = Duration::from_secs(70);
/// How long the last messages may take to leave.
const GOODBYE: Duration = Duration::from_secs(2);
/// We read nothing from a peer while this many bytes wait for it.
const BACKLOG: usize = 256 << 10;
/// How many warnings of one connection an operator sees.
const WARNINGS: Rate = Rate { at_once: 10, within: Duration::from_secs(600) };

pub struct Relay {
    pub node: Arc<dyn Node>,
    pub peers: Arc<Peers>,
    pub tickets: Tickets,
    pub stranded: Stranded,
    /// Signals the end of each connection.
    pub disconnections: watch::Sender<()>,
    pub onions: Onions,
}

impl Relay {
    pub async fn serve(&self, front: &Front, mut call: RelayCall) {
        if let Ok(_place) = front.connections.try_acquire() {
            self.connect(front, &mut call).await;
        }
        // If the front has lost its leader, it decides by itself which connections it can keep.
        if !front.ended.is_cancelled() {
            let _ = timeout(GOODBYE, call.send(Response::Closed(v1::Closed {}))).await;
        }
    }

    async fn connect(&self, front: &Front, call: &mut RelayCall) {
        let Self { node, peers, tickets, .. } = self;
        let mut dial = None;
        let handshake = Handshake { node, peers, tickets, front, call, dial: &mut dial };
        // Boxed, so that its memory is free for the rest of the connection's life.
        let handshake = Box::pin(front.ended.run_until_cancelled(timeout(HANDSHAKE, handshake.run())));
        let Some(Ok(identified)) = handshake.await else { return };
        let admitted = async { self.admit(front, identified?).await }.await;
        let is_wanted = dial.as_ref().is_some_and(|dial| dial.purpose == DialReason::Peer);
        if let Some(dial) = dial {
            // The caller may have given up.
            let _ = dial.result.send(admitted.as_ref().map(drop).map_err(String::clone));
        }
        match admitted {
            Ok((connection, relation)) => self.carry(front, connection, relation, is_wanted, call).await,
            Err(why) => tracing::debug!(front = front.name, why, "no connection to a peer"),
        }
    }

    async fn admit(&self, front: &Front, identified: Identified) -> Result<(Arc<Connection>, Relation), String> {
        let Identified { peer, init, resumed } = identified;
        let relation = self.relation(peer.node_id).await.ok_or("the leader is stopping")?;
        if !self.node.admits(peer.node_id, relation) {
            return Err("the peer is held back after crashes: see `holdfast quarantine list`".into());
        }
        if resumed && relation != Relation::NoChannel {
            return Err("a peer with a channel needs a new handshake".into());
        }
        let connection = Arc::new(Connection::new(peer, init, front.ended.child_token()));
        let stays = |earlier: &Connection| resumed || earlier.outranks(&connection.peer, &self.node.node_id());
        if !connection.is_open() || !self.peers.add(&connection, stays) {
            return Err("the peer has another connection".into());
        }
        Ok((connection, relation))
    }

    async fn relation(&self, peer: PublicKey) -> Option<Relation> {
        let node = self.node.clone();
        self.peers.blocking(move |_| node.relation(&peer)).await
    }

    /// Carries messages in both directions until the connection ends.
    async fn carry(
        &self,
        front: &Front,
        connection: Arc<Connection>,
        relation: Relation,
        is_wanted: bool,
        call: &mut RelayCall,
    ) {
        let (peer, RelayCall { sender, receiver }) = (&connection.peer, call);
        let send = async {
            let stranger = !is_wanted && relation != Relation::Channel;
            let accepted = v1::Accepted { ticket: self.tickets.issue(peer), stranger };
            sender.send(Response::Accepted(accepted).into()).await.ok()?;
            while let Some(messages) = connection.unsent.take().await {
                sender.send(Response::Messages(v1::Messages { messages }).into()).await.ok()?;
            }
            Some(())
        };
        let receive = async {
            if !peer.inbound || relation != Relation::NoChannel {
                self.peers.deliver(&connection, Vec::new()).await;
            }
            let (onions, open_onions) = self.onions.queue(&self.peers, &connection);
            tokio::select! {
                () = self.receive(&connection, relation, &onions, sender, receiver) => {}
                () = open_onions => {}
            }
        };
        let live = async {
            connection.ended.run_until_cancelled(receive).await;
            // If neither side hung up, the front may have failed.
            let is_unexplained = connection.is_open() || front.ended.is_cancelled();
            connection.hang_up("the call has ended");
            self.disconnections.send_replace(());
            if is_unexplained && connection.is_introduced() && front.is_leaving().await {
                self.stranded.add(peer.node_id, Instant::now());
            }
            self.peers.remove(connection.clone()).await;
        };
        let overdue = async {
            connection.ended.cancelled().await;
            let _ = timeout(GOODBYE, front.ended.cancelled()).await;
        };
        tokio::join!(live, async {
            tokio::select! {
                _ = send => {}
                () = overdue => {}
            }
        });
    }

    async fn receive(
        &self,
        connection: &Arc<Connection>,
        mut relation: Relation,
        onions: &OnionQueue,
        responses: &mpsc::Sender<v1::RelayResponse>,
        requests: &mut mpsc::Receiver<v1::RelayRequest>,
    ) {
        let mut warnings = Bucket::full(WARNINGS, Instant::now());
        while let Some(request) = requests.recv().await {
            let Some(Request::Messages(v1::Messages { messages })) = request.kind else {
                return connection.hang_up("the peer is gone");
            };
            let mut decoded: Vec<_> = messages.iter().map_while(|bytes| Incoming::decode(bytes)).collect();
            let is_valid = decoded.len() == messages.len();
            for message in &decoded {
                if let Incoming::Warning(warning) = message {
                    self.log_warning(connection, warning, &mut warnings).await;
                }
            }
            decoded.retain(|message| !matches!(message, Incoming::Warning(_) | Incoming::Unknown));
            let for_queue: Vec<_> = decoded.extract_if(.., |message| matches!(message, Incoming::Onion(_))).collect();
            if !decoded.is_empty() {
                self.peers.deliver(connection, decoded).await;
            }
            // The peer's first channel may be newer than the connection.
            if !for_queue.is_empty() && relation != Relation::Channel {
                relation = self.relation(connection.peer.node_id).await.unwrap_or(relation);
            }
            for message in for_queue {
                if let Incoming::Onion(message) = message {
                    onions.push(message, relation);
                }
            }
            if !is_valid {
                return connection.hang_up("the peer has sent an invalid message");
            }
            tokio::select! {
                () = connection.unsent.below(BACKLOG) => {}
                () = responses.closed() => {}
            }
        }
    }

    /// A warning often explains why a channel is stuck. Peers without a channel must not fill the log.
    async fn log_warning(&self, connection: &Connection, warning: &WarningMessage, limit: &mut Bucket) {
        let peer = connection.peer.node_id;
        let matters = connection.is_introduced()
            && limit.take(WARNINGS, Instant::now())
            && self.relation(peer).await.is_some_and(|relation| relation != Relation::NoChannel);
        let text: String = warning.data.chars().filter(|c| *c == ' ' || c.is_ascii_graphic()).take(500).collect();
        if matters {
            tracing::info!(%peer, channel = %warning.channel_id, text, "received a warning from a peer");
        } else {
            tracing::debug!(%peer, channel = %warning.channel_id, text, "received a warning from a peer");
        }
    }
}
