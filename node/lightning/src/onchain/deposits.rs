//! Watches bitcoind's mempool for deposits.
//!
//! The wallet does not count unconfirmed coins, but operators want to see them coming.

use std::{
    collections::{HashSet, VecDeque},
    io,
    sync::Arc,
    time::Duration,
};

use bitcoin::{Transaction, Txid};
use tokio::{
    task::block_in_place,
    time::{Instant, sleep, sleep_until},
};

use super::Onchain;

/// The least and the most time between two lists of the mempool. A full one has megabytes of txids.
const OFTEN: Duration = Duration::from_secs(1);
const SELDOM: Duration = Duration::from_secs(4);
/// How many transactions to fetch in one request.
const AT_ONCE: usize = 500;

impl Onchain {
    /// Runs until dropped.
    pub async fn watch_mempool(self: Arc<Self>) {
        let mut backlog = Backlog::default();
        loop {
            if let Err(error) = look(&self, &mut backlog).await {
                // The replica logs an outage.
                tracing::debug!(%error, "cannot read the mempool");
                sleep(OFTEN).await;
            }
        }
    }
}

/// Lists the mempool, and reads its transactions until the next list is due.
async fn look(onchain: &Onchain, backlog: &mut Backlog) -> io::Result<()> {
    let Onchain { bitcoind, wallet, calls, mempool_search, .. } = onchain;
    let queue = calls.queue();
    let began = Instant::now();
    let listed = bitcoind.mempool().await?;
    block_in_place(|| {
        backlog.update(listed);
        wallet.saw_mempool(&backlog.listed);
    });
    let due = Instant::now() + (4 * began.elapsed()).clamp(OFTEN, SELDOM);
    // A new leader knows only their outputs, and its lists would lack them until it has read the whole mempool.
    let known = block_in_place(|| wallet.unread_deposits());
    for txids in known.chunks(AT_ONCE) {
        let transactions = bitcoind.unconfirmed(txids).await?;
        block_in_place(|| transactions.iter().for_each(|tx| queue.with_state(|_| wallet.saw_in_mempool(tx))));
    }
    while !backlog.unread.is_empty() && Instant::now() < due {
        let next: Vec<Txid> = backlog.unread.iter().take(AT_ONCE).copied().collect();
        let transactions = bitcoind.unconfirmed(&next).await?;
        block_in_place(|| {
            let ours = transactions.iter().filter(|tx| wallet.is_affected_by(tx));
            ours.for_each(|tx| queue.with_state(|_| wallet.saw_in_mempool(tx)));
            backlog.read(next.len(), &transactions);
        });
    }
    if backlog.unread.is_empty() {
        mempool_search.note_all_read();
    }
    sleep_until(due).await;
    Ok(())
}

/// The transactions that we have not read yet. A new leader finds a whole mempool of them, so new ones go first.
#[derive(Default)]
struct Backlog {
    listed: HashSet<Txid>,
    unread: VecDeque<Txid>,
}

impl Backlog {
    fn update(&mut self, mempool: Vec<Txid>) {
        let before = std::mem::replace(&mut self.listed, mempool.iter().copied().collect());
        self.unread.retain(|txid| self.listed.contains(txid));
        for txid in mempool.into_iter().rev().filter(|txid| !before.contains(txid)) {
            self.unread.push_front(txid);
        }
    }

    /// If another bitcoind has answered, it may lack some. They count as new in the next list.
    fn read(&mut self, asked: usize, found: &[Transaction]) {
        let asked = self.unread.drain(..asked);
        if asked.len() > found.len() {
            let found: HashSet<Txid> = found.iter().map(Transaction::compute_txid).collect();
            asked.filter(|txid| !found.contains(txid)).for_each(|txid| _ = self.listed.remove(&txid));
        }
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{absolute::LockTime, transaction::Version};

    use super::*;

    #[test]
    fn a_whole_mempool_is_read_once_and_new_transactions_go_first() {
        let of =
            |number| Transaction { version: Version(number), lock_time: LockTime::ZERO, input: vec![], output: vec![] };
        let all: Vec<Transaction> = (0..5).map(of).collect();
        let ids: Vec<Txid> = all.iter().map(Transaction::compute_txid).collect();
        let mut backlog = Backlog::default();
        backlog.update(ids[..4].to_vec());
        backlog.read(2, &all[..2]);
        backlog.update(ids.clone());
        assert_eq!(backlog.unread, [ids[4], ids[2], ids[3]]);
    }
}
