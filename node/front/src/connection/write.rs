//! Writes to a peer: the leader's messages first, and gossip when nothing else is queued.

use std::time::{Duration, Instant};

use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_wire::{
    bolt8::Writer,
    message::{decode, encode},
};
use lightning::ln::msgs::{Init, Ping};
use tokio::{task::yield_now, time::timeout};

use super::state::State;
use crate::{gossip::Subscription, shared::Shared};

/// We hang up on a peer that takes longer to read one batch.
const PATIENCE: Duration = Duration::from_secs(60);
/// After this many bytes of gossip, we ping the peer and wait for its pong. A proxy such as Tor takes megabytes from our
/// socket at once, and payments and pongs would wait behind them.
const GOSSIP_WINDOW: usize = 64 << 10;
/// The main network's graph takes hundreds of pings, and LND hangs up beyond 200 at once and ten a second.
const PINGS: Rate = Rate { at_once: 120, within: Duration::from_secs(15) };

/// Returns when the peer is gone, or when its mailbox is closed and empty.
pub async fn run(shared: &Shared, state: &State, mut writer: Writer) -> Option<()> {
    let mut may_ask = decode::<Init>(&state.init)?.features.supports_gossip_queries();
    let mut gossip = Subscription::new(&shared.graph);
    let mut unconfirmed = 0;
    let mut pings = Bucket::full(PINGS, Instant::now());
    loop {
        let ask = async {
            shared.graph.complete().await;
            state.known.wait().await;
        };
        tokio::select! {
            biased;
            messages = state.to_peer.take() => messages?.iter().try_for_each(|message| writer.push(message)).ok()?,
            () = ask, if may_ask => {
                may_ask = false;
                shared.graph.request(&state.download)?.iter().try_for_each(|message| writer.push(message)).ok()?;
            }
            query = state.download.query() => writer.push(&query?).ok()?,
            () = state.pong.notified(), if unconfirmed >= GOSSIP_WINDOW => unconfirmed = 0,
            queries = state.queries.take(), if gossip.feed.takes_queries() => gossip.feed.ask(queries?),
            turn = gossip.turn(), if unconfirmed < GOSSIP_WINDOW => {
                for message in gossip.next() {
                    writer.push(&message).ok()?;
                    unconfirmed += message.len();
                }
                if unconfirmed >= GOSSIP_WINDOW {
                    writer.push(&encode(&Ping { ponglen: 0, byteslen: 0 })).ok()?;
                    gossip.pause(pings.borrow(1, PINGS, Instant::now()));
                }
                yield_now().await;
                drop(turn);
            }
        }
        timeout(PATIENCE, writer.flush()).await.ok()?.ok()?;
    }
}
