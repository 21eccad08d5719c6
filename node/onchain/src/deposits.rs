//! Watches bitcoind's mempool for deposits.
//!
//! The wallet does not count unconfirmed coins, but operators want to see them coming.
//!
//! The leader lists the mempool every second, but less often if that would cost over 100 kB a second. With 100,000
//! transactions in it, `seen` can take 67 seconds, and the doctor needs three lists to notice a dropped withdrawal.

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

/// The least and the most time between two lists of a small mempool.
const OFTEN: Duration = Duration::from_secs(1);
const SELDOM: Duration = Duration::from_secs(4);
/// How long each listed transaction delays the next list. Its txid has 67 bytes in JSON, so this makes 100 kB a second.
const PAUSE_PER_TXID: Duration = Duration::from_micros(670);
/// How many transactions to fetch in one request.
const AT_ONCE: usize = 500;

impl Onchain {
    /// Runs until dropped.
    pub async fn watch_mempool(self: Arc<Self>) {
        let mut backlog = Backlog::default();
        loop {
            let Some(due) = list(&self, &mut backlog).await.inspect_err(log).ok() else {
                sleep(OFTEN).await;
                continue;
            };
            // A failure must not bring the next list forward.
            while read(&self, &mut backlog, due).await.inspect_err(log).is_err() && Instant::now() + OFTEN < due {
                sleep(OFTEN).await;
            }
            sleep_until(due).await;
        }
    }
}

fn log(error: &io::Error) {
    // The replica logs an outage.
    tracing::debug!(%error, "cannot read the mempool");
}

/// Lists the mempool, and returns when the next list is due.
async fn list(onchain: &Onchain, backlog: &mut Backlog) -> io::Result<Instant> {
    let began = Instant::now();
    let listed = onchain.bitcoind.mempool().await?;
    block_in_place(|| {
        backlog.update(listed);
        onchain.wallet.saw_mempool(&backlog.listed);
    });
    Ok(Instant::now() + pause(backlog.listed.len(), began.elapsed()))
}

/// The time until the next list, after one that had so many transactions and took so long.
fn pause(listed: usize, took: Duration) -> Duration {
    (4 * took).clamp(OFTEN, SELDOM).max(PAUSE_PER_TXID * u32::try_from(listed).unwrap_or(u32::MAX))
}

/// Reads the listed transactions until none is left, or the next list is due.
async fn read(onchain: &Onchain, backlog: &mut Backlog, due: Instant) -> io::Result<()> {
    let Onchain { bitcoind, wallet, calls, mempool_search, .. } = onchain;
    let show_wallet = |transactions: &[Transaction]| {
        let ours = transactions.iter().filter(|tx| wallet.is_affected_by(tx) && !wallet.is_forged(tx));
        ours.for_each(|tx| calls.queue().with_state(|_| wallet.saw_in_mempool(tx)));
    };
    // A new leader knows only their outputs, and its lists would lack them until it has read the whole mempool.
    let known = block_in_place(|| wallet.unread_deposits());
    for txids in known.chunks(AT_ONCE) {
        let transactions = bitcoind.unconfirmed(txids).await?;
        block_in_place(|| show_wallet(&transactions));
    }
    while !backlog.unread.is_empty() && Instant::now() < due {
        let next: Vec<Txid> = backlog.unread.iter().take(AT_ONCE).copied().collect();
        let transactions = bitcoind.unconfirmed(&next).await?;
        block_in_place(|| {
            show_wallet(&transactions);
            backlog.read(next.len(), &transactions);
        });
    }
    if backlog.unread.is_empty() {
        mempool_search.note_all_read();
    }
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
    fn lists_cost_at_most_100_kb_a_second_and_a_small_mempool_is_listed_each_second() {
        let seconds = [0, 1400, 100_000].map(|listed| pause(listed, Duration::from_millis(100)).as_secs_f64());
        assert_eq!(seconds, [1.0, 1.0, 67.0]);
    }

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
