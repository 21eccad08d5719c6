//! Relays a connection's messages to and from the leader, and moves the connection to the next leader if it can.
//!
//! LDK must see `channel_reestablish` before anything else about a channel, and peers send that only on a new connection.
//! So **once a message about a channel has crossed a call, the connection ends with that call.** Nothing that was meant for
//! one leader ever reaches another.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use holdfast_proto::front::v1::{self, relay_request::Kind as Request, relay_response::Kind as Response};
use holdfast_wire::{link::Call, message::kind};
use tokio::time::{sleep, timeout};

use super::state::State;
use crate::{leader::Leader, shared::Shared};

pub type RelayCall = Call<v1::RelayRequest, v1::RelayResponse>;

/// We take nothing from the leader while this many bytes wait for the peer.
const BACKLOG: usize = 32 << 10;
/// Prevents a tight loop if the leader ends each call immediately.
const RETRY: Duration = Duration::from_millis(50);

/// Returns when the connection must end.
pub async fn run(shared: &Shared, state: &State, mut leader: Leader, mut call: RelayCall) {
    loop {
        let closed = leader.lost.run_until_cancelled(carry(shared, state, call)).await.flatten();
        if closed.is_some() || state.bound.load(Relaxed) {
            return;
        }
        sleep(RETRY).await;
        leader = shared.leaders.current().await;
        if state.is_stranger() {
            // A new leader serves peers with channels first, unless a stranger has a message waiting.
            let _ = timeout(Duration::from_millis(fastrand::u64(500..2500)), state.to_leader.ready()).await;
            leader = shared.leaders.current().await;
        }
        call = leader.link.relay();
        // If the call has ended already, `carry` notices.
        call.send(Request::Resume(state.peer.clone())).await;
        call.send(Request::Init(state.init.clone())).await;
    }
}

/// Returns `None` if the call has ended although neither the peer nor the leader has hung up.
async fn carry(shared: &Shared, state: &State, call: RelayCall) -> Option<v1::Closed> {
    let Call { sender, mut receiver } = call;
    let crosses = |messages: &[Vec<u8>]| {
        state.bound.fetch_or(messages.iter().any(|message| kind::is_about_channel(message)), Relaxed);
        state.relayed.store(true, Relaxed);
        shared.metrics.relayed.inc_by(messages.len() as u64);
    };
    let up = async {
        while let Some(messages) = state.to_leader.take().await {
            crosses(&messages);
            sender.send(Request::Messages(v1::Messages { messages }).into()).await.ok()?;
        }
        sender.send(Request::Closed(v1::Closed {}).into()).await.ok()
    };
    let down = async {
        loop {
            match receiver.recv().await?.kind {
                Some(Response::Messages(v1::Messages { messages })) => {
                    crosses(&messages);
                    if messages.iter().any(|message| kind::of(message) == Some(kind::CHANNEL_READY)) {
                        state.set_known();
                    }
                    state.to_peer.push(messages);
                    state.to_peer.below(BACKLOG).await;
                }
                Some(Response::Accepted(_)) => {}
                _ => return Some(v1::Closed {}),
            }
        }
    };
    tokio::select! {
        // If sending fails, the leader's last messages may still be queued.
        Some(()) = up => Some(v1::Closed {}),
        closed = down => closed,
    }
}
