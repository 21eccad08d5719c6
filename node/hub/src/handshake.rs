//! The beginning of a `Relay` call: authenticates the peer without trusting the front.
//!
//! The leader generates every ephemeral key and verifies every act. The front only relays bytes, and gets the keys of
//! the connection when the peer has proved its identity.
//!
//! A front that knew an ephemeral key could pose as any peer, and close all our channels.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::front::v1::{self, relay_request::Kind as Request, relay_response::Kind as Response};
use holdfast_wire::{
    bolt8::{Keypair, Responder, SessionKeys},
    link::Call,
    message::{decode, encode},
};
use lightning::ln::msgs::Init;
use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::{
    connection::PeerInfo,
    fronts::{Caller, Dial, Front},
    node::Node,
    peers::Peers,
    ticket::Tickets,
};

pub type RelayCall = Call<v1::RelayResponse, v1::RelayRequest>;

/// We keep each peer's `init`. This has room for the highest feature bit that any node can set.
const MAX_INIT: usize = 9000;

const ENDED: &str = "the connection ended during the handshake";
const OUT_OF_TURN: &str = "the front does not follow the protocol";

pub struct Handshake<'a> {
    pub node: &'a Arc<dyn Node>,
    pub peers: &'a Peers,
    pub tickets: &'a Tickets,
    pub front: &'a Front,
    pub call: &'a mut RelayCall,
    /// Set if the call answers a dial.
    pub dial: &'a mut Option<Caller>,
}

pub struct Identified {
    pub peer: PeerInfo,
    pub init: Init,
    /// Whether the only proof is a ticket.
    pub resumed: bool,
}

impl Handshake<'_> {
    /// The error is for the operator who asked for the dial.
    pub async fn run(mut self) -> Result<Identified, String> {
        let (peer, resumed) = match self.receive().await? {
            Request::Inbound(inbound) => (self.inbound(inbound).await?, false),
            Request::Dialed(dialed) => (self.outbound(dialed).await?, false),
            Request::Resume(resume) => (self.resume(resume)?, true),
            _ => return Err(OUT_OF_TURN.into()),
        };
        Ok(Identified { peer, init: self.their_init().await?, resumed })
    }

    async fn inbound(&mut self, v1::Inbound { address, act_one }: v1::Inbound) -> Result<PeerInfo, String> {
        let parsed: SocketAddr = address.parse().map_err(|_| OUT_OF_TURN)?;
        let start =
            move |node: &dyn Node| Responder::start(&act_one, &node.node_id(), Keypair::random(), |e| node.ecdh(e));
        let started = self.with_node_key(&self.front.inbound_ecdhs, start).await?;
        let (responder, act_two) = started.map_err(|bad| bad.to_string())?;
        self.send(Response::Act(act_two)).await?;
        let Request::ActThree(act_three) = self.receive().await? else { return Err(OUT_OF_TURN.into()) };
        let (node_id, keys) = responder.finish(&act_three).map_err(|bad| bad.to_string())?;
        // A front could connect one of our dials to ourselves.
        if node_id == self.node.node_id() {
            return Err("the peer is this node itself".into());
        }
        self.hand_out(node_id, keys, Some(parsed).filter(|address| is_public(address.ip()))).await?;
        Ok(PeerInfo { node_id, address: parsed.to_string(), inbound: true, front: self.front.name.clone() })
    }

    async fn outbound(&mut self, v1::Dialed { id, act_two, failure }: v1::Dialed) -> Result<PeerInfo, String> {
        let Dial { peer, initiator, caller } = self.front.take_dial(id).ok_or("no caller is waiting for this dial")?;
        *self.dial = Some(caller);
        if act_two.is_empty() {
            return Err(failure.chars().filter(|c| *c == ' ' || c.is_ascii_graphic()).take(500).collect());
        }
        let finish = move |node: &dyn Node| initiator.finish(&act_two, &node.node_id(), |e| node.ecdh(e));
        let finished = self.with_node_key(&self.front.outbound_ecdhs, finish).await?;
        let (act_three, keys) = finished.map_err(|bad| bad.to_string())?;
        // Act three would tell the peer who we are, and it might then drop the connection that it has with us.
        if self.peers.get(&peer.node_id).is_some() {
            return Err("the peer has connected meanwhile".into());
        }
        self.send(Response::Act(act_three)).await?;
        self.hand_out(peer.node_id, keys, None).await?;
        Ok(peer)
    }

    fn resume(&self, v1::Resume { node_id, address, inbound, ticket }: v1::Resume) -> Result<PeerInfo, String> {
        let node_id = PublicKey::from_slice(&node_id).map_err(|_| OUT_OF_TURN)?;
        let peer = PeerInfo { node_id, address, inbound, front: self.front.name.clone() };
        if self.tickets.is_valid(&peer, &ticket) { Ok(peer) } else { Err("the ticket is not valid".into()) }
    }

    /// Gives the front the connection's keys and our `init`, which tells the peer at which `address` we see it.
    async fn hand_out(&self, peer: PublicKey, keys: SessionKeys, address: Option<SocketAddr>) -> Result<(), String> {
        let init = Init {
            features: self.node.features(),
            networks: Some(vec![self.node.chain()]),
            remote_network_address: address.map(Into::into),
        };
        let session = v1::Session {
            node_id: peer.serialize().into(),
            sending_key: keys.sending.to_vec(),
            receiving_key: keys.receiving.to_vec(),
            chaining_key: keys.chaining.to_vec(),
            init: encode(&init),
        };
        self.send(Response::Session(session)).await
    }

    async fn their_init(&mut self) -> Result<Init, String> {
        let Request::Init(init) = self.receive().await? else { return Err(OUT_OF_TURN.into()) };
        let init: Init =
            decode(&init).filter(|_| init.len() <= MAX_INIT).ok_or("the peer's first message is not a valid init")?;
        let ours = self.node.features();
        if init.networks.as_ref().is_some_and(|chains| !chains.contains(&self.node.chain())) {
            Err("the peer is on another network".into())
        } else if init.features.requires_unknown_bits_from(&ours) {
            Err("the peer requires features that this node lacks".into())
        } else if ours.requires_unknown_bits_from(&init.features) {
            Err("the peer lacks features that this node requires".into())
        } else {
            Ok(init)
        }
    }

    /// Runs a step that calls the signer, once one of the `places` is free. A peer that leaves before then costs nothing.
    async fn with_node_key<T: Send + 'static>(
        &mut self,
        places: &Arc<Semaphore>,
        step: impl FnOnce(&dyn Node) -> T + Send + 'static,
    ) -> Result<T, String> {
        let place = tokio::select! {
            biased;
            _ = self.call.receive() => return Err(ENDED.into()),
            place = places.clone().acquire_owned() => place,
        };
        let node = self.node.clone();
        // Its end shows the watchdog that this thread holds no lock, so a flood of handshakes hides no deadlock.
        let duty = holdfast_ops::progress::Duty::begin("a handshake");
        spawn_blocking(move || (step(&*node), place, duty).0).await.map_err(|error| error.to_string())
    }

    async fn send(&self, response: Response) -> Result<(), String> {
        Ok(self.call.send(response).await.ok_or(ENDED)?)
    }

    async fn receive(&mut self) -> Result<Request, String> {
        Ok(self.call.receive().await.and_then(|request| request.kind).ok_or(ENDED)?)
    }
}

/// Other addresses belong to our own proxies, and the peer should not learn them.
fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || ip.is_unspecified() || is_shared)
        }
        IpAddr::V6(ip) => ip.segments()[0] >> 13 == 1,
    }
}
