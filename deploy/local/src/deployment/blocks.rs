//! Mines blocks, and waits until everybody has acted on them.
//!
//! After these calls, our node's answers and bitcoind's mempool show all that the blocks cause, so a test can look once,
//! and can also check that something has not happened. Only a peer's transactions and messages may still be on their way.

use std::time::Duration;

use anyhow::{Result, anyhow};
use bitcoin::Txid;
use futures::future::try_join_all;

use super::{CATCH_UP, Deployment};
use crate::{
    counterparty::Counterparty,
    signer::Signer,
    wait::{Probe, wait_for},
    web,
};

/// How long one look of [`Deployment::mine_until`] may fail to get an answer. Enough for a takeover.
const ANSWER: Duration = Duration::from_secs(60);

impl Deployment {
    /// Mines blocks, and waits like [`Self::synced`].
    pub async fn mine(&self, blocks: u32) -> Result<()> {
        self.bitcoind.mine(blocks).await?;
        self.synced().await
    }

    /// Waits until the mempool has these transactions, mines one block that must contain them, and waits like
    /// [`Self::synced`].
    pub async fn confirm(&self, txids: &[Txid]) -> Result<()> {
        self.explain(self.bitcoind.confirm(txids).await)?;
        self.synced().await
    }

    /// Looks once, and mines `step` blocks before each further look. Fails if `probe` is not ready after `most_blocks`.
    pub async fn mine_until<T>(
        &self,
        what: &str,
        step: u32,
        most_blocks: u32,
        mut probe: impl AsyncFnMut() -> Result<Probe<T>>,
    ) -> Result<T> {
        let mut mined = 0;
        loop {
            match self.wait_for(what, ANSWER, async || probe().await.map(Probe::Ready)).await? {
                Probe::Ready(value) => return Ok(value),
                Probe::Waiting(seen) if mined >= most_blocks => {
                    return self.explain(Err(anyhow!("mined {mined} blocks for {what}; last seen: {seen}")));
                }
                Probe::Waiting(_) => self.mine(step).await?,
            }
            mined += step;
        }
    }

    /// Waits like [`Self::leader_synced`], and until the watchtower of each running signer has acted on bitcoind's tip.
    pub async fn synced(&self) -> Result<()> {
        let height = self.bitcoind.height().await?;
        self.nodes_reach(height).await?;
        let signers = self.holdfast.iter().flat_map(|holdfast| &holdfast.signers);
        self.explain(try_join_all(signers.map(|signer| watchtower_reaches(signer, height))).await).map(drop)
    }

    /// Waits until the counterparties have bitcoind's tip, and the leader has committed and broadcast all that it causes.
    /// That needs Postgres, a signer and one of the leader's bitcoinds.
    pub async fn leader_synced(&self) -> Result<()> {
        self.nodes_reach(self.bitcoind.height().await?).await
    }

    async fn nodes_reach(&self, height: u32) -> Result<()> {
        try_join_all(self.counterparties.iter().map(Counterparty::sync)).await?;
        self.wait_for("all nodes to act on the tip", CATCH_UP, async || {
            for counterparty in self.counterparties.iter().filter(|counterparty| counterparty.is_running()) {
                let seen = counterparty.node().status().current_best_block.height;
                if seen < height {
                    return Ok(Probe::Waiting(format!("{} is at {seen} of {height}", counterparty.name())));
                }
            }
            let Some(holdfast) = &self.holdfast else { return Ok(Probe::Ready(())) };
            Ok(match holdfast.operator.leaders_info().await {
                Probe::Ready((_, info)) => {
                    let handled = info.handled_block_height().unsigned_abs();
                    let seen =
                        || format!("our node has block {} of {height}, and has handled {handled}", info.block_height);
                    Probe::when(handled >= height, (), seen)
                }
                Probe::Waiting(seen) => Probe::Waiting(seen),
            })
        })
        .await
    }
}

async fn watchtower_reaches(signer: &Signer, height: u32) -> Result<()> {
    wait_for(&format!("{}'s watchtower to act on block {height}", signer.name()), CATCH_UP, async || {
        if !signer.process().is_running() {
            return Ok(Probe::Ready(()));
        }
        let page = web::get(&signer.health(), "/metrics").await?.body;
        let metric = |name: &str| web::metric(&page, &format!("holdfast_signer_{name}"));
        Ok(match (metric("bitcoind_configured"), metric("watchtower_height")) {
            (None, _) => Probe::Waiting("it is starting".into()),
            (Some(1.0), Some(seen)) => Probe::when(seen >= f64::from(height), (), || format!("it is at {seen}")),
            // It has no watchtower, or is of a release that does not report the height.
            (Some(_), _) => Probe::Ready(()),
        })
    })
    .await
}
