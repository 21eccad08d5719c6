//! Stores a proof for each mined transaction of the wallet, before bitcoind prunes its block.
//!
//! A new leader looks at all transactions, which fills the gaps that a restore or an earlier release has left. After
//! that, it looks at those that a block or a rescan adds.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use holdfast_leader::LightningNode;
use holdfast_model::{TransactionPlace, TransactionRange};
use holdfast_ops::{outage::Outage, tick};
use holdfast_proto::error::Error;
use holdfast_store::postgres::MinedAt;
use holdfast_wallet::HistoryVersion;
use tokio::{task::block_in_place, time::sleep};

use super::{Proofs, unavailable};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many transactions one query names.
const AT_ONCE: usize = 500;

#[derive(Default)]
struct Progress {
    /// The wallet's history at the end of the last complete round.
    seen: Option<HistoryVersion>,
    /// The heights of the blocks that lack a proof, and that no bitcoind has.
    pruned: BTreeSet<u32>,
}

impl Proofs {
    /// Makes the next round look at these heights again. What a rescan has found there may be settled by then.
    pub fn note_rescan(&self, from_height: i32, to_height: i32) {
        let places = TransactionPlace::between(from_height.unsigned_abs(), Some(to_height.unsigned_abs()));
        self.state.rescanned.send_modify(|all| all.push(places));
    }

    /// Runs until dropped.
    pub(super) async fn keep_filled(&self, node: &LightningNode) {
        let outage = Outage::default();
        let mut progress = Progress::default();
        // The first round reads the whole history, which must not slow the takeover.
        sleep(POLL_INTERVAL).await;
        loop {
            match self.fill(node, &mut progress).await {
                Ok(()) => _ = outage.over(),
                Err(error) if outage.failed() => {
                    tracing::warn!(%error, "cannot store the proofs of deposits; trying again")
                }
                Err(_) => {}
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    async fn fill(&self, node: &LightningNode, progress: &mut Progress) -> Result<(), Error> {
        if progress.pruned.last().is_some_and(|height| *height >= self.bitcoind.oldest_block()) {
            // A bitcoind with older blocks has joined.
            *progress = Progress::default();
        }
        let wallet = &node.onchain.wallet;
        let rescanned = self.state.rescanned.borrow().clone();
        let seen = progress.seen.filter(|_| rescanned.is_empty());
        if seen == Some(block_in_place(|| wallet.history_version())) {
            return Ok(());
        }
        // Memory comes first, because a transaction may move from there to the settled ones meanwhile.
        let history =
            block_in_place(|| seen.and_then(|it| wallet.history_since(it)).unwrap_or_else(|| wallet.history()));
        for page in history.transactions.rchunks(AT_ONCE) {
            let mined = page.iter().map(|it| MinedAt { txid: it.txid, height: it.height, block_hash: Some(it.block) });
            let mined = Vec::from_iter(mined);
            self.fill_page(&mined, &mut progress.pruned).await?;
        }
        // The table has a transaction only once its move is committed.
        drop(node.onchain.settled.hold().await?);
        let everything = progress.seen.is_none().then(|| TransactionPlace::between(0, None));
        for places in everything.into_iter().chain(rescanned.clone()) {
            self.fill_settled(places, &mut progress.pruned).await?;
        }
        self.state.rescanned.send_modify(|all| drop(all.drain(..rescanned.len())));
        progress.seen = Some(history.version);
        self.state.pruned.send_replace(Some(progress.pruned.clone()));
        Ok(())
    }

    async fn fill_settled(
        &self,
        places: RangeInclusive<TransactionPlace>,
        pruned: &mut BTreeSet<u32>,
    ) -> Result<(), Error> {
        let mut range = TransactionRange { places, oldest_first: false, limit: AT_ONCE };
        loop {
            let places = self.reader.settled_places(&range).await?;
            let mined = places
                .iter()
                .filter_map(|it| Some(MinedAt { txid: it.txid(), height: it.height()?, block_hash: None }));
            let mined = Vec::from_iter(mined);
            self.fill_page(&mined, pruned).await?;
            match places.last() {
                Some(last) if places.len() == AT_ONCE => range.places = *last..=*range.places.end(),
                _ => return Ok(()),
            }
        }
    }

    async fn fill_page(&self, mined: &[MinedAt], pruned: &mut BTreeSet<u32>) -> Result<(), Error> {
        let mut blocks = BTreeMap::<_, BTreeSet<_>>::new();
        for MinedAt { txid, height, block_hash } in self.reader.without_proof(mined).await? {
            blocks.entry((height, block_hash)).or_default().insert(txid);
        }
        for ((height, hash), txids) in blocks.into_iter().rev() {
            if height < self.bitcoind.oldest_block() {
                pruned.insert(height);
                continue;
            }
            let hash = match hash {
                Some(hash) => hash,
                None => self.bitcoind.block_hash(height).await.map_err(|error| unavailable(height, &error))?,
            };
            self.proof(height, hash, txids).await?;
        }
        Ok(())
    }
}
