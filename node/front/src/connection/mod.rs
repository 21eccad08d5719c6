//! The life of one connection to a peer.
//!
//! After the [`handshake`], three loops run concurrently and share a [`state`]: one [`read`]s from the peer, one
//! [`write`]s to it, and one [`relay`]s between the two and the leader. So the front answers pings even while the
//! leader is unavailable.

mod handshake;
mod read;
mod relay;
mod state;
mod write;

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use holdfast_proto::front::v1;
use holdfast_wire::message::encode;
use lightning::ln::msgs::Ping;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use self::{handshake::Established, state::State};
use crate::{door::Guest, leader::Leader, shared::Shared};

/// How long a draining front waits for a connection to become quiet.
pub const DRAIN: Duration = Duration::from_secs(3);
/// A connection is quiet after this long without a message to or from the leader.
const QUIET: Duration = Duration::from_millis(200);
/// How long a peer's handshake may take, including `init` and the wait for a leader.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long the last messages may take to leave.
const GOODBYE: Duration = Duration::from_millis(500);
/// We ping a peer that was silent for this long, and hang up if it stays silent for as long again.
const SILENCE: Duration = Duration::from_secs(15);

/// Serves a connection that a peer has opened.
pub async fn inbound(shared: &Shared, socket: TcpStream, from: SocketAddr, guest: Guest) {
    let handshake = timeout(HANDSHAKE, Box::pin(handshake::inbound(&shared.leaders, socket, from)));
    if let Some(Ok(Some(established))) = guest.evicted.run_until_cancelled(handshake).await {
        guest.has_shaken_hands();
        Box::pin(serve(shared, established, Some(guest))).await;
    }
}

/// Dials a peer for the leader, and serves the connection.
pub async fn outbound(shared: Arc<Shared>, leader: Leader, dial: v1::Dial) {
    let handshake = Box::pin(handshake::outbound(&shared.outbound, leader.clone(), dial));
    if let Some(Some(established)) = leader.lost.run_until_cancelled(handshake).await {
        Box::pin(serve(&shared, established, None)).await;
    }
}

async fn serve(shared: &Shared, established: Box<Established>, guest: Option<Guest>) {
    let Established { reader, writer, state, leader, call } = *established;
    shared.metrics.handshakes.inc();
    shared.metrics.connections.inc();
    // Declared first, and so dropped last: the socket must be closed before the leader dials the peer again.
    let mut relay = pin!(relay::run(shared, &state, leader, call));
    let mut write = Box::pin(write::run(shared, &state, writer));
    let peer_is_gone = tokio::select! {
        _ = read::run(shared, &state, reader) => true,
        _ = &mut write => true,
        () = silence(&state) => true,
        Some(()) = evicted(&state, guest.as_ref()) => true,
        _ = &mut relay => false,
        () = drained(shared, &state) => false,
    };
    if peer_is_gone {
        drop(write);
        // Its last message may be an error that closes a channel.
        state.to_leader.close();
        let _ = timeout(GOODBYE, relay).await;
    } else {
        state.to_peer.close();
        let _ = timeout(GOODBYE, write).await;
    }
    shared.metrics.connections.dec();
}

/// Returns `Some` when the peer must make room for another, and `None` once that can no longer happen.
async fn evicted(state: &State, guest: Option<&Guest>) -> Option<()> {
    let guest = guest?;
    guest.evicted.run_until_cancelled(state.known.wait()).await;
    guest.has_channel();
    guest.evicted.is_cancelled().then_some(())
}

/// Returns when the peer does not answer a ping.
async fn silence(state: &State) {
    let mut pinged = false;
    loop {
        sleep(SILENCE).await;
        match (state.heard.swap(false, Relaxed), pinged) {
            (true, _) => pinged = false,
            (false, true) => return,
            (false, false) => {
                state.to_peer.push([encode(&Ping { ponglen: 0, byteslen: 0 })]);
                pinged = true;
            }
        }
    }
}

/// Returns when the front drains, and this is a good moment to hang up.
async fn drained(shared: &Shared, state: &State) {
    shared.draining.cancelled().await;
    let quiet = async {
        state.relayed.store(true, Relaxed);
        while state.relayed.swap(false, Relaxed) {
            sleep(QUIET).await;
        }
    };
    let _ = timeout(DRAIN, quiet).await;
}
