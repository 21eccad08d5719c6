//! Has the signers sign each new tip. While they are away, gateways get the last one.

use std::time::Duration;

use bitcoin::{BlockHash, consensus};
use holdfast_chain::Bitcoind;
use holdfast_leader::LightningNode;
use holdfast_ops::tick;
use holdfast_proto::{
    error::Error,
    node::{count, v1},
};
use tokio::{
    sync::{Notify, watch},
    task::{block_in_place, spawn_blocking},
    time::{sleep, timeout},
};

/// How long a gateway's question waits for the signers.
const SIGNER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to look whether the wallet has reached bitcoind's tip, if no gateway asks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least and the most time until the next attempt, if the signers are away or behind.
const SHORTEST_RETRY: Duration = Duration::from_millis(200);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Tip {
    signed: watch::Sender<Option<v1::SignedTip>>,
    wanted: Notify,
}

impl Tip {
    pub fn newest(&self) -> Option<v1::SignedTip> {
        self.signed.borrow().clone()
    }

    /// Waits a moment for a tip that includes the wallet's newest block, and then returns the newest that there is.
    pub async fn current(&self, node: &LightningNode) -> Option<v1::SignedTip> {
        let wallet = wallet_tip(node);
        let mut signed = self.signed.subscribe();
        let is_current = async {
            while !includes(self.newest().as_ref(), wallet) {
                self.wanted.notify_one();
                let _ = timeout(SHORTEST_RETRY, signed.changed()).await;
            }
        };
        let _ = timeout(SIGNER_TIMEOUT, is_current).await;
        self.newest()
    }

    /// Runs until dropped.
    pub async fn keep_signed(&self, node: &LightningNode, bitcoind: &Bitcoind) {
        let mut pause = POLL_INTERVAL;
        loop {
            let wallet = wallet_tip(node);
            if !includes(self.newest().as_ref(), wallet) {
                match sign(node, bitcoind).await {
                    Ok(tip) => drop(self.signed.send_replace(Some(tip))),
                    // The replica logs an outage of the signers or of bitcoind.
                    Err(error) => tracing::debug!(%error, "cannot get a signed tip"),
                }
            }
            let is_current = includes(self.newest().as_ref(), wallet);
            if is_current {
                pause = POLL_INTERVAL;
            } else {
                pause = LONGEST_RETRY.min(2 * pause);
                sleep(SHORTEST_RETRY).await;
            }
            let due = async {
                if is_current {
                    // The wallet moves only towards bitcoind's tip. This returns at once while the two differ.
                    bitcoind.tip_changed(wallet.1).await;
                }
                tick::next(pause).await;
            };
            tokio::select! {
                () = due => {}
                () = self.wanted.notified() => {}
            }
        }
    }
}

async fn sign(node: &LightningNode, bitcoind: &Bitcoind) -> Result<v1::SignedTip, Error> {
    let keys = node.keys().clone();
    let answer = spawn_blocking(move || keys.sign_tip()).await;
    let answer = answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))??;
    let hash: BlockHash =
        consensus::deserialize(&answer.block_hash).map_err(|_| Error::unavailable("the signers have seen no block"))?;
    // A signer's own bitcoind can be ahead of ours. A gateway could not follow that tip to any older block.
    bitcoind.headers(hash, answer.height, 1).await.map_err(|error| super::unavailable(answer.height, &error))?;
    Ok(v1::SignedTip { block_height: count(answer.height), block_hash: hash.to_string(), signature: answer.signature })
}

fn wallet_tip(node: &LightningNode) -> (u32, BlockHash) {
    let best = block_in_place(|| node.onchain.wallet.best_block());
    (best.height, best.block_hash)
}

/// Whether the signers have come as far as this block. If they are further on another fork, the wallet follows them.
fn includes(signed: Option<&v1::SignedTip>, (height, hash): (u32, BlockHash)) -> bool {
    signed.is_some_and(|tip| tip.block_height > count(height) || tip.block_hash == hash.to_string())
}
