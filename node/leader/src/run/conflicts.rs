//! Ends what can no longer confirm: withdrawals and fundings whose coins a reorganisation gave to another transaction,
//! and fundings that are too large to be relayed.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bitcoin::Txid;
use holdfast_ops::tick;
use holdfast_wallet::DoubleSpent;
use lightning::chain::channelmonitor::{ANTI_REORG_DELAY, Balance};
use tokio::{sync::watch::Receiver, task::block_in_place};

use super::LightningNode;

/// The blocks that come within this time get one look.
const LOOK: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub async fn watch(node: Arc<LightningNode>, mut blocks: Receiver<()>) {
    let (wallet, mut seen, mut logged) = (&node.onchain.wallet, None, HashSet::new());
    loop {
        block_in_place(|| {
            let tip = wallet.best_block();
            if seen.replace(tip) == Some(tip) {
                return;
            }
            let lost = node.calls.queue().with_state(|_| {
                let (oversized, lost) = (wallet.forget_oversized(), wallet.double_spent());
                for txid in &oversized {
                    tracing::warn!(%txid, "gave up a transaction that is too large to be relayed: its UTXOs are free");
                }
                end_fundings(&node, &lost, &oversized);
                node.restore().keep(&node.monitors.list_monitors());
                lost
            });
            for txid in node.onchain.failed_sends(&lost).into_iter().filter(|txid| logged.insert(*txid)) {
                tracing::error!(%txid, "a withdrawal can no longer confirm: its payee was not paid");
            }
        });
        let _ = blocks.changed().await;
        tick::next(LOOK).await;
    }
}

fn end_fundings(node: &LightningNode, lost: &HashMap<Txid, DoubleSpent>, oversized: &HashSet<Txid>) {
    let unfunded = &node.channels.unfunded;
    for id in node.monitors.list_monitors() {
        let Ok(monitor) = node.monitors.get_monitor(id) else { continue };
        let (funding, peer) = (monitor.get_funding_txo().into_bitcoin_outpoint(), monitor.get_counterparty_node_id());
        if unfunded.has_closed(&id) {
            // A claim for HTLCs keeps its coins, because the peer may still fund the channel.
            if matches!(monitor.get_claimable_balances()[..], [Balance::ClaimableOnChannelClose { .. }]) {
                node.onchain.wallet.release_claims(funding);
            }
        } else if oversized.contains(&funding.txid)
            || lost.get(&funding.txid).is_some_and(|lost| lost.confirmations >= ANTI_REORG_DELAY)
        {
            drop(monitor);
            unfunded.abandoned(&id);
            let why = "the funding transaction can no longer confirm".to_owned();
            // Fails if the channel has closed already, as it does when a reorganisation removes its funding.
            let _ = node.manager.force_close_broadcasting_latest_txn(&id, &peer, why);
        }
    }
}
