//! Finds the output that funds an announced channel.
//!
//! A single channel costs bitcoind the list of a block's txids. The whole network's graph would cost it most blocks of
//! several years, which a pruned bitcoind does not even have. So many channels, and old ones, wait for one scan of the
//! unspent outputs. That proves an output's script, block and index, but not its transaction's place in the block.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{BlockHash, OutPoint, ScriptBuf, TxOut, Txid};
use futures::future::BoxFuture;
use holdfast_chain::Bitcoind;
use holdfast_ops::token_bucket::{Bucket, Rate};
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, mpsc, oneshot},
    time::{sleep, timeout},
};

/// BOLT 7 announces a channel at this depth.
const CONFIRMATIONS: u32 = 6;
/// A peer may see blocks before we do, and announces a channel only once. So a channel that lacks this many confirmations
/// waits a while for them.
const EARLY: u32 = 2 * CONFIRMATIONS;
const CATCH_UP: Duration = Duration::from_secs(600);
/// Peers send their graph in the order of the chain, so neighbouring channels often share a block.
const KEPT_BLOCKS: usize = 16;
/// How many blocks are listed without waiting for a scan. The main network gets a few channels with each block.
const LISTS: Rate = Rate { at_once: 32, within: Duration::from_secs(600) };
/// A batch begins when no channel has joined it for a while, or when it has waited long.
const QUIET: Duration = Duration::from_secs(2);
const LONGEST: Duration = Duration::from_secs(60);
/// After a batch, bitcoind rests this many times as long as it has worked. Announcements are cheap to invent.
const REST: u32 = 4;
/// How often a channel is looked up while that fails, and the time in between. bitcoind runs one scan at a time, and
/// those of the last leader and of each watchtower can take many minutes.
const ATTEMPTS: u32 = 60;
const RETRY: Duration = Duration::from_secs(60);

/// What an announcement says about its funding output.
pub struct Announced {
    pub channel: u64,
    pub script: ScriptBuf,
}

/// The output, or `None` unless it is deep enough and unspent.
pub enum Funding {
    Now(Option<TxOut>),
    /// The answer may take minutes.
    Later(BoxFuture<'static, Option<TxOut>>),
}

pub struct FundingOutputs {
    blocks: Arc<Blocks>,
    lists: Mutex<Bucket>,
    /// The caller limits how many wait.
    later: mpsc::UnboundedSender<Waiting>,
}

impl FundingOutputs {
    pub fn new(bitcoind: Arc<Bitcoind>) -> Self {
        let blocks = Arc::new(Blocks { bitcoind, recent: Mutex::default() });
        let (later, waiting) = mpsc::unbounded_channel();
        tokio::spawn(answer_batches(blocks.clone(), waiting));
        Self { blocks, lists: Mutex::new(Bucket::full(LISTS, Instant::now())), later }
    }

    pub async fn find(self: Arc<Self>, announced: Announced) -> Funding {
        let (bitcoind, height) = (&self.blocks.bitcoind, announced.height());
        if let Ok(tip) = bitcoind.height().await {
            if !announced.is_deep(tip + EARLY) {
                return Funding::Now(None);
            }
            if !announced.is_deep(tip) {
                return Funding::Later(Box::pin(async move {
                    let depth = self.blocks.bitcoind.reaches(height + CONFIRMATIONS - 1);
                    timeout(CATCH_UP, depth).await.ok()?;
                    self.in_batch(announced).await
                }));
            }
            let may_list = || self.lists.lock().take(LISTS, Instant::now());
            if height >= bitcoind.oldest_block()
                && (self.blocks.has(height) || may_list())
                && let Ok(found) = self.blocks.look_up(&announced).await
            {
                return Funding::Now(found);
            }
        }
        Funding::Later(self.in_batch(announced))
    }

    fn in_batch(&self, announced: Announced) -> BoxFuture<'static, Option<TxOut>> {
        let (answer, answered) = oneshot::channel();
        // Fails only at the end of the process.
        let _ = self.later.send(Waiting { announced, answer, attempts: 0 });
        Box::pin(async { answered.await.ok() })
    }
}

impl Announced {
    fn height(&self) -> u32 {
        (self.channel >> 40) as u32
    }

    fn vout(&self) -> u32 {
        (self.channel as u16).into()
    }

    fn is_deep(&self, tip: u32) -> bool {
        tip + 1 >= self.height() + CONFIRMATIONS
    }
}

/// Looks up channels by the txids of their blocks.
struct Blocks {
    bitcoind: Arc<Bitcoind>,
    recent: Mutex<VecDeque<Listed>>,
}

#[derive(Clone)]
struct Listed {
    height: u32,
    hash: BlockHash,
    txids: Arc<OnceCell<Vec<Txid>>>,
}

impl Blocks {
    fn has(&self, height: u32) -> bool {
        self.recent.lock().iter().any(|listed| listed.height == height)
    }

    async fn look_up(&self, announced: &Announced) -> io::Result<Option<TxOut>> {
        let (height, index) = (announced.height(), (announced.channel >> 16) as usize & 0xff_ffff);
        let hash = self.bitcoind.block_hash(height).await?;
        let listed = self.place_for(height, hash);
        match listed.txids.get_or_try_init(|| self.bitcoind.block_txids(hash)).await?.get(index) {
            Some(txid) => self.bitcoind.unspent(OutPoint::new(*txid, announced.vout())).await,
            None => Ok(None),
        }
    }

    fn place_for(&self, height: u32, hash: BlockHash) -> Listed {
        let mut recent = self.recent.lock();
        let known = recent.iter().position(|other| other.hash == hash).and_then(|index| recent.remove(index));
        let listed = known.unwrap_or_else(|| Listed { height, hash, txids: Arc::default() });
        recent.truncate(KEPT_BLOCKS - 1);
        recent.push_front(listed.clone());
        listed
    }
}

struct Waiting {
    announced: Announced,
    /// Dropped if there is no such output.
    answer: oneshot::Sender<TxOut>,
    attempts: u32,
}

async fn answer_batches(blocks: Arc<Blocks>, mut waiting: mpsc::UnboundedReceiver<Waiting>) {
    let (mut batch, mut scanned) = (Vec::new(), HashMap::new());
    while !batch.is_empty() || waiting.recv_many(&mut batch, usize::MAX).await > 0 {
        let began = Instant::now();
        while began.elapsed() < LONGEST
            && let Ok(1..) = timeout(QUIET, waiting.recv_many(&mut batch, usize::MAX)).await
        {}
        let Ok(tip) = blocks.bitcoind.height().await else { continue };
        batch.retain(|one| one.announced.is_deep(tip));
        let began = Instant::now();
        batch = answer(&blocks, batch, &mut scanned).await;
        sleep(REST * began.elapsed() + if batch.is_empty() { Duration::ZERO } else { RETRY }).await;
    }
}

/// Returns the channels to try again.
async fn answer(blocks: &Blocks, mut batch: Vec<Waiting>, scanned: &mut HashMap<OutPoint, u64>) -> Vec<Waiting> {
    let heights: HashSet<u32> = batch.iter().map(|one| one.announced.height()).collect();
    let oldest = blocks.bitcoind.oldest_block();
    if heights.len() > LISTS.at_once as usize || heights.iter().any(|height| *height < oldest) {
        match scan(&blocks.bitcoind, &mut batch, scanned).await {
            Ok(()) => return Vec::new(),
            Err(error) => {
                let pruned = batch.iter().filter(|one| one.announced.height() < oldest).count();
                tracing::warn!(%error, pruned, "cannot scan for announced channels now: the pruned ones wait");
            }
        }
    }
    batch.sort_by_key(|one| one.announced.channel);
    let mut again = Vec::new();
    for one in batch {
        let found = match one.announced.height() < oldest {
            true => None,
            false => blocks.look_up(&one.announced).await.ok(),
        };
        match found {
            // Nobody waits for the answer to a duplicate.
            Some(Some(output)) => _ = one.answer.send(output),
            None if one.attempts + 1 < ATTEMPTS => again.push(Waiting { attempts: one.attempts + 1, ..one }),
            _ => {}
        }
    }
    again
}

/// `scanned` gives each output to one channel, or its owner could announce it at every place in its block.
async fn scan(bitcoind: &Bitcoind, batch: &mut Vec<Waiting>, scanned: &mut HashMap<OutPoint, u64>) -> io::Result<()> {
    let scripts: Vec<_> = batch.iter().map(|one| one.announced.script.clone()).collect();
    let mut found: HashMap<_, Vec<_>> = HashMap::new();
    for unspent in bitcoind.scan_unspent(&scripts).await? {
        let place = (unspent.output.script_pubkey.clone(), unspent.height, unspent.outpoint.vout);
        found.entry(place).or_default().push(unspent);
    }
    tracing::info!(channels = batch.len(), found = found.len(), "scanned the unspent outputs for announced channels");
    for Waiting { announced, answer, .. } in batch.drain(..) {
        let mut candidates =
            found.get(&(announced.script.clone(), announced.height(), announced.vout())).into_iter().flatten();
        let own = candidates.find(|one| *scanned.entry(one.outpoint).or_insert(announced.channel) == announced.channel);
        if let Some(own) = own {
            // As above.
            let _ = answer.send(own.output.clone());
        }
    }
    Ok(())
}
