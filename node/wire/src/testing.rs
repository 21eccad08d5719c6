//! For tests and benchmarks: a peer that says whatever you tell it to, and gossip with valid signatures.

use std::io;

use bitcoin::constants::ChainHash;
use lightning::{
    ln::{msgs, wire::Type},
    routing::gossip::{NodeAlias, NodeId},
    types::features::{ChannelFeatures, InitFeatures, NodeFeatures},
    util::ser::{LengthReadable, Writeable},
};
use secp256k1::{PublicKey, SECP256K1, ecdsa::Signature};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    bolt8::{self, Initiator, Keypair, Reader, Responder, SessionKeys, Writer},
    gossip::{Gossip, digest},
    message::{decode, encode, kind},
};

/// A connection on which both sides have sent `init`.
pub struct Peer {
    pub reader: Reader,
    pub writer: Writer,
}

impl Peer {
    /// Performs the handshake as the initiator, with `node_id`.
    pub async fn dial(mut socket: TcpStream, key: &Keypair, node_id: &PublicKey) -> io::Result<Self> {
        let (initiator, act_one) = Initiator::start(node_id, Keypair::random());
        let mut act_two = [0; bolt8::ACT_TWO];
        socket.write_all(&act_one).await?;
        socket.read_exact(&mut act_two).await?;
        let (act_three, keys) = initiator.finish(&act_two, &key.public, |e| key.ecdh(e)).map_err(io::Error::other)?;
        socket.write_all(&act_three).await?;
        Self::greet(socket, keys).await
    }

    /// Performs the handshake as the responder.
    pub async fn answer(mut socket: TcpStream, key: &Keypair) -> io::Result<Self> {
        let (mut act_one, mut act_three) = ([0; bolt8::ACT_ONE], [0; bolt8::ACT_THREE]);
        socket.read_exact(&mut act_one).await?;
        let started = Responder::start(&act_one, &key.public, Keypair::random(), |e| key.ecdh(e));
        let (responder, act_two) = started.map_err(io::Error::other)?;
        socket.write_all(&act_two).await?;
        socket.read_exact(&mut act_three).await?;
        Self::greet(socket, responder.finish(&act_three).map_err(io::Error::other)?.1).await
    }

    async fn greet(socket: TcpStream, keys: SessionKeys) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let (reader, writer) = bolt8::split(socket, keys);
        let mut peer = Self { reader, writer };
        peer.send(&init()).await?;
        peer.expect::<msgs::Init>().await?;
        Ok(peer)
    }

    pub async fn send(&mut self, message: &impl Type) -> io::Result<()> {
        self.writer.send(&encode(message)).await
    }

    /// The next message that is not a ping. Answers pings.
    pub async fn receive(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let message = self.reader.read().await?;
            match (kind::of(&message) == Some(kind::PING)).then(|| decode::<msgs::Ping>(&message)).flatten() {
                Some(ping) => self.send(&msgs::Pong { byteslen: ping.ponglen }).await?,
                None => return Ok(message),
            }
        }
    }

    /// Skips messages until one has the type `T`.
    pub async fn expect<T: LengthReadable + Type>(&mut self) -> io::Result<T> {
        loop {
            if let Some(message) = decode(&self.receive().await?) {
                return Ok(message);
            }
        }
    }

    /// Succeeds if the other side is there, and has read everything so far.
    pub async fn ping(&mut self) -> io::Result<()> {
        self.send(&msgs::Ping { ponglen: 1, byteslen: 0 }).await?;
        self.expect::<msgs::Pong>().await.map(drop)
    }

    /// Asks for the whole graph, and for all later gossip.
    pub async fn ask_for_gossip(&mut self) -> io::Result<()> {
        let chain_hash = ChainHash::REGTEST;
        self.send(&msgs::GossipTimestampFilter { chain_hash, first_timestamp: 0, timestamp_range: u32::MAX }).await
    }

    /// Skips messages until the connection ends.
    pub async fn closed(&mut self) {
        while self.receive().await.is_ok() {}
    }
}

/// An `init` with all features that a node requires.
pub fn init() -> msgs::Init {
    let mut features = InitFeatures::empty();
    features.set_data_loss_protect_optional();
    features.set_variable_length_onion_optional();
    features.set_static_remote_key_optional();
    features.set_payment_secret_optional();
    features.set_channel_type_optional();
    features.set_gossip_queries_optional();
    features.set_onion_messages_optional();
    msgs::Init { features, networks: None, remote_network_address: None }
}

/// A channel on regtest. The keys of its nodes are its funding keys as well.
pub struct Channel {
    pub id: u64,
    /// In the order of the announcement.
    pub nodes: [Keypair; 2],
}

impl Channel {
    pub fn new(id: u64, mut nodes: [Keypair; 2]) -> Self {
        nodes.sort_by_key(|node| node.public.serialize());
        Self { id, nodes }
    }

    /// The announcement and both policies.
    pub fn gossip(&self, timestamp: u32) -> [Gossip; 3] {
        let [first, second] = [0, 1].map(|node| Gossip::Policy(self.policy(node, timestamp)));
        [Gossip::Channel(self.announcement().into()), first, second]
    }

    pub fn announcement(&self) -> msgs::ChannelAnnouncement {
        let [first, second] = self.nodes.each_ref().map(|node| NodeId::from_pubkey(&node.public));
        let contents = msgs::UnsignedChannelAnnouncement {
            features: ChannelFeatures::empty(),
            chain_hash: ChainHash::REGTEST,
            short_channel_id: self.id,
            node_id_1: first,
            node_id_2: second,
            bitcoin_key_1: first,
            bitcoin_key_2: second,
            excess_data: Vec::new(),
        };
        let [first, second] = self.nodes.each_ref().map(|node| sign(&contents, node));
        msgs::ChannelAnnouncement {
            node_signature_1: first,
            node_signature_2: second,
            bitcoin_signature_1: first,
            bitcoin_signature_2: second,
            contents,
        }
    }

    /// The policy of node 0 or 1.
    pub fn policy(&self, node: u8, timestamp: u32) -> msgs::ChannelUpdate {
        let contents = msgs::UnsignedChannelUpdate {
            chain_hash: ChainHash::REGTEST,
            short_channel_id: self.id,
            timestamp,
            message_flags: 1,
            channel_flags: node,
            cltv_expiry_delta: 72,
            htlc_minimum_msat: 1,
            htlc_maximum_msat: 1000,
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            excess_data: Vec::new(),
        };
        msgs::ChannelUpdate { signature: sign(&contents, &self.nodes[usize::from(node)]), contents }
    }
}

/// A policy that is the same each time, between nodes that nobody knows.
pub fn channel_update(channel: u64) -> msgs::ChannelUpdate {
    Channel::new(channel, [1, 2].map(|byte| Keypair::from_bytes(&[byte; 32]).expect("a valid key"))).policy(0, 1)
}

pub fn node_announcement(node: &Keypair, timestamp: u32) -> Gossip {
    let contents = msgs::UnsignedNodeAnnouncement {
        features: NodeFeatures::empty(),
        timestamp,
        node_id: NodeId::from_pubkey(&node.public),
        rgb: [0; 3],
        alias: NodeAlias([0; 32]),
        addresses: Vec::new(),
        excess_address_data: Vec::new(),
        excess_data: Vec::new(),
    };
    Gossip::Node(msgs::NodeAnnouncement { signature: sign(&contents, node), contents })
}

fn sign(contents: &impl Writeable, key: &Keypair) -> Signature {
    SECP256K1.sign_ecdsa(&digest(contents), &key.secret)
}
