//! The replica's bitcoinds as one: each question goes to those that can answer it, and gets the best answer.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{
    Amount, Block, BlockHash, Network, OutPoint, ScriptBuf, Transaction, TxOut, Txid, Witness, block::Header,
    consensus::encode::serialize_hex,
};
use holdfast_bitcoind::{Endpoint, Failure, Method, Rpc, printable};
use lightning::chain::BestBlock;
use lightning_block_sync::{
    AsyncBlockSourceResult, BlockData, BlockHeaderData, BlockSource, BlockSourceError, gossip::UtxoSource,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{runtime::Handle, task::JoinSet, time::timeout};

use crate::{
    fleet::{self, Audit, Fleet, SCAN, Sent},
    mempool::{self, found},
    position::Position,
    replacement::{self, Evicted},
    view::{Info, Status, View},
};

/// A client of one bitcoind or several. It verifies headers and blocks, and never goes back to a tip with less work.
pub struct Bitcoind {
    fleet: Arc<Fleet>,
    _checks: JoinSet<()>,
}

/// An output that no block spends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unspent {
    pub outpoint: OutPoint,
    pub output: TxOut,
    pub height: u32,
}

/// How long [`Bitcoind::ask_all`] waits for a first answer.
const FIRST_ANSWER: Duration = Duration::from_secs(3);

impl Bitcoind {
    /// Starts to check each bitcoind. All connections run on `runtime`. It follows the chain after [`Self::resume`].
    pub fn start(network: Network, endpoints: &[Endpoint], runtime: &Handle) -> io::Result<Self> {
        let (fleet, checks) = fleet::start(network, endpoints, runtime)?;
        Ok(Self { fleet, _checks: checks })
    }

    /// Notes how far the node has come, with `None` for a new node. From then on, a bitcoind with less work is behind.
    pub fn resume(&self, position: Option<Position>) {
        self.fleet.update(|view| view.resume(position));
    }

    /// Gives the bitcoinds a moment to report a block that the leader has seen, before they count as behind.
    pub async fn look_for(&self, block: BlockHash) {
        let is_served = |view: &View| view.tip().is_none() || view.is_in_chain(block);
        // If it does not come, the status will say why.
        let _ = self.fleet.soon(|view| is_served(view).then_some(())).await;
    }

    /// The position of a node whose newest block is `tip`.
    pub fn position(&self, tip: BestBlock) -> Position {
        self.fleet.view().position(tip)
    }

    pub fn status(&self) -> Status {
        self.fleet.view().status(Instant::now())
    }

    pub async fn audit(&self) -> Vec<Audit> {
        self.fleet.audit().await
    }

    /// Tests whether the proxies wait for a scan of the UTXO set, which takes minutes. Later audits have the result.
    pub async fn rehearse_scans(&self) {
        self.fleet.rehearse_scans().await;
    }

    /// Fails unless the node could follow the chain from its position, now or after a fresh check.
    pub async fn ready(&self) -> io::Result<()> {
        self.fleet.soon(|view| (view.tip().is_some() && view.trouble(Instant::now()).is_none()).then_some(())).await
    }

    /// Waits until one bitcoind is on our network, or all are on others, and returns which.
    pub async fn is_on_our_network(&self) -> bool {
        let verdict = |view: &View| {
            let is_ours = view.reports.values().any(|report| view.on_our_network(report).is_some());
            // There are no reports for a moment while a name's addresses are replaced.
            let all_have_answered =
                !view.reports.is_empty() && view.reports.values().all(|report| report.info().is_some());
            (is_ours || all_have_answered).then_some(is_ours)
        };
        self.fleet.until(verdict).await
    }

    /// Waits until the tip is another block than `known`.
    pub async fn tip_changed(&self, known: BlockHash) {
        self.fleet.until_tip(|tip| tip.header.block_hash() != known).await;
    }

    /// Waits until the [status](Self::status) has another height than `known`.
    pub async fn height_changed(&self, known: Option<u32>) {
        self.fleet.until(|view| (view.status(Instant::now()).height != known).then_some(())).await;
    }

    /// Waits until the best chain has this height.
    pub async fn reaches(&self, height: u32) {
        self.fleet.until_tip(|tip| tip.height >= height).await;
    }

    pub async fn block_hash(&self, height: u32) -> io::Result<BlockHash> {
        self.fleet.block_hash(height).await
    }

    /// Returns the header of a block, and then those of its ancestors: at most `most` in all.
    pub async fn headers(&self, hash: BlockHash, height: u32, most: u32) -> io::Result<Vec<Header>> {
        self.fleet.headers(BestBlock::new(hash, height), height.saturating_sub(most.saturating_sub(1))).await
    }

    /// Returns a block. Unlike with [`Self::needed_block`], the node can go on without it.
    pub async fn block(&self, hash: BlockHash) -> io::Result<Arc<Block>> {
        self.fleet.block(hash).await
    }

    /// Height of the best chain.
    pub async fn height(&self) -> io::Result<u32> {
        Ok(self.tip().await?.height)
    }

    /// The same without waiting. `None` while there is no chain to follow.
    pub fn known_height(&self) -> Option<u32> {
        self.fleet.view().tip().map(|tip| tip.height)
    }

    /// The time in the newest block, in seconds since 1970.
    pub fn tip_time(&self) -> Option<u32> {
        self.fleet.view().tip().map(|tip| tip.header.time)
    }

    /// The height from which some bitcoind has all blocks: 0 unless all are pruned.
    pub fn oldest_block(&self) -> u32 {
        self.fleet.view().oldest_block().unwrap_or(0)
    }

    /// A block without which the node cannot go on. While it is missing, the status says so.
    pub async fn needed_block(&self, hash: BlockHash) -> io::Result<Block> {
        let block = self.fleet.block(hash).await;
        let missing = block.as_ref().err().map(|error| format!("the node needs block {hash}: {error}"));
        self.fleet.update(|view| view.missing = missing);
        block.map(Arc::unwrap_or_clone)
    }

    /// The ids of a block's transactions, in order. They are a tenth of the block's size.
    pub async fn block_txids(&self, hash: BlockHash) -> io::Result<Vec<Txid>> {
        #[derive(Deserialize)]
        struct Listed {
            tx: Vec<Txid>,
        }
        let params = &[json!(hash), json!(1)];
        let ask = move |rpc: Rpc| async move { rpc.call::<Listed>(Method::GetBlock, params).await };
        Ok(self.fleet.first(self.fleet.sources(None).await?, ask).await?.tx)
    }

    /// The output, if any bitcoind has it in a block and no block spends it.
    pub async fn unspent(&self, outpoint: OutPoint) -> io::Result<Option<TxOut>> {
        let found = self.ask_synced(Method::GetTxOut, &txout(outpoint), |found| !found.is_null()).await?;
        Ok(found.iter().find_map(|found| output(&found["scriptPubKey"]["hex"], &found["value"])))
    }

    /// Finds all unspent outputs with these scripts. Needs no blocks, so a pruned bitcoind can answer.
    pub async fn scan_unspent(&self, scripts: &[ScriptBuf]) -> io::Result<Vec<Unspent>> {
        #[derive(Deserialize)]
        struct Scanned {
            success: bool,
            unspents: Vec<Value>,
        }
        let descriptors: Vec<_> = scripts.iter().map(|script| format!("raw({script:x})")).collect();
        let params = [json!("start"), json!(descriptors)];
        let mut failures = Vec::new();
        // One after the other, because a scan is slow and expensive.
        for member in self.fleet.synced().await? {
            match member.rpc.call_within::<Scanned>(SCAN, Method::ScanTxOutSet, &params).await {
                Ok(Scanned { success: true, unspents }) => return Ok(unspents.iter().filter_map(scanned).collect()),
                Ok(_) => failures.push(format!("{}: aborted the scan", member.name)),
                Err(failure) => failures.push(format!("{}: {failure}", member.name)),
            }
        }
        Err(io::Error::other(failures.join("; ")))
    }

    /// Sends one transaction, or a parent with the child that pays for it, to every bitcoind. Returns a verdict for each
    /// transaction. After an error, a bitcoind may have them or not.
    pub async fn send(&self, package: &[Transaction]) -> io::Result<Vec<Sent>> {
        self.fleet.broadcast(package).await
    }

    /// Whether any mempool would accept the transaction now. bitcoind does not relay it.
    pub async fn would_accept(&self, tx: &Transaction) -> io::Result<Sent> {
        self.test_accept(tx, |answer| answer[0]["allowed"] == true).await
    }

    /// The same for an unsigned transaction that spends these `coins`, each either P2WPKH or taproot.
    ///
    /// It gets placeholders as large as any signature. bitcoind checks scripts last, so a failure there means that all
    /// else has passed. Each version of Bitcoin Core has other words around "script-verify-flag".
    pub async fn would_accept_once_signed(&self, unsigned: &Transaction, coins: &[TxOut]) -> io::Result<Sent> {
        let mut tx = unsigned.clone();
        for (input, coin) in tx.input.iter_mut().zip(coins) {
            input.witness = match coin.script_pubkey.is_p2tr() {
                true => Witness::from_slice(&[[1; 64]]),
                false => Witness::from_slice(&[&[1; 72][..], &[2; 33]]),
            };
        }
        let fails_last =
            |answer: &Value| answer[0]["reject-reason"].as_str().is_some_and(|why| why.contains("script-verify-flag"));
        self.test_accept(&tx, fails_last).await
    }

    async fn test_accept(&self, tx: &Transaction, allows: fn(&Value) -> bool) -> io::Result<Sent> {
        let answers = self.ask_synced(Method::TestMempoolAccept, &[json!([serialize_hex(tx)])], allows).await?;
        if answers.iter().any(allows) {
            return Ok(Sent::Accepted);
        }
        let keys = ["reject-details", "reject-reason", "package-error"];
        let why = answers.iter().find_map(|answer| keys.iter().find_map(|key| answer[0][key].as_str()));
        Ok(Sent::Rejected(printable(why.unwrap_or("bitcoind gave no reason"))))
    }

    /// What a replacement of these transactions must outbid, in the mempool of the first synced bitcoind.
    pub async fn evicted_with(&self, replaced: &[Txid]) -> io::Result<Evicted> {
        self.fleet.first(self.fleet.synced().await?, move |rpc| replacement::evicted(rpc, replaced)).await
    }

    /// Whether the transaction is in any mempool.
    pub async fn in_mempool(&self, txid: Txid) -> io::Result<bool> {
        let ask =
            move |rpc: Rpc| async move { found(rpc.call::<Value>(Method::GetMempoolEntry, &[json!(txid)]).await) };
        Ok(self.fleet.each_until(self.fleet.synced().await?, ask, Option::is_some).await?.iter().any(Option::is_some))
    }

    /// All transactions in the first mempool that is loaded, those with the highest fee rates first.
    pub async fn mempool(&self) -> io::Result<Vec<Txid>> {
        let ask = |rpc: Rpc| async move {
            mempool::must_be_loaded(&rpc).await?;
            rpc.call(Method::GetRawMempool, &[]).await
        };
        self.fleet.first(self.fleet.synced().await?, ask).await
    }

    /// Those of the transactions that are still in that mempool.
    pub async fn unconfirmed(&self, txids: &[Txid]) -> io::Result<Vec<Transaction>> {
        let ask = move |rpc: Rpc| async move {
            mempool::must_be_loaded(&rpc).await?;
            mempool::transactions(&rpc, txids).await
        };
        self.fleet.first(self.fleet.synced().await?, ask).await
    }

    /// The transactions in any mempool that spend any of these coins, and the height after the answers. So each spend that
    /// an answering bitcoind knew before is either among them, or in a block up to that height. Fails unless one of those
    /// mempools was loaded. A bitcoind can invent a transaction, so check their signatures.
    pub async fn spenders(&self, coins: &[OutPoint]) -> io::Result<(Vec<Transaction>, u32)> {
        let ask = move |rpc: Rpc| async move {
            let was_loaded = mempool::is_loaded(&rpc).await?;
            let found = mempool::spenders(&rpc, coins).await?;
            self.follow_tip_of(&rpc).await?;
            Ok((was_loaded, found))
        };
        let answers = self.fleet.each(self.fleet.synced().await?, ask).await?;
        if !answers.iter().any(|(was_loaded, _)| *was_loaded) {
            return Err(io::Error::other(mempool::LOADING));
        }
        Ok((answers.into_iter().flat_map(|(_, found)| found).collect(), self.height().await?))
    }

    /// Waits a moment until our chain has this bitcoind's newest block.
    async fn follow_tip_of(&self, rpc: &Rpc) -> Result<(), Failure> {
        let Info { best, .. } = rpc.call(Method::GetBlockchainInfo, &[]).await?;
        let is_ours = |view: &View| view.is_in_chain(best).then_some(());
        self.fleet.soon(is_ours).await.map_err(|_| Failure::Away(format!("its block {best} is not in our chain")))
    }

    /// One result from each synced bitcoind that answers within about two seconds, and at least one.
    pub(crate) async fn ask_all(&self, method: Method, params: &[Value]) -> io::Result<Vec<Value>> {
        in_time(method, self.ask_synced(method, params, |_| false)).await
    }

    /// Like [`Self::ask_all`], for the estimates that come from recent blocks. By default, newer versions of Bitcoin Core
    /// answer with less if their mempool is cheap just now, which is no basis for a claim with a deadline.
    pub(crate) async fn estimates(&self, blocks: u16, mode: &str) -> io::Result<Vec<Value>> {
        const METHOD: Method = Method::EstimateSmartFee;
        let params = &[json!(blocks), json!(mode), json!({ "fee_rate_estimator": "block_policy" })];
        let ask = move |rpc: Rpc| async move {
            match rpc.call(METHOD, params).await {
                // Older versions have no other estimator, and take no options.
                Err(Failure::Refused { .. }) => rpc.call(METHOD, &params[..2]).await,
                answer => answer,
            }
        };
        in_time(METHOD, async { self.fleet.each(self.fleet.synced().await?, ask).await }).await
    }

    async fn ask_synced(
        &self,
        method: Method,
        params: &[Value],
        is_enough: fn(&Value) -> bool,
    ) -> io::Result<Vec<Value>> {
        let ask = move |rpc: Rpc| async move { rpc.call(method, params).await };
        self.fleet.each_until(self.fleet.synced().await?, ask, is_enough).await
    }

    /// Fails while no bitcoind has as much work as the node has seen.
    async fn tip(&self) -> io::Result<BlockHeaderData> {
        let served = |view: &View| {
            let is_served = view.unknown_floor().is_none() && view.reports.values().any(|report| view.has_tip(report));
            view.tip().copied().filter(|_| is_served)
        };
        self.fleet.soon(served).await
    }
}

impl BlockSource for Bitcoind {
    fn get_header<'a>(&'a self, hash: &'a BlockHash, _: Option<u32>) -> AsyncBlockSourceResult<'a, BlockHeaderData> {
        Box::pin(async move { self.fleet.header(*hash).await.map_err(BlockSourceError::transient) })
    }

    fn get_block<'a>(&'a self, hash: &'a BlockHash) -> AsyncBlockSourceResult<'a, BlockData> {
        Box::pin(async move {
            let block = self.fleet.block(*hash).await.map_err(BlockSourceError::transient)?;
            Ok(BlockData::FullBlock(Arc::unwrap_or_clone(block)))
        })
    }

    fn get_best_block(&self) -> AsyncBlockSourceResult<'_, (BlockHash, Option<u32>)> {
        Box::pin(async move {
            let tip = self.tip().await.map_err(BlockSourceError::transient)?;
            Ok((tip.header.block_hash(), Some(tip.height)))
        })
    }
}

impl UtxoSource for Bitcoind {
    fn get_block_hash_by_height<'a>(&'a self, height: u32) -> AsyncBlockSourceResult<'a, BlockHash> {
        Box::pin(async move { self.block_hash(height).await.map_err(BlockSourceError::transient) })
    }

    /// Any bitcoind can report a spend, because the caller then searches the blocks for it. The block with the spend is
    /// at or below the tip when this returns.
    fn is_output_unspent<'a>(&'a self, outpoint: OutPoint) -> AsyncBlockSourceResult<'a, bool> {
        let ask = move |rpc: Rpc| async move {
            if rpc.call::<Option<Value>>(Method::GetTxOut, &txout(outpoint)).await?.is_some() {
                return Ok(true);
            }
            self.follow_tip_of(&rpc).await.map(|()| false)
        };
        Box::pin(async move {
            let members = self.fleet.synced().await.map_err(BlockSourceError::transient)?;
            Ok(!self.fleet.each(members, ask).await.map_err(BlockSourceError::transient)?.contains(&false))
        })
    }
}

async fn in_time<T>(method: Method, answers: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no bitcoind answered {method} in time"));
    timeout(FIRST_ANSWER, answers).await.map_err(late)?
}

/// The parameters of `gettxout`, without the mempool.
fn txout(outpoint: OutPoint) -> [Value; 3] {
    [json!(outpoint.txid), json!(outpoint.vout), json!(false)]
}

fn output(script: &Value, btc: &Value) -> Option<TxOut> {
    let value = Amount::from_btc(btc.as_f64()?).ok().filter(|value| *value <= Amount::MAX_MONEY)?;
    Some(TxOut { value, script_pubkey: ScriptBuf::from_hex(script.as_str()?).ok()? })
}

fn scanned(found: &Value) -> Option<Unspent> {
    let number = |key: &str| u32::try_from(found[key].as_u64()?).ok();
    let outpoint = OutPoint::new(found["txid"].as_str()?.parse().ok()?, number("vout")?);
    Some(Unspent { outpoint, output: output(&found["scriptPubKey"], &found["amount"])?, height: number("height")? })
}
