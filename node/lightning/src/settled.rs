//! Moves the wallet's settled transactions to a table that no replica loads, and brings back those that a call needs.
//!
//! The wallet and the ledger answer only from memory. So before you ask them about a transaction that may be old, call
//! [`Settled::recall`], and keep its result while you ask. A transaction that is absent then has never existed:
//!
//! 1. Each move and each recall changes the table, the wallet and the ledger in one commit.
//! 2. Nobody reads the table until the last move is committed, and nothing moves while somebody reads.
//! 3. A read that fails is an error of the call.
//!
//! The leader moves transactions once in 36 blocks, up to 2,000 in a commit, and payments wait meanwhile. A channel's
//! transactions stay until four weeks after its last claim. A consolidation stays until its coin is spent, at about 1.1
//! kB for each merged coin. If a settled transaction also pays an address that the wallet did not watch at the time,
//! only a rescan finds that coin, and the ledger can differ until then.
//!
//! Uses `commit`, `calls`, `ledger` and the wallet.

use std::{collections::HashSet, iter, sync::Arc, time::Duration};

use bitcoin::{Block, Transaction, Txid};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_model::Effect;
use holdfast_ops::tick;
use holdfast_proto::error::Error;
use holdfast_requests::calls::{Calls, pending::PendingSend};
use holdfast_wallet::Wallet;
use tokio::{
    sync::{Notify, RwLock, RwLockReadGuard, watch},
    task::block_in_place,
    time::sleep,
};

use crate::ledger::Ledger;

/// The namespace of replacements, by the txid that was replaced.
pub const REPLACED: &str = "replaced";
/// For how many blocks the balance lists a failed withdrawal: a week.
pub const LISTED_BLOCKS: u32 = 1008;
/// Payments wait during a move, so it comes only once in this many blocks.
const BLOCKS_BETWEEN_MOVES: u32 = 36;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Settled {
    calls: Arc<Calls>,
    kv: Arc<BufferedKv>,
    wallet: Arc<Wallet>,
    ledger: Arc<Ledger>,
    /// Whether the table lacks a move, because its commit has failed. A move holds the lock until its commit.
    is_behind: RwLock<bool>,
    /// Notified when a rescan has recalled transactions. It may recall all of them.
    scanned: Notify,
}

/// No transaction leaves memory while this exists.
#[must_use]
pub struct Held<'a> {
    _guard: RwLockReadGuard<'a, bool>,
}

impl Settled {
    pub fn new(calls: Arc<Calls>, kv: Arc<BufferedKv>, wallet: Arc<Wallet>, ledger: Arc<Ledger>) -> Self {
        Self { calls, kv, wallet, ledger, is_behind: RwLock::default(), scanned: Notify::new() }
    }

    /// Waits until the table has all transactions that memory lacks. You may call it again while you hold its result,
    /// because a move never waits for the lock.
    pub async fn hold(&self) -> Result<Held<'_>, Error> {
        let guard = self.is_behind.read().await;
        if *guard {
            return Err(Error::unavailable("this replica no longer leads"));
        }
        Ok(Held { _guard: guard })
    }

    /// Brings these transactions into memory, with their rivals, and with those that spend from them.
    pub async fn recall(&self, txids: &[Txid]) -> Result<Held<'_>, Error> {
        self.recall_counted(txids).await.map(|(held, _)| held)
    }

    /// The same for each transaction and all its replacements.
    pub async fn recall_versions(&self, firsts: &[Txid]) -> Result<Held<'_>, Error> {
        let txids: Vec<Txid> = firsts.iter().flat_map(|first| versions(&self.kv, *first)).collect();
        self.recall(&txids).await
    }

    /// Brings all into memory that [`Wallet::scan`] needs for a block.
    pub async fn recall_block(&self, block: &Block) -> Result<Held<'_>, Error> {
        let txids: Vec<Txid> = block_in_place(|| block.txdata.iter().map(Transaction::compute_txid).collect());
        let (held, count) = self.recall_counted(&txids).await?;
        if count > 0 {
            self.scanned.notify_one();
        }
        Ok(held)
    }

    async fn recall_counted(&self, txids: &[Txid]) -> Result<(Held<'_>, usize), Error> {
        let held = self.hold().await?;
        if txids.is_empty() {
            return Ok((held, 0));
        }
        let rows = self.calls.reader().settled_relatives(txids).await?;
        if !rows.is_empty() {
            let queue = self.calls.queue();
            block_in_place(|| {
                queue.with_state(|locked| {
                    let recalled = self.ledger.recall(locked, &rows)?;
                    recalled.into_iter().for_each(|txid| queue.effect(Effect::Recalled(txid)));
                    Ok::<_, Error>(())
                })
            })?;
        }
        Ok((held, rows.len()))
    }

    /// Runs until dropped.
    pub async fn keep_moving(self: Arc<Self>, mut blocks: watch::Receiver<()>) {
        let period = || block_in_place(|| self.wallet.best_block().height) / BLOCKS_BETWEEN_MOVES;
        sleep(POLL_INTERVAL).await;
        loop {
            let current = period();
            if self.calls.must_run().is_err() || self.move_some().await != Some(0) {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let next_period = async { while blocks.changed().await.is_ok() && period() == current {} };
            tokio::select! {
                () = next_period => {}
                () = self.scanned.notified() => {}
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    /// Moves as many transactions as one commit should carry, and returns their number. `None` if it cannot move now.
    pub async fn move_some(&self) -> Option<usize> {
        let mut is_behind = self.is_behind.try_write().ok().filter(|is_behind| !**is_behind)?;
        let queue = self.calls.queue();
        let count = block_in_place(|| {
            queue.with_state(|locked| {
                let rows = self.ledger.settle(locked, self.in_use())?;
                let count = rows.len();
                rows.into_iter().for_each(|row| queue.effect(Effect::Settled(row)));
                Some(count)
            })
        })?;
        if count > 0 {
            *is_behind = true;
            self.calls.committed().await.ok()?;
            *is_behind = false;
            tracing::info!(count, "moved settled transactions out of memory");
        }
        Some(count)
    }

    /// The transactions that the node looks up or broadcasts by itself, without a recall.
    fn in_use(&self) -> HashSet<Txid> {
        let pending = PendingSend::all(&self.kv).into_iter().map(|pending| pending.tx);
        let sent = pending.chain(self.calls.queue().close_records().transactions());
        let mut txids: HashSet<Txid> = sent.map(|tx| tx.compute_txid()).collect();
        // The balance lists a withdrawal as failed only if it finds that all its versions have lost.
        let unconfirmed = self.wallet.unconfirmed().into_iter().map(|tx| tx.compute_txid());
        let lost = self.wallet.double_spent().into_iter().filter(|(_, lost)| lost.confirmations <= LISTED_BLOCKS);
        txids.extend(unconfirmed.chain(lost.map(|(txid, _)| txid)).flat_map(|txid| versions(&self.kv, txid)));
        txids
    }
}

/// A transaction, its newest replacement, the replacement of that, and so on. It ends at a damaged link.
pub fn versions(kv: &BufferedKv, first: Txid) -> impl Iterator<Item = Txid> {
    iter::successors(Some(first), |txid| stored::read(kv, REPLACED, &txid.to_string(), stored::text).ok()?)
}
