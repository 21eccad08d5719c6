//! Writes to a peer: the leader's messages first, and gossip when nothing else is queued.

use std::time::Duration;

use holdfast_wire::{bolt8::Writer, message::decode};
use lightning::ln::msgs::Init;
use tokio::{task::yield_now, time::timeout};

use super::state::State;
use crate::{gossip::Subscription, shared::Shared};

/// We hang up on a peer that takes longer to read one batch.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns when the peer is gone, or when its mailbox is closed and empty.
pub async fn run(shared: &Shared, state: &State, mut writer: Writer) -> Option<()> {
    let mut may_ask = decode::<Init>(&state.init)?.features.supports_gossip_queries();
    let mut gossip = Subscription::new(&shared.graph);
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
                writer.push(&shared.graph.request()?).ok()?;
            }
            queries = state.queries.take(), if gossip.feed.takes_queries() => gossip.feed.ask(queries?),
            turn = gossip.turn() => {
                gossip.next().iter().try_for_each(|message| writer.push(message)).ok()?;
                yield_now().await;
                drop(turn);
            }
        }
        timeout(PATIENCE, writer.flush()).await.ok()?.ok()?;
    }
}
