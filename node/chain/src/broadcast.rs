//! Sends transactions to the bitcoinds once their commit is durable, and waits while all of them are down.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bitcoin::{Transaction, Txid};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};

use crate::{bitcoind::Bitcoind, fleet::Sent};

const RETRY: Duration = Duration::from_millis(500);

/// How often a package may fail while a bitcoind is up, before the next one gets its turn.
const ATTEMPTS: u32 = 3;

/// How many transactions to remember, so that each is logged once.
const LOGGED_AT_MOST: usize = 10_000;

/// Sends packages of transactions to bitcoind in the background, in order.
#[derive(Clone)]
pub struct Outbox {
    queue: mpsc::UnboundedSender<Job>,
    waiting: Waiting,
}

enum Job {
    Send(Vec<Transaction>),
    /// Somebody waits until the jobs before this one are done.
    Report(oneshot::Sender<()>),
}

/// The packages in the queue. LDK hands over the same package at each block and timer, and one copy is enough.
#[derive(Clone, Default)]
struct Waiting(Arc<Mutex<HashSet<Vec<Txid>>>>);

impl Waiting {
    fn packages(&self) -> MutexGuard<'_, HashSet<Vec<Txid>>> {
        self.0.lock()
    }
}

fn txids(package: &[Transaction]) -> Vec<Txid> {
    package.iter().map(Transaction::compute_txid).collect()
}

impl Outbox {
    /// Calls `sent` for each transaction that bitcoind accepted.
    pub fn start(bitcoind: Arc<Bitcoind>, sent: impl Fn(&Transaction) + Send + Sync + 'static) -> Self {
        let (queue, jobs) = mpsc::unbounded_channel();
        let waiting = Waiting::default();
        tokio::spawn(deliver(bitcoind, jobs, waiting.clone(), sent));
        Self { queue, waiting }
    }

    /// Never blocks. A package is a single transaction, or a parent and the child that pays for it.
    pub fn send(&self, package: Vec<Transaction>) {
        if self.waiting.packages().insert(txids(&package)) {
            // Fails only at the end of the process, when the task is gone.
            let _ = self.queue.send(Job::Send(package));
        }
    }

    /// Waits until each package that was sent before this call has had its turn at the bitcoinds.
    pub async fn flushed(&self) {
        let (report, done) = oneshot::channel();
        // Both fail only at the end of the process.
        let _ = self.queue.send(Job::Report(report));
        let _ = done.await;
    }
}

async fn deliver(
    bitcoind: Arc<Bitcoind>,
    mut jobs: mpsc::UnboundedReceiver<Job>,
    waiting: Waiting,
    sent: impl Fn(&Transaction),
) {
    let (mut logged, mut too_cheap, mut postponed) = (HashSet::new(), TooCheap::default(), VecDeque::new());
    loop {
        let job = match jobs.try_recv().ok().or_else(|| postponed.pop_front().map(Job::Send)) {
            Some(job) => job,
            None => match jobs.recv().await {
                Some(job) => job,
                None => return,
            },
        };
        let package = match job {
            Job::Send(package) => package,
            Job::Report(done) => {
                let _ = done.send(());
                continue;
            }
        };
        waiting.packages().remove(&txids(&package));
        if logged.len() > LOGGED_AT_MOST {
            (logged, too_cheap) = Default::default();
        }
        let package = too_cheap.with_parents(package);
        let Some(outcomes) = until_reached(&bitcoind, &package).await else {
            if waiting.packages().insert(txids(&package)) {
                postponed.push_back(package);
            }
            continue;
        };
        for (tx, outcome) in package.iter().zip(outcomes) {
            let txid = tx.compute_txid();
            too_cheap.note(tx, &outcome);
            match outcome {
                Sent::Accepted => {
                    match logged.insert((txid, true)) {
                        true => tracing::info!(%txid, "broadcast a transaction"),
                        false => tracing::debug!(%txid, "bitcoind already has a transaction"),
                    }
                    sent(tx);
                }
                // LDK will hand the transaction over again if it still needs it.
                Sent::Rejected(why) => match logged.insert((txid, false)) {
                    true => tracing::info!(%txid, why, "bitcoind refused a transaction"),
                    false => tracing::debug!(%txid, why, "bitcoind refused a transaction again"),
                },
            }
        }
    }
}

/// Returns `None` if the bitcoinds are up, and fail on this very package.
async fn until_reached(bitcoind: &Bitcoind, package: &[Transaction]) -> Option<Vec<Sent>> {
    let (mut told, mut attempts) = (false, 0);
    while attempts < ATTEMPTS {
        match bitcoind.send(package).await {
            Ok(outcomes) => return Some(outcomes),
            Err(error) if !std::mem::replace(&mut told, true) => {
                tracing::warn!(%error, "cannot reach bitcoind; broadcasts wait for it");
            }
            Err(_) => {}
        }
        attempts += u32::from(bitcoind.status().trouble.is_none());
        tokio::time::sleep(RETRY).await;
    }
    None
}

/// Transactions that pay less than a full mempool demands. They enter it only together with a child that pays for them.
#[derive(Default)]
struct TooCheap(HashMap<Txid, Transaction>);

impl TooCheap {
    fn note(&mut self, tx: &Transaction, outcome: &Sent) {
        match outcome.is_too_cheap() {
            true => self.0.insert(tx.compute_txid(), tx.clone()),
            false => self.0.remove(&tx.compute_txid()),
        };
    }

    fn with_parents(&self, package: Vec<Transaction>) -> Vec<Transaction> {
        let [child] = &package[..] else { return package };
        let parents: HashSet<Txid> = child.input.iter().map(|input| input.previous_output.txid).collect();
        parents.iter().filter_map(|txid| self.0.get(txid)).cloned().chain(package).collect()
    }
}
