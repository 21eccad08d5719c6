//! Follows each recovery to its end: keeps connecting to the peer, finds the transaction that closed the channel, and gives
//! our outputs to the sweeper and the wallet.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::Arc,
    time::Duration,
};

use bitcoin::{
    Block, BlockHash, Network, OutPoint, ScriptBuf, Transaction, consensus,
    secp256k1::{PublicKey, Secp256k1},
};
use holdfast_chain::{Bitcoind, Outbox, explain};
use holdfast_commit::{kv::BufferedKv, queue::CommitLock};
use holdfast_model::KvKey;
use holdfast_ops::tick;
use holdfast_requests::calls::Calls;
use holdfast_signer_client::RemoteKeys;
use holdfast_wallet::Wallet;
use lightning::{
    chain::BestBlock,
    ln::types::ChannelId,
    sign::{ChannelSigner, SignerProvider, SpendableOutputDescriptor},
};
use lightning_block_sync::{BlockData, BlockSource, gossip::UtxoSource};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    task::block_in_place,
};

use super::{
    asked::Asked,
    outputs::{self, OtherScripts},
    record::{self, CONFIRMATIONS, Close, FoundOutput, NAMESPACE, ParsedEntry, Recovery, RecoveryError, Search, Takes},
};
use crate::{
    channels::{spends::ChannelSpends, unfunded::Unfunded},
    ldk::{ChainMonitor, ChannelManager, Sweeper},
    peers::{dialer::Dialer, storage},
    settled::Settled,
};

/// The blocks that come within this time get one look. A look that has failed is repeated after it.
const LOOK: Duration = Duration::from_secs(1);
/// How many blocks one step of a search covers. Between steps, other recoveries get their turn.
pub(super) const BLOCKS_A_STEP: u32 = 20;
/// How many blocks of a search a new leader may have to repeat.
const SAVED_EVERY: u32 = 500;

/// The parts of the node that recoveries need.
pub struct RecoveryParts {
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub calls: Arc<Calls>,
    pub kv: Arc<BufferedKv>,
    pub keys: Arc<RemoteKeys>,
    pub network: Network,
    pub wallet: Arc<Wallet>,
    pub settled: Arc<Settled>,
    pub sweeper: Arc<Sweeper>,
    pub dialer: Arc<Dialer>,
    pub bitcoind: Arc<Bitcoind>,
    pub asked: Arc<Asked>,
    pub unfunded: Arc<Unfunded>,
    pub spends: Arc<ChannelSpends>,
}

/// The channels that are being recovered.
pub struct Recoveries {
    pub(crate) parts: RecoveryParts,
    records: Mutex<BTreeMap<ChannelId, Recovery>>,
    /// The error that prevents searching now, as bitcoind reported it.
    trouble: Mutex<Option<String>>,
    changed: Notify,
}

/// An output for the sweeper, and the first block that can have its sweep.
pub(super) type Sweep = (SpendableOutputDescriptor, u32);

/// What a closing transaction holds for us.
pub(super) struct Findings {
    how: outputs::CloseKind,
    ours: Vec<(u32, bitcoin::TxOut, outputs::Owner)>,
    htlcs: Vec<u32>,
    /// Whether the guard has the channel's parameters. Only those find our outputs in a commitment of our own.
    pub has_record: bool,
}

impl Findings {
    pub fn is_empty(&self) -> bool {
        self.ours.is_empty() && self.htlcs.is_empty()
    }

    pub(crate) fn into_close(self, tx: &Transaction, height: u32, block: BlockHash) -> Close {
        let Self { how, ours, htlcs, .. } = self;
        let outputs = ours.into_iter().map(|(vout, output, owner)| FoundOutput {
            txid: None,
            vout,
            value_sat: output.value.to_sat(),
            takes: match owner {
                outputs::Owner::Wallet => Takes::Wallet,
                outputs::Owner::Sweep { .. } => Takes::Sweeper,
            },
            sweep: None,
        });
        let (transaction, txid) = (consensus::encode::serialize_hex(tx), tx.compute_txid());
        Close {
            transaction,
            txid,
            height,
            block,
            how,
            outputs: outputs.collect(),
            given: false,
            htlcs,
            htlcs_through: 0,
        }
    }
}

impl Recoveries {
    /// `kv` is the store's content at the start.
    pub fn load(kv: &HashMap<KvKey, Vec<u8>>, parts: RecoveryParts) -> Result<Self, RecoveryError> {
        let records: BTreeMap<_, _> = record::load(kv)?.into_iter().collect();
        for (channel, recovery) in records.iter().filter(|(_, recovery)| !recovery.has_monitor) {
            if let Ok(parsed) = recovery.parsed_entry(*channel) {
                parts.asked.recovers(*channel, parsed.peer);
            }
        }
        Ok(Self { parts, records: Mutex::new(records), trouble: Mutex::default(), changed: Notify::new() })
    }

    pub(crate) fn get(&self, channel: &ChannelId) -> Option<Recovery> {
        self.records().get(channel).cloned()
    }

    pub fn all(&self) -> Vec<(ChannelId, Recovery)> {
        self.records().iter().map(|(channel, recovery)| (*channel, recovery.clone())).collect()
    }

    pub(crate) fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    pub fn put(&self, _: &CommitLock<'_>, channel: ChannelId, recovery: Recovery) {
        self.save(&channel, &recovery);
        self.records().insert(channel, recovery);
    }

    /// Wakes [`Self::keep`], because something has changed.
    pub(crate) fn look(&self) {
        self.changed.notify_one();
    }

    /// Follows all recoveries, until dropped.
    pub async fn keep(self: Arc<Self>, outbox: Outbox, mut blocks: watch::Receiver<()>) {
        let mut seen = None;
        loop {
            let tip = self.parts.manager.current_best_block();
            let looked = async {
                if seen != Some(tip.block_hash) {
                    for (channel, recovery) in self.all() {
                        self.follow(channel, recovery, tip, &outbox).await?;
                    }
                    self.find_newer_closes().await?;
                    seen = Some(tip.block_hash);
                }
                self.search().await
            };
            let searching = match looked.await {
                Ok(searching) => {
                    self.set_trouble(None);
                    searching
                }
                Err(error) => {
                    self.set_trouble(Some(error.to_string()));
                    false
                }
            };
            if !searching {
                let due = async {
                    if self.trouble().is_none() {
                        let _ = blocks.changed().await;
                    }
                    tick::next(LOOK).await;
                };
                tokio::select! {
                    () = self.changed.notified() => seen = None,
                    () = due => {}
                }
            }
        }
    }

    /// Advances one recovery after a new block.
    async fn follow(
        &self,
        channel: ChannelId,
        mut recovery: Recovery,
        tip: BestBlock,
        outbox: &Outbox,
    ) -> io::Result<()> {
        let Ok(parsed) = recovery.parsed_entry(channel) else { return Ok(()) };
        if recovery.is_final(tip.height) || recovery.search.is_some() {
            return Ok(());
        }
        let bitcoind = &self.parts.bitcoind;
        let Some(close) = recovery.close.clone() else {
            if recovery.former_node.is_none() {
                self.parts.dialer.recovers(parsed.peer, &parsed.entry.addresses);
            }
            let unspent = self.is_unspent(parsed.funding).await?;
            if unspent {
                if let Some(tx) = recovery.taken_back.as_deref().and_then(transaction) {
                    outbox.send(vec![tx]);
                }
                let news = !std::mem::replace(&mut recovery.seen, true);
                recovery.unspent_through = Some(tip.height);
                // The height alone is not worth a commit. Without it, a later search only takes longer.
                self.change(channel, recovery, news);
                return Ok(());
            }
            let height = bitcoind.height().await?;
            if recovery.floor() <= height {
                recovery.search = Some(Search { top: height, next: height });
                self.change(channel, recovery, true);
            }
            return Ok(());
        };

        let in_chain =
            bitcoind.height().await? >= close.height && bitcoind.block_hash(close.height).await? == close.block;
        if !in_chain {
            tracing::info!(%channel, txid = %close.txid, "a reorganisation removed the transaction that closed this lost channel");
            if recovery.has_monitor {
                self.remove(&channel);
                self.parts.spends.set_examined(close.txid, false);
            } else {
                recovery.reorganised();
                self.parts.asked.recovers(channel, parsed.peer);
                self.change(channel, recovery, true);
            }
            // The next round broadcasts it again, or finds it in another block.
            self.look();
            return Ok(());
        }
        if close.given {
            let was_done = recovery.is_done();
            let news = recovery.note_sweeps(&self.parts.sweeper);
            self.change(channel, recovery.clone(), news);
            self.follow_htlcs(&parsed, recovery, tip.height).await?;
            if !was_done && self.get(&channel).is_some_and(|recovery| recovery.is_done()) {
                tracing::info!(%channel, "our money from a lost channel is in the wallet");
                // Its entry is not needed any more.
                self.parts.kv.delete(storage::NAMESPACE, &hex::encode(channel.0));
            }
            return Ok(());
        }
        if tip.height + 1 >= close.height.saturating_add(CONFIRMATIONS) {
            self.give(&parsed, recovery, &close).await?;
        }
        Ok(())
    }

    /// Searches a few more blocks, from the highest one downwards. Returns whether there are more to search.
    async fn search(&self) -> io::Result<bool> {
        for _ in 0..BLOCKS_A_STEP {
            let searches = || {
                let records = self.records();
                let next = records.values().filter_map(|recovery| recovery.search).map(|search| search.next).max()?;
                let at = records.iter().filter(|(_, r)| r.search.is_some_and(|search| search.next == next));
                Some((next, at.map(|(channel, recovery)| (*channel, recovery.clone())).collect::<Vec<_>>()))
            };
            let Some((height, searching)) = searches() else { return Ok(false) };
            let hash = self.parts.bitcoind.block_hash(height).await?;
            let block = self.block(hash).await?;
            for (channel, recovery) in searching {
                self.search_block(&block, hash, height, channel, recovery);
            }
        }
        Ok(true)
    }

    fn search_block(&self, block: &Block, hash: BlockHash, height: u32, channel: ChannelId, mut recovery: Recovery) {
        let Ok(parsed) = recovery.parsed_entry(channel) else { return };
        let spends = |tx: &&Transaction| tx.input.iter().any(|input| input.previous_output == parsed.funding);
        if let Some(tx) = block.txdata.iter().find(spends) {
            return self.found(&parsed, recovery, tx, height, hash);
        }
        let has_funding = block.txdata.iter().any(|tx| tx.compute_txid() == parsed.funding.txid);
        recovery.searched(height, has_funding);
        let save = recovery.search.is_none() || height.is_multiple_of(SAVED_EVERY);
        self.change(channel, recovery, save);
    }

    fn found(&self, parsed: &ParsedEntry, mut recovery: Recovery, tx: &Transaction, height: u32, block: BlockHash) {
        // This asks the signer, which may be unavailable, so it must not hold a lock.
        let close = block_in_place(|| self.examine(parsed, tx)).into_close(tx, height, block);
        let Close { txid, how, outputs, .. } = &close;
        let ours_sat: u64 = outputs.iter().map(|ours| ours.value_sat).sum();
        tracing::info!(channel = %parsed.channel, %txid, height, ?how, ours_sat, "found the transaction that closed a lost channel");
        recovery.close = Some(close);
        (recovery.search, recovery.taken_back, recovery.seen) = (None, None, true);
        self.change(parsed.channel, recovery, true);
        self.parts.asked.closed(&parsed.channel);
        let waits = |(id, other): &(ChannelId, Recovery)| {
            *id != parsed.channel && other.close.is_none() && other.entry.counterparty == parsed.entry.counterparty
        };
        if self.parts.manager.list_channels_with_counterparty(&parsed.peer).is_empty() && !self.all().iter().any(waits)
        {
            self.parts.dialer.has_no_channel(&parsed.peer);
        }
        self.look();
    }

    /// Gives our outputs to the sweeper and the wallet, and records that in the same commit.
    async fn give(&self, parsed: &ParsedEntry, mut recovery: Recovery, close: &Close) -> io::Result<()> {
        let Some(tx) = close.transaction() else { return Ok(()) };
        let Findings { ours, htlcs, .. } = block_in_place(|| self.examine(parsed, &tx));
        let (mut outputs, mut sweeps) = (Vec::new(), Vec::new());
        for (vout, output, takes) in ours {
            let takes = self.takes(takes, close.height, &mut sweeps).await?;
            outputs.push(FoundOutput { txid: None, vout, value_sat: output.value.to_sat(), takes, sweep: None });
        }
        let has_coins = outputs.iter().any(|ours| ours.takes == Takes::Wallet);
        let block = if has_coins { Some((self.block(close.block).await?, close.height)) } else { None };
        let _held = match &block {
            Some((block, _)) => Some(self.parts.settled.recall_block(block).await.map_err(io::Error::other)?),
            None => None,
        };
        recovery.close = Some(Close { outputs, given: true, htlcs, ..close.clone() });
        self.commit(parsed.channel, recovery, block, sweeps);
        Ok(())
    }

    /// Decides who takes an output of ours from the block at `height`. If that is the sweeper, adds it to `sweeps`.
    pub(super) async fn takes(&self, owner: outputs::Owner, height: u32, sweeps: &mut Vec<Sweep>) -> io::Result<Takes> {
        let outputs::Owner::Sweep { descriptor, after_blocks } = owner else { return Ok(Takes::Wallet) };
        // The sweeper spends several outputs together, so one input that is spent, or that it has under two descriptors,
        // would keep its transactions from ever confirming.
        let outpoint = descriptor.spendable_outpoint();
        let tracked = self.parts.sweeper.tracked_spendable_outputs();
        if tracked.iter().any(|tracked| tracked.descriptor.spendable_outpoint() == outpoint) {
            return Ok(Takes::Sweeper);
        }
        if !self.is_unspent(outpoint.into_bitcoin_outpoint()).await? {
            return Ok(Takes::Nobody);
        }
        sweeps.push((*descriptor, height + after_blocks));
        Ok(Takes::Sweeper)
    }

    /// Gives a block to the wallet and outputs to the sweeper, in the same commit as the record.
    pub(super) fn commit(
        &self,
        channel: ChannelId,
        recovery: Recovery,
        block: Option<(Block, u32)>,
        sweeps: Vec<Sweep>,
    ) {
        block_in_place(|| {
            self.parts.calls.queue().with_state(|locked| {
                if self.get(&channel).is_none_or(|now| now.entry != recovery.entry) {
                    return;
                }
                if let Some((block, height)) = block
                    && let Err(error) = self.parts.wallet.scan(&block, height)
                {
                    // The chain has changed, which the next round notices.
                    return tracing::info!(%channel, %error, "the wallet cannot scan the block of a cooperative close yet");
                }
                for (descriptor, ripe) in sweeps {
                    if self.sweep(descriptor, channel, ripe).is_err() {
                        return tracing::error!(%channel, "the sweeper refused the outputs of a lost channel");
                    }
                }
                self.put(locked, channel, recovery);
            });
        });
        self.look();
    }

    fn sweep(&self, descriptor: SpendableOutputDescriptor, channel: ChannelId, ripe: u32) -> Result<(), ()> {
        // LDK reports delayed outputs one block before a sweep can confirm.
        let delayed = matches!(descriptor, SpendableOutputDescriptor::DelayedPaymentOutput(_));
        let until = delayed.then(|| ripe.saturating_sub(1));
        self.parts.sweeper.track_spendable_outputs(vec![descriptor], Some(channel), false, until)?;
        if self.parts.sweeper.regenerate_and_broadcast_spend_if_necessary().is_err() {
            tracing::warn!("cannot sweep the outputs of closed channels now");
        }
        Ok(())
    }

    /// Blocks while the signer is unavailable.
    pub(super) fn examine(&self, parsed: &ParsedEntry, tx: &Transaction) -> Findings {
        let RecoveryParts { keys, wallet, .. } = &self.parts;
        let ((channel, point), info) = (self.lost_channel(parsed), keys.info());
        let scripts = OtherScripts {
            wallet: |script: &ScriptBuf| wallet.is_mine(script),
            signer: |script: &bitcoin::Script| {
                [&info.destination_script, &info.shutdown_script].into_iter().any(|ours| ours == script.as_bytes())
            },
        };
        let (how, ours) = outputs::find(&channel, tx, &scripts, &point);
        Findings { how, ours, htlcs: outputs::htlcs(&channel, tx, &point), has_record: channel.recorded.is_some() }
    }

    /// The channel's keys, and a function for our per-commitment points. Both block while the signer is unavailable.
    pub(super) fn lost_channel(
        &self,
        parsed: &ParsedEntry,
    ) -> (outputs::LostChannel, impl Fn(u64) -> Option<PublicKey> + use<>) {
        let keys = &self.parts.keys;
        let signer = keys.derive_channel_signer(parsed.keys_id);
        let recorded = keys.recorded_parameters(parsed.keys_id).unwrap_or_else(|error| {
            tracing::warn!(channel = %parsed.channel, %error, "cannot get a channel's recorded parameters from the signer");
            Vec::new()
        });
        let is_it = |parameters: &lightning::ln::chan_utils::ChannelTransactionParameters| {
            parameters.funding_outpoint.is_some_and(|outpoint| outpoint.into_bitcoin_outpoint() == parsed.funding)
        };
        let secp = Secp256k1::new();
        let channel = outputs::LostChannel {
            keys_id: parsed.keys_id,
            funding: parsed.funding,
            capacity_sat: parsed.entry.capacity_sat,
            pubkeys: signer.pubkeys(&secp),
            recorded: recorded.into_iter().find(is_it),
        };
        (channel, move |number| signer.get_per_commitment_point(number, &secp).ok())
    }

    pub(super) async fn is_unspent(&self, outpoint: OutPoint) -> io::Result<bool> {
        self.parts.bitcoind.is_output_unspent(outpoint).await.map_err(|error| io::Error::other(explain(error)))
    }

    pub(super) async fn block(&self, hash: BlockHash) -> io::Result<Block> {
        let block = self.parts.bitcoind.get_block(&hash).await;
        match block.map_err(|error| io::Error::other(format!("block {hash}: {}", explain(error))))? {
            BlockData::FullBlock(block) => Ok(block),
            BlockData::HeaderOnly(_) => Err(io::Error::other(format!("block {hash}: bitcoind has only its header"))),
        }
    }

    /// Updates a recovery, and commits it if `saved`. Does nothing if an operator has replaced it meanwhile.
    pub(super) fn change(&self, channel: ChannelId, recovery: Recovery, saved: bool) {
        block_in_place(|| {
            self.parts.calls.queue().with_state(|_| {
                let mut records = self.records();
                let Some(record) = records.get_mut(&channel).filter(|record| record.entry == recovery.entry) else {
                    return;
                };
                if saved {
                    self.save(&channel, &recovery);
                }
                *record = recovery;
            });
        });
    }

    fn remove(&self, channel: &ChannelId) {
        block_in_place(|| {
            self.parts.calls.queue().with_state(|_| {
                self.records().remove(channel);
                self.parts.kv.delete(NAMESPACE, &hex::encode(channel.0));
            });
        });
    }

    fn save(&self, channel: &ChannelId, recovery: &Recovery) {
        match serde_json::to_vec(recovery) {
            Ok(bytes) => self.parts.kv.put(NAMESPACE, &hex::encode(channel.0), bytes),
            Err(error) => tracing::error!(%channel, %error, "cannot encode the record of a recovery"),
        }
    }

    fn set_trouble(&self, what: Option<String>) {
        let mut trouble = self.trouble.lock();
        if let Some(why) = &what
            && trouble.is_none()
        {
            tracing::warn!(error = why, "cannot search the chain for lost channels; trying again");
        }
        *trouble = what;
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<ChannelId, Recovery>> {
        self.records.lock()
    }
}

fn transaction(hex: &str) -> Option<Transaction> {
    consensus::deserialize(&hex::decode(hex).ok()?).ok()
}
