//! Keeps the connections that the node needs while its state [may be old](holdfast_requests::restore), and ends the others.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_lightning::ldk::ChainMonitor;
use holdfast_ops::tick;
use holdfast_proto::absence::LONGEST_WAIT;
use lightning::{chain::channelmonitor::Balance, ln::types::ChannelId};
use tokio::{task::block_in_place, time::Instant};

use super::LightningNode;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(super) async fn listen(node: Arc<LightningNode>) {
    let began = Instant::now();
    let restore = node.restore();
    loop {
        if restore.is_listening() && began.elapsed() >= LONGEST_WAIT {
            let channels = restore.stop_listening().len();
            tracing::warn!(channels, "some peers have not answered since the node's long absence: no longer waiting");
        }
        let is_listening = restore.is_listening();
        node.keys.set_awaits_peers(is_listening);
        // The dialer forgets a peer when LDK closes its last channel, as it does for an HTLC that has expired meanwhile.
        for id in restore.awaited_channels() {
            if let Some(peer) = block_in_place(|| peer_of_unspent(&node.monitors, id)) {
                node.dialer().has_channel(peer);
            }
        }
        if restore.is_old_image() {
            block_in_place(|| suspend_idle_channels(&node));
        }
        // If the listening has ended during this pass, the next one must still tell the keys.
        if !is_listening {
            restore.until_in_doubt().await;
        }
        tick::next(POLL_INTERVAL).await;
    }
}

/// Returns the channel's peer, unless a block has closed the channel.
pub(crate) fn peer_of_unspent(monitors: &ChainMonitor, id: ChannelId) -> Option<PublicKey> {
    let monitor = monitors.get_monitor(id).ok()?;
    let is_unspent = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
    monitor.get_claimable_balances().iter().any(is_unspent).then(|| monitor.get_counterparty_node_id())
}

/// Channels that resumed before the proof came may finish their HTLCs. The next connection suspends them.
fn suspend_idle_channels(node: &LightningNode) {
    let mut idle = BTreeSet::new();
    let mut busy = BTreeSet::new();
    for channel in node.manager.list_usable_channels() {
        let is_idle = channel.pending_inbound_htlcs.is_empty() && channel.pending_outbound_htlcs.is_empty();
        let peers = if is_idle { &mut idle } else { &mut busy };
        peers.insert(channel.counterparty.node_id);
    }
    idle.difference(&busy).for_each(|peer| node.hub().disconnect(peer));
}
