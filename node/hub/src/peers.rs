//! All connections, and the only path between them and LDK.
//!
//! LDK iterates over all its peers whenever it looks for messages, and accepts only 250 without a channel. So a
//! connection is *introduced* to LDK only when it is needed. Peers that just gossip never are.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use bitcoin::secp256k1::PublicKey;
use holdfast_ops::progress::Duty;
use holdfast_wire::{bolt8::MAX_MESSAGE, message::encode};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::{runtime::Handle, sync::Semaphore};

use crate::{
    connection::{Connection, PeerInfo},
    incoming::{ChannelMessage, Incoming},
    node::{Graph, Node},
    outgoing::Outgoing,
};

/// How many threads may be inside LDK for peers. While the signer is unavailable, all of them wait.
const THREADS: usize = 16;
/// Onion messages wait in LDK while a peer has this many unsent bytes, so that they do not delay payments.
pub const ROOM_FOR_ONIONS: usize = 32 << 10;

type ByPeer = HashMap<PublicKey, Arc<Connection>>;

pub struct Peers {
    node: Arc<dyn Node>,
    graph: Arc<dyn Graph>,
    runtime: Handle,
    /// Never held during a call into LDK.
    connections: Mutex<ByPeer>,
    /// The connections that LDK knows. Held for reading while messages pass, and for writing while a peer connects or
    /// disconnects.
    introduced: RwLock<ByPeer>,
    threads: Arc<Semaphore>,
    /// How many calls of [`Self::flush`] the thread that is flushing has to serve.
    flushes: AtomicUsize,
}

impl Peers {
    pub fn new(node: Arc<dyn Node>, graph: Arc<dyn Graph>, runtime: Handle) -> Self {
        let (connections, introduced, flushes) = Default::default();
        Self { node, graph, runtime, connections, introduced, threads: Semaphore::new(THREADS).into(), flushes }
    }

    pub fn get(&self, peer: &PublicKey) -> Option<Arc<Connection>> {
        self.connections().get(peer).filter(|connection| connection.is_open()).cloned()
    }

    pub fn list(&self) -> Vec<PeerInfo> {
        self.connections().values().filter(|connection| connection.is_open()).map(|open| open.peer.clone()).collect()
    }

    /// Makes this the peer's connection, and ends its earlier one. Returns false instead if the earlier one `stays`.
    pub fn add(&self, connection: &Arc<Connection>, stays: impl FnOnce(&Connection) -> bool) -> bool {
        let mut connections = self.connections();
        if let Some(earlier) = connections.get(&connection.peer.node_id).filter(|earlier| earlier.is_open()) {
            if stays(earlier) {
                return false;
            }
            earlier.hang_up("the peer has a newer connection");
        }
        connections.insert(connection.peer.node_id, connection.clone());
        true
    }

    /// Forgets a connection that has ended, and tells LDK.
    pub async fn remove(self: &Arc<Self>, connection: Arc<Connection>) {
        remove(&mut self.connections(), &connection);
        if connection.is_introduced() {
            let leave = move |peers: &Self| {
                let mut introduced = peers.introduced.write();
                if remove(&mut introduced, &connection) {
                    peers.node.disconnected(connection.peer.node_id);
                }
            };
            self.blocking(leave).await;
        }
    }

    /// Tells LDK that all peers are gone. Their connections must have ended. Blocks.
    pub fn remove_all(&self) {
        let mut introduced = self.introduced.write();
        introduced.drain().for_each(|(peer, _)| self.node.disconnected(peer));
    }

    /// Makes sure that LDK knows the connection, and passes it these messages. Returns whether the connection is still
    /// open.
    pub async fn deliver(self: &Arc<Self>, connection: &Arc<Connection>, messages: Vec<Incoming>) -> bool {
        let (this, from) = (self.clone(), connection.clone());
        let is_quiet = connection.is_introduced() && !messages.is_empty() && messages.iter().all(has_no_answer);
        let deliver = move |peers: &Self| {
            peers.introduce(&from);
            let introduced = peers.introduced.read();
            peers.node.foresee(from.peer.node_id, &messages);
            messages.into_iter().take_while(|_| from.is_open()).for_each(|message| peers.receive(&from, message));
            drop(introduced);
            if !is_quiet && peers.must_flush() {
                this.flush_in_background();
            }
        };
        self.blocking(deliver).await;
        connection.is_open()
    }

    /// Sends LDK's pending messages. If another thread is doing that, leaves it to that thread. Blocks.
    pub fn flush(self: &Arc<Self>) {
        if self.must_flush() && self.flush_for_all() {
            self.flush_in_background();
        }
    }

    /// Runs `work` on a thread that may block. Returns `None` if the runtime is shutting down.
    pub async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let (this, thread) = (self.clone(), self.threads.clone().acquire_owned().await.ok()?);
        let duty = Duty::begin("the messages from peers");
        self.runtime.spawn_blocking(move || (work(&this), thread, duty).0).await.ok()
    }

    fn introduce(&self, connection: &Arc<Connection>) {
        if contains(&self.introduced.read(), connection) {
            return;
        }
        // Set before we check that the connection is open, so that `remove` cannot miss it.
        connection.introduced.store(true, SeqCst);
        let mut introduced = self.introduced.write();
        if !connection.is_open() || contains(&introduced, connection) {
            return;
        }
        let PeerInfo { node_id, inbound, .. } = connection.peer;
        if introduced.remove(&node_id).is_some() {
            self.node.disconnected(node_id);
        }
        if self.node.connected(node_id, &connection.init, inbound) {
            introduced.insert(node_id, connection.clone());
        } else {
            connection.hang_up("LDK does not accept the peer");
        }
    }

    fn receive(&self, from: &Connection, message: Incoming) {
        match message {
            Incoming::Channel(message) => {
                let is_last = matches!(&message, ChannelMessage::ErrorMessage(error) if error.channel_id.is_zero());
                self.node.receive(from.peer.node_id, message);
                if is_last {
                    from.hang_up("the peer has sent an error for all channels");
                }
            }
            Incoming::Onion(message) => self.node.receive_onion(from.peer.node_id, &message),
            Incoming::Warning(_) | Incoming::Unknown => {}
        }
    }

    /// Asks for a flush, and returns whether no other thread will do it. Two threads could swap the order of messages.
    fn must_flush(&self) -> bool {
        self.flushes.fetch_add(1, SeqCst) == 0
    }

    /// Flushes once, and returns whether somebody has asked for another flush meanwhile.
    fn flush_for_all(&self) -> bool {
        let served = self.flushes.load(SeqCst);
        self.flush_once();
        self.flushes.fetch_sub(served, SeqCst) != served
    }

    /// Busy peers can keep a thread flushing for as long as they like, so it must have no other duty.
    fn flush_in_background(self: &Arc<Self>) {
        let this = self.clone();
        let duty = Duty::begin("the messages to peers");
        self.runtime.spawn_blocking(move || {
            while this.flush_for_all() {
                duty.beat();
            }
        });
    }

    fn flush_once(&self) {
        let introduced = self.introduced.read();
        let mut all: Vec<_> = self.node.outgoing().into_iter().map(Outgoing::from).collect();
        all.dedup_by(|next, first| first.absorb(next));
        for outgoing in all {
            match outgoing {
                Outgoing::To { peer, messages, hang_up } => {
                    let Some(connection) = introduced.get(&peer) else { continue };
                    connection.send(messages);
                    if hang_up {
                        connection.hang_up("LDK disconnected the peer");
                    }
                }
                Outgoing::Broadcast(all) => all.into_iter().for_each(|gossip| self.graph.publish(gossip)),
            }
        }
        for (peer, connection) in introduced.iter() {
            while connection.unsent.bytes() < ROOM_FOR_ONIONS
                && let Some(message) = self.node.outgoing_onion(*peer)
            {
                // Others choose the size of a message that we forward, so one that does not fit must not end the connection.
                connection.unsent.push(Some(encode(&message)).filter(|bytes| bytes.len() <= MAX_MESSAGE));
            }
        }
    }

    fn connections(&self) -> MutexGuard<'_, ByPeer> {
        self.connections.lock()
    }
}

/// Whether a flush after this message would usually visit every channel for nothing.
///
/// A policy needs no answer, and after a takeover one comes for each channel. The steps of a payment are answered only after
/// a commit. The node flushes by itself then, and also when LDK rejects such a message.
fn has_no_answer(message: &Incoming) -> bool {
    use ChannelMessage::{
        ChannelUpdate, CommitmentSigned, RevokeAndACK, UpdateAddHTLC, UpdateFailHTLC, UpdateFulfillHTLC,
    };
    let Incoming::Channel(message) = message else { return false };
    matches!(
        message,
        ChannelUpdate(_)
            | UpdateAddHTLC(_)
            | UpdateFulfillHTLC(_)
            | UpdateFailHTLC(_)
            | CommitmentSigned(_)
            | RevokeAndACK(_)
    )
}

/// Whether the map has this very connection, and not another one to the same peer.
fn contains(map: &ByPeer, connection: &Arc<Connection>) -> bool {
    map.get(&connection.peer.node_id).is_some_and(|other| Arc::ptr_eq(other, connection))
}

fn remove(map: &mut ByPeer, connection: &Arc<Connection>) -> bool {
    contains(map, connection) && map.remove(&connection.peer.node_id).is_some()
}
