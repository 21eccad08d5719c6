//! Relays the handshake acts between a peer and the leader. If one fails, the leader knows why.

use std::{io, net::SocketAddr};

use holdfast_net::Outbound;
use holdfast_proto::front::v1::{self, relay_request::Kind as Request, relay_response::Kind as Response};
use holdfast_wire::bolt8::{self, Reader, Secret, SessionKeys, Writer};
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout_at},
};

use super::{relay::RelayCall, state::State};
use crate::leader::{Leader, Leaders};

/// How many bytes may wait in the kernel before they are sent. With more, a payment would wait behind megabytes of gossip.
const KERNEL_QUEUE: u32 = 32 << 10;

pub struct Established {
    pub reader: Reader,
    pub writer: Writer,
    pub state: State,
    pub leader: Leader,
    pub call: RelayCall,
}

pub async fn inbound(leaders: &Leaders, mut socket: TcpStream, from: SocketAddr) -> Option<Box<Established>> {
    let act_one = read_act(&mut socket, bolt8::ACT_ONE).await.ok()?;
    bolt8::ephemeral_key(&act_one).ok()?;
    let leader = leaders.current().await;
    let mut call = leader.link.relay();
    call.send(Request::Inbound(v1::Inbound { address: from.to_string(), act_one })).await?;
    pass_act(&mut call, &mut socket).await?;
    call.send(Request::ActThree(read_act(&mut socket, bolt8::ACT_THREE).await.ok()?)).await?;
    greet(socket, leader, call, v1::Resume { address: from.to_string(), inbound: true, ..Default::default() }).await
}

pub async fn outbound(outbound: &Outbound, leader: Leader, dial: v1::Dial) -> Option<Box<Established>> {
    let v1::Dial { id, node_id, address, act_one } = dial;
    // The deadline covers the connection and the handshake together.
    let deadline = Instant::now() + outbound.patience(&address);
    let connect = async {
        // Through Tor, each peer gets its own circuit.
        let mut socket = outbound.connect(&address, &hex::encode(node_id)).await?;
        let ended = |_| "the connection ended during the handshake".to_owned();
        socket.write_all(&act_one).await.map_err(ended)?;
        Ok((read_act(&mut socket, bolt8::ACT_TWO).await.map_err(ended)?, socket))
    };
    let connected = timeout_at(deadline, connect).await.unwrap_or_else(|_| Err("no answer in time".to_owned()));
    let (socket, dialed) = match connected {
        Ok((act_two, socket)) => (Some(socket), v1::Dialed { id, act_two, ..Default::default() }),
        Err(failure) => (None, v1::Dialed { id, failure, ..Default::default() }),
    };
    let mut call = leader.link.relay();
    call.send(Request::Dialed(dialed)).await?;
    let finish = async {
        let mut socket = socket?;
        pass_act(&mut call, &mut socket).await?;
        greet(socket, leader, call, v1::Resume { address, ..Default::default() }).await
    };
    timeout_at(deadline, finish).await.ok()?
}

/// Gets the keys, and lets both sides exchange `init`.
async fn greet(socket: TcpStream, leader: Leader, mut call: RelayCall, peer: v1::Resume) -> Option<Box<Established>> {
    let Response::Session(session) = call.receive().await?.kind? else { return None };
    let key = |bytes: &[u8]| bytes.try_into().ok().map(Secret::new);
    let keys = SessionKeys {
        sending: key(&session.sending_key)?,
        receiving: key(&session.receiving_key)?,
        chaining: key(&session.chaining_key)?,
    };
    socket.set_nodelay(true).ok()?;
    // Some sandboxes lack this option. The connection works without it.
    let _ = SockRef::from(&socket).set_tcp_notsent_lowat(KERNEL_QUEUE);
    let (mut reader, mut writer) = bolt8::split(socket, keys);
    writer.send(&session.init).await.ok()?;
    let init = reader.read().await.ok()?;
    call.send(Request::Init(init.clone())).await?;
    let Response::Accepted(v1::Accepted { ticket, stranger }) = call.receive().await?.kind? else { return None };
    let state =
        State { peer: v1::Resume { node_id: session.node_id.clone(), ticket, ..peer }, init, ..State::default() };
    if !stranger {
        state.set_known();
    }
    Some(Box::new(Established { reader, writer, state, leader, call }))
}

async fn pass_act(call: &mut RelayCall, socket: &mut TcpStream) -> Option<()> {
    let Response::Act(act) = call.receive().await?.kind? else { return None };
    socket.write_all(&act).await.ok()
}

async fn read_act(socket: &mut TcpStream, length: usize) -> io::Result<Vec<u8>> {
    let mut act = vec![0; length];
    socket.read_exact(&mut act).await?;
    Ok(act)
}
