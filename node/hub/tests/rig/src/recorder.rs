//! Takes LDK's place behind a hub.

use std::{
    collections::HashSet,
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bitcoin::{constants::ChainHash, secp256k1::PublicKey};
use holdfast_hub::{ChannelMessage, Graph, Incoming, Node, Relation};
use holdfast_proto::front::v1;
use holdfast_wire::{
    bolt8::{Keypair, Secret},
    gossip::Gossip,
    testing,
};
use lightning::{
    ln::msgs::{Init, MessageSendEvent, OnionMessage},
    types::features::InitFeatures,
};
use tokio::sync::{Notify, RwLock, broadcast, mpsc};

#[derive(Clone, Debug, PartialEq)]
pub enum Seen {
    Connected,
    Message(Incoming),
    Disconnected,
}

pub struct Recorder {
    /// The peers that have a channel.
    pub channels: Mutex<HashSet<PublicKey>>,
    pub features: Mutex<InitFeatures>,
    /// Leaves with the hub's next flush.
    pub outgoing: Mutex<Vec<MessageSendEvent>>,
    /// Write-lock it, and handlers block as they do while the signer is unavailable.
    pub signer: RwLock<()>,
    pub ecdhs: AtomicUsize,
    pub flushes: AtomicUsize,
    /// All gossip that was offered. This graph accepts everything.
    pub gossip: Arc<Mutex<Vec<Gossip>>>,
    changes: broadcast::Sender<v1::GossipResponse>,
    seen: Mutex<Vec<(PublicKey, Seen)>>,
    has_seen: Notify,
    key: Keypair,
}

impl Recorder {
    pub(crate) fn new(key: Keypair) -> Self {
        let (channels, outgoing, signer, ecdhs, flushes, gossip, seen, has_seen) = Default::default();
        let features = Mutex::new(testing::init().features);
        let changes = broadcast::Sender::new(1 << 14);
        Self { channels, features, outgoing, signer, ecdhs, flushes, gossip, changes, seen, has_seen, key }
    }

    /// Everything that LDK would have seen of a peer.
    pub fn seen(&self, peer: &PublicKey) -> Vec<Seen> {
        self.seen.lock().unwrap().iter().filter(|(from, _)| from == peer).map(|(_, seen)| seen.clone()).collect()
    }

    /// Waits until LDK would have seen something of a peer, and takes the oldest out of the record.
    pub async fn next(&self, peer: &PublicKey) -> Seen {
        let take = || self.seen.lock().unwrap().extract_if(.., |(from, _)| from == peer).next();
        loop {
            let has_seen = self.has_seen.notified();
            match take() {
                Some((_, seen)) => return seen,
                None => has_seen.await,
            }
        }
    }

    fn see(&self, peer: PublicKey, seen: Seen) {
        self.seen.lock().unwrap().push((peer, seen));
        self.has_seen.notify_waiters();
    }
}

impl Node for Recorder {
    fn node_id(&self) -> PublicKey {
        self.key.public
    }

    fn chain(&self) -> ChainHash {
        ChainHash::REGTEST
    }

    fn features(&self) -> InitFeatures {
        self.features.lock().unwrap().clone()
    }

    fn ecdh(&self, point: &PublicKey) -> Secret {
        self.ecdhs.fetch_add(1, Ordering::SeqCst);
        drop(self.signer.blocking_read());
        self.key.ecdh(point)
    }

    fn relation(&self, peer: &PublicKey) -> Relation {
        if self.channels.lock().unwrap().contains(peer) { Relation::Channel } else { Relation::NoChannel }
    }

    fn connected(&self, peer: PublicKey, _: &Init, _: bool) -> bool {
        self.see(peer, Seen::Connected);
        true
    }

    fn disconnected(&self, peer: PublicKey) {
        self.see(peer, Seen::Disconnected);
    }

    fn receive(&self, peer: PublicKey, message: ChannelMessage) {
        self.see(peer, Seen::Message(Incoming::Channel(message)));
        drop(self.signer.blocking_read());
    }

    fn receive_onion(&self, peer: PublicKey, message: &OnionMessage) {
        self.see(peer, Seen::Message(Incoming::Onion(message.clone())));
    }

    fn outgoing(&self) -> Vec<MessageSendEvent> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        mem::take(&mut self.outgoing.lock().unwrap())
    }

    fn outgoing_onion(&self, _: PublicKey) -> Option<OnionMessage> {
        None
    }
}

impl Graph for Recorder {
    fn offers(&self) -> mpsc::Sender<Gossip> {
        let ((offers, mut offered), all, changes) = (mpsc::channel(8), self.gossip.clone(), self.changes.clone());
        tokio::spawn(async move {
            while let Some(gossip) = offered.recv().await {
                accept(gossip, &all, &changes);
            }
        });
        offers
    }

    fn publish(&self, gossip: Gossip) {
        accept(gossip, &self.gossip, &self.changes);
    }

    fn changes(&self) -> broadcast::Receiver<v1::GossipResponse> {
        self.changes.subscribe()
    }

    fn messages(&self) -> Box<dyn Iterator<Item = Vec<u8>> + Send> {
        Box::new(self.gossip.lock().unwrap().clone().into_iter().map(|gossip| gossip.encode()))
    }
}

fn accept(gossip: Gossip, all: &Mutex<Vec<Gossip>>, changes: &broadcast::Sender<v1::GossipResponse>) {
    all.lock().unwrap().push(gossip.clone());
    let _ = changes.send(v1::GossipResponse { messages: vec![gossip.encode()], ..Default::default() });
}
