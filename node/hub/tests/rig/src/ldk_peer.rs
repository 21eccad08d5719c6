//! LDK's own peer manager, which sends whatever a test gives it, and keeps the gossip that it gets.

use std::{
    mem,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bitcoin::{Network, secp256k1::PublicKey};
use lightning::{
    ln::{
        msgs::{BaseMessageHandler, Init, MessageSendEvent, SendOnlyMessageHandler},
        peer_handler::{ErroringMessageHandler, IgnoringMessageHandler, MessageHandler, PeerManager},
    },
    routing::{
        gossip::{NetworkGraph, P2PGossipSync},
        utxo::UtxoLookup,
    },
    sign::{EntropySource, KeysManager, NodeSigner, Recipient},
    types::features::{InitFeatures, NodeFeatures},
    util::logger::{Logger, Record},
};
use lightning_net_tokio::{SocketDescriptor, connect_outbound, setup_inbound};
use tokio::net::TcpListener;

type Graph = NetworkGraph<&'static Silent>;
type Manager = PeerManager<
    SocketDescriptor,
    ErroringMessageHandler,
    Arc<P2PGossipSync<Arc<Graph>, Arc<dyn UtxoLookup + Send + Sync>, &'static Silent>>,
    IgnoringMessageHandler,
    &'static Silent,
    IgnoringMessageHandler,
    Arc<KeysManager>,
    Arc<Script>,
>;

pub struct LdkPeer {
    pub node_id: PublicKey,
    graph: Arc<Graph>,
    manager: Arc<Manager>,
    script: Arc<Script>,
}

impl LdkPeer {
    pub fn new(keys: Arc<KeysManager>) -> Self {
        let (graph, script) = (Arc::new(Graph::new(Network::Regtest, &Silent)), Arc::<Script>::default());
        let handlers = MessageHandler {
            chan_handler: ErroringMessageHandler::new(),
            route_handler: Arc::new(P2PGossipSync::new(graph.clone(), None, &Silent)),
            onion_message_handler: IgnoringMessageHandler {},
            custom_message_handler: IgnoringMessageHandler {},
            send_only_message_handler: script.clone(),
        };
        let node_id = keys.get_node_id(Recipient::Node).unwrap();
        let manager = Arc::new(Manager::new(handlers, 0, &keys.get_secure_random_bytes(), &Silent, keys));
        Self { node_id, graph, manager, script }
    }

    pub async fn dial(&self, node_id: PublicKey, address: SocketAddr) {
        tokio::spawn(connect_outbound(self.manager.clone(), node_id, address).await.unwrap());
    }

    pub async fn accept(&self, listener: &TcpListener) {
        tokio::spawn(setup_inbound(self.manager.clone(), listener.accept().await.unwrap().0.into_std().unwrap()));
    }

    pub fn is_connected(&self) -> bool {
        !self.manager.list_peers().is_empty()
    }

    pub fn send(&self, events: Vec<MessageSendEvent>) {
        self.script.0.lock().unwrap().extend(events);
        self.manager.process_events();
    }

    /// How many channels it knows with both policies.
    pub fn channels(&self) -> usize {
        let graph = self.graph.read_only();
        graph.channels().unordered_iter().filter(|(_, c)| c.one_to_two.is_some() && c.two_to_one.is_some()).count()
    }
}

#[derive(Default)]
struct Script(Mutex<Vec<MessageSendEvent>>);

impl SendOnlyMessageHandler for Script {}

impl BaseMessageHandler for Script {
    fn get_and_clear_pending_msg_events(&self) -> Vec<MessageSendEvent> {
        mem::take(&mut self.0.lock().unwrap())
    }

    fn peer_connected(&self, _: PublicKey, _: &Init, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn peer_disconnected(&self, _: PublicKey) {}

    fn provided_init_features(&self, _: PublicKey) -> InitFeatures {
        InitFeatures::empty()
    }

    fn provided_node_features(&self) -> NodeFeatures {
        NodeFeatures::empty()
    }
}

struct Silent;

impl Logger for Silent {
    fn log(&self, _: Record) {}
}
