//! Reads a peer's messages: answers pings, filters gossip, and queues the rest for the leader.
//!
//! A peer that sends too much is not disconnected. We only read more slowly, and TCP slows the peer down.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use holdfast_ops::token_bucket::{Bucket, Rate};
use holdfast_wire::{
    bolt8::{MAX_MESSAGE, Reader},
    gossip::Gossip,
    message::{decode, encode, kind},
};
use lightning::{
    ln::msgs::{Ping, Pong, ReplyChannelRange},
    routing::gossip::NodeId,
};
use tokio::{task::yield_now, time::sleep};

use super::state::State;
use crate::shared::Shared;

struct RateLimits {
    /// Each message costs one token, and one more for each KiB of it and of its pong.
    rate: Rate,
    /// How many bytes may wait for the leader.
    backlog: usize,
}

const OF_STRANGER: RateLimits =
    RateLimits { rate: Rate { at_once: 200, within: Duration::from_secs(10) }, backlog: 16 << 10 };
/// Enough to receive the whole graph in seconds, and to go on answering pings while the leader waits for the signer.
const OF_KNOWN_PEER: RateLimits = RateLimits { rate: Rate::per_second(20_000), backlog: 1 << 20 };

/// Returns when the peer disconnects or sends invalid data.
pub async fn run(shared: &Shared, state: &State, mut reader: Reader) -> Option<()> {
    let peer = NodeId::from_slice(&state.peer.node_id).ok()?;
    let mut bucket = Bucket::full(OF_KNOWN_PEER.rate, Instant::now());
    // Also set if the peer is only opening a channel, or pretends to.
    let mut has_channel = false;
    // A peer repeats a private channel's policy with each `channel_reestablish` and `channel_ready`. The connection shows who
    // has sent those, and verifying thousands would delay the first payments after a takeover.
    let mut policies_due = 0u32;
    loop {
        let message = reader.read().await.ok()?;
        state.heard.store(true, Relaxed);
        has_channel |= kind::is_about_channel(&message);
        let limits = if state.is_stranger() { OF_STRANGER } else { OF_KNOWN_PEER };
        let mut bytes = message.len();
        match kind::of(&message)? {
            kind::PING => bytes += answer(state, &decode(&message)?).await,
            kind::PONG => state.pong.notify_one(),
            kind::REPLY_CHANNEL_RANGE => {
                if let Some(ReplyChannelRange { short_channel_ids, .. }) = decode(&message) {
                    state.download.listed(&short_channel_ids);
                }
            }
            kind::REPLY_SHORT_CHANNEL_IDS_END => state.download.answered(),
            kind::GOSSIP_TIMESTAMP_FILTER | kind::QUERY_CHANNEL_RANGE | kind::QUERY_SHORT_CHANNEL_IDS => {
                state.queries.below(MAX_MESSAGE).await;
                state.queries.push([message]);
            }
            kind::CHANNEL_ANNOUNCEMENT | kind::NODE_ANNOUNCEMENT | kind::CHANNEL_UPDATE => {
                let gossip = Gossip::decode(&message).inspect(|gossip| shared.graph.offer(gossip, state.is_stranger()));
                if let Some(Gossip::Channel(announcement)) = &gossip {
                    state.download.received(announcement.contents.short_channel_id);
                }
                if has_channel && let Some(Gossip::Policy(policy)) = gossip {
                    if policies_due > 0 && bytes < 1024 && !shared.graph.has_channel(policy.contents.short_channel_id) {
                        policies_due -= 1;
                        relay(state, message, &limits).await;
                        continue;
                    }
                    take_turn(shared, state).await;
                    // LDK needs it for the route hints in our invoices.
                    if shared.graph.may_be_ours(&policy, &peer) {
                        relay(state, message, &limits).await;
                    }
                }
                // Verifying signatures is slow.
                yield_now().await;
            }
            kind::CHANNEL_REESTABLISH | kind::CHANNEL_READY if !state.is_stranger() => {
                policies_due = policies_due.saturating_add(1);
                relay(state, message, &limits).await;
            }
            _ => {
                take_turn(shared, state).await;
                relay(state, message, &limits).await;
            }
        }
        pause(bucket.borrow(1 + bytes / 1024, limits.rate, Instant::now())).await;
    }
}

/// Returns the size of the pong.
async fn answer(state: &State, ping: &Ping) -> usize {
    let pong = encode(&Pong { byteslen: ping.ponglen.min(u16::MAX - 1) });
    let bytes = pong.len();
    // A ping that asks for a larger pong must not be answered (BOLT 1).
    if bytes <= MAX_MESSAGE {
        state.to_peer.below(2 * MAX_MESSAGE).await;
        state.to_peer.push([pong]);
    }
    bytes
}

async fn take_turn(shared: &Shared, state: &State) {
    if state.is_stranger() {
        pause(shared.strangers_turn()).await;
    }
}

async fn relay(state: &State, message: Vec<u8>, limits: &RateLimits) {
    state.to_leader.below(limits.backlog).await;
    state.to_leader.push([message]);
}

async fn pause(time: Duration) {
    // Even a zero-length sleep lasts until the timer's next millisecond.
    if !time.is_zero() {
        sleep(time).await;
    }
}
