//! Finds the payments from the wallet that the database lacks, and passes them on to [`Restore`].
//!
//! A leader cannot tell whether it was started from an old image, and reading a full mempool takes minutes. So before its
//! first withdrawal, it asks bitcoind for the spends of all the wallet's coins. Those that the withdrawal would take are
//! not enough, because its lost twin may have taken others.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bitcoin::{OutPoint, Transaction};
use holdfast_commit::kv::BufferedKv;
use holdfast_lightning::channels::fundings;
use holdfast_proto::error::Error;
use holdfast_requests::{
    calls::{mempool::unavailable, pending::PendingSend},
    restore::Restore,
};
use holdfast_wallet::TellUnknownPayment;
use tokio::{
    sync::OnceCell,
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::Onchain;

/// How long a withdrawal waits for the search.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Passes on each payment that the wallet does not know, unless the database has it as pending.
pub fn reporter(kv: Arc<BufferedKv>, restore: Arc<Restore>) -> Box<TellUnknownPayment> {
    Box::new(move |tx: &Transaction| {
        let txid = tx.compute_txid();
        let is_pending = PendingSend::all(&kv).iter().any(|pending| pending.tx.compute_txid() == txid);
        if !is_pending && !fundings::is_stored(&kv, txid) {
            restore.saw_unknown_payment(tx);
        }
    })
}

/// How far this leader has come with its search of the mempool.
#[derive(Default)]
pub(crate) struct MempoolSearch {
    done: OnceCell<()>,
    has_read_all: AtomicBool,
}

impl MempoolSearch {
    /// Notes that the wallet has seen every transaction of the mempool. That is enough if bitcoind refuses the search.
    pub(crate) fn note_all_read(&self) {
        self.has_read_all.store(true, Ordering::Release);
    }
}

impl Onchain {
    /// Fails if the node is held, or cannot tell yet whether it must be.
    pub(super) async fn admit_withdrawal(&self) -> Result<(), Error> {
        self.must_have_searched().await?;
        if self.restore.has_only_unknown_payment() {
            // A deposed leader does not know the payments of the next one. It must send its caller there.
            self.calls.committed().await?;
        }
        self.restore.admit()
    }

    /// Searches the mempool for spends of the wallet's coins, unless this leader has done so.
    pub(super) async fn must_have_searched(&self) -> Result<(), Error> {
        let MempoolSearch { done, has_read_all } = &self.mempool_search;
        // Each caller copies this large future, which would fill the stack of a debug build.
        let cause = match timeout(PATIENCE, done.get_or_try_init(|| Box::pin(self.search_mempool()))).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "bitcoind is slow, or the node is behind the chain".to_owned(),
        };
        if has_read_all.load(Ordering::Acquire) {
            // This fails only if another call searches, or has just succeeded.
            let _ = done.set(());
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "the withdrawal waits until the node has searched the mempool for payments that it may have lost ({cause})"
        )))
    }

    async fn search_mempool(&self) -> Result<(), Error> {
        loop {
            let (spenders, height) =
                self.bitcoind.spenders(&block_in_place(|| self.own_coins())).await.map_err(unavailable)?;
            // The change of an adopted transaction may have paid for another.
            if block_in_place(|| self.adopt(spenders)) {
                continue;
            }
            while block_in_place(|| self.wallet.best_block().height) < height {
                sleep(POLL_INTERVAL).await;
            }
            return Ok(());
        }
    }

    /// Shows the wallet those transactions that it lacks, and returns whether it has taken any.
    fn adopt(&self, mut transactions: Vec<Transaction>) -> bool {
        let is_known = |tx: &Transaction| self.wallet.sent(tx.compute_txid()).is_some();
        transactions.retain(|tx| !is_known(tx) && !self.wallet.is_forged(tx));
        for tx in &transactions {
            self.calls.queue().with_state(|_| self.wallet.saw_in_mempool(tx));
        }
        transactions.iter().any(is_known)
    }

    /// The coins that no block has spent. A lost merge spends those of the withdrawals that it has replaced.
    fn own_coins(&self) -> Vec<OutPoint> {
        let spent = self.wallet.unconfirmed().into_iter().flat_map(|tx| tx.input).map(|input| input.previous_output);
        self.wallet.coins().into_iter().map(|coin| coin.outpoint).chain(spent).collect()
    }
}
