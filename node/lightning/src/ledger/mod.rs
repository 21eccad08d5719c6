//! The ledger: books every movement of money, and compares the result with what LDK and the wallet hold.
//!
//! - The database books payments and forwards itself, from their rows.
//! - [`journal`] books the wallet's confirmed transactions, as [`transactions`] interprets them.
//! - [`channel`] books a channel's push, and what its close has cost.
//! - [`restored`] books the payments that a restore has found.
//! - [`settled`] lets old transactions leave the wallet and return, without any entry.
//! - [`check`] compares the committed balances with the [`holdings`].
//!
//! The leader derives its entries from the node's state and from records of what it has booked, never from a sequence of
//! events. So it catches up in the same way after a takeover, a rescan, or a term of a release without a ledger.
//!
//! Uses `commit`, `channels` and the wallet. Nothing here can fail a payment or a start.

mod channel;
mod check;
mod holdings;
mod journal;
mod restored;
mod settled;
mod transactions;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::{Block, OutPoint, ScriptBuf, Transaction};
use holdfast_commit::{
    kv::BufferedKv,
    queue::{CommitLock, CommitQueue},
    stored,
};
use holdfast_gossip::scid;
use holdfast_model::{Account, Effect, EntryKind, LedgerEntry, LedgerRow, Reader};
use holdfast_proto::node::{count, signed, timestamp, v1};
use holdfast_requests::restore::Restore;
use holdfast_signer_client::{RemoteChannelSigner, RemoteKeys};
use holdfast_wallet::Wallet;
use lightning::{
    chain::channelmonitor::ChannelMonitor,
    ln::types::ChannelId,
    sign::SpendableOutputDescriptor,
    util::sweep::{OutputSpendStatus, TrackedSpendableOutput},
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};

use self::{channel::ChannelBook, check::Checks, journal::Journal, transactions::ChannelOutputs};
pub use self::{
    holdings::shares,
    journal::{Annotate, Annotation, TRANSACTIONS, WarmJournal},
    restored::note_found,
};
use crate::{
    channels::{
        spends::{ChannelSpends, outpoints},
        unfunded::Unfunded,
    },
    ldk::{ChainMonitor, ChannelManager, Sweeper},
};

/// The namespace of each [`ChannelBook`], by channel id.
const CHANNELS: &str = "ledger-channels";
/// The namespace of channel ids, by short id. The database reads it when it books a payment of ours.
const SHORT_IDS: &str = "ledger-short-ids";
/// The namespace of the channels that were asked to close into cold storage, by channel id.
const COLD_CLOSES: &str = "ledger-cold-closes";

pub struct Ledger {
    parts: LedgerParts,
    books: Mutex<Books>,
    checks: Checks,
}

pub struct LedgerParts {
    pub queue: Arc<CommitQueue>,
    pub kv: Arc<BufferedKv>,
    pub reader: Arc<dyn Reader>,
    pub keys: Arc<RemoteKeys>,
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub sweeper: Arc<Sweeper>,
    pub wallet: Arc<Wallet>,
    pub spends: Arc<ChannelSpends>,
    pub unfunded: Arc<Unfunded>,
    pub restore: Arc<Restore>,
    pub annotate: Box<Annotate>,
}

struct Books {
    journal: Journal,
    channels: BTreeMap<ChannelId, ChannelBook>,
}

impl Ledger {
    /// Loads the records, and books what the chain has changed since the last leader's end.
    pub fn load(parts: LedgerParts, journal: WarmJournal) -> Self {
        let book = |name: String| {
            let id = ChannelId(hex::decode(&name).ok()?.try_into().ok()?);
            Some((id, read(&parts.kv, CHANNELS, &name)?))
        };
        let channels = parts.kv.names(CHANNELS).into_iter().filter_map(book).collect();
        let journal = Journal::load(parts.kv.clone(), journal, parts.wallet.best_block().height);
        let this = Self { parts, books: Mutex::new(Books { journal, channels }), checks: Checks::default() };
        this.parts.queue.with_state(|locked| this.follow(locked));
        this
    }

    /// Call it before LDK sees the block: afterwards, it no longer tells the dust of a channel that the block closes.
    pub fn before_block(&self, locked: &CommitLock<'_>, block: &Block) {
        let fundings: HashSet<_> = self.books().channels.values().map(|book| book.funding).collect();
        if block.txdata.iter().flat_map(|tx| &tx.input).any(|input| fundings.contains(&input.previous_output)) {
            self.note_channels(locked);
        }
    }

    /// Books the transactions that the chain has gained, and reverses those that it has lost.
    pub fn follow(&self, locked: &CommitLock<'_>) {
        self.note_channels(locked);
        let mut books = self.books();
        if books.journal.is_current(&self.parts.wallet) {
            return;
        }
        let swept = self.parts.sweeper.tracked_spendable_outputs();
        self.note_spends(&mut books, &swept);
        let Books { journal, channels } = &mut *books;
        self.book(journal.follow(&self.parts.wallet, || self.channel_outputs(channels, &swept), &*self.parts.annotate));
    }

    /// Opens the account of a new channel.
    pub fn channel_pending(&self, locked: &CommitLock<'_>, id: ChannelId, is_external: bool) {
        self.note_channels(locked);
        if let Some(channel) = self.parts.manager.list_channels().iter().find(|channel| channel.channel_id == id) {
            self.change(&mut self.books(), id, |book| self.book(book.begin(channel, is_external)));
        }
    }

    /// Records what LDK forgets when a channel closes.
    pub fn note_channels(&self, _: &CommitLock<'_>) {
        let LedgerParts { manager, monitors, kv, unfunded, .. } = &self.parts;
        let open: HashMap<_, _> = manager.list_channels().into_iter().map(|one| (one.channel_id, one)).collect();
        let mut books = self.books();
        for id in monitors.list_monitors() {
            let Ok(monitor) = monitors.get_monitor(id) else { continue };
            let (funding, balances) = (monitor.get_funding_txo(), monitor.get_claimable_balances());
            books.channels.entry(id).or_insert_with(|| ChannelBook::new(funding.into_bitcoin_outpoint()));
            self.change(&mut books, id, |book| {
                book.note_dust(&balances);
                book.is_funded &= !unfunded.has_closed(&id);
                let Some(channel) = open.get(&id) else { return };
                book.note_open(channel);
                for short_id in [channel.short_channel_id, channel.outbound_scid_alias].into_iter().flatten() {
                    // After a reorganisation, a short id may be another channel's.
                    if kv.get(SHORT_IDS, &scid::format(short_id)).is_none_or(|known| known != id.0) {
                        kv.put(SHORT_IDS, &scid::format(short_id), id.0.to_vec());
                    }
                }
            });
        }
    }

    /// Records the transactions that spend from closed channels.
    fn note_spends(&self, books: &mut Books, swept: &[TrackedSpendableOutput]) {
        let LedgerParts { monitors, spends, wallet, .. } = &self.parts;
        let mined = spends.confirmed();
        if !mined.is_empty() {
            let spenders: HashMap<_, &Transaction> =
                mined.iter().flat_map(|tx| tx.input.iter().map(move |input| (input.previous_output, tx))).collect();
            for id in monitors.list_monitors() {
                let Ok(monitor) = monitors.get_monitor(id) else { continue };
                // With height 0, LDK also returns outputs that cannot be spent yet.
                let ours = |tx: &Transaction| monitor.get_spendable_outputs(tx, 0);
                let is_kept = |script: &bitcoin::ScriptBuf| self.is_kept(script);
                let is_watched = |output| outpoints(monitor.get_outputs_to_watch()).contains(&output);
                self.change(books, id, |book| book.note_spends(&spenders, ours, is_kept, is_watched));
            }
        }
        for output in swept {
            let (Some(id), (outpoint, sat)) = (output.channel_id, coin(&output.descriptor)) else { continue };
            // Only a rescue by the signer sweeps to another wallet.
            let is_withdrawn = match &output.status {
                OutputSpendStatus::PendingThresholdConfirmations { latest_spending_tx, .. } => {
                    !wallet.spenders(outpoint).contains(&latest_spending_tx.compute_txid())
                }
                _ => false,
            };
            self.change(books, id, |book| book.note_withdrawn(outpoint, is_withdrawn.then_some(sat)));
        }
    }

    /// Whether money at this script stays with the node. An imported node's channels pay to the signer's own scripts.
    fn is_kept(&self, script: &ScriptBuf) -> bool {
        let info = self.parts.keys.info();
        let signers = [&info.destination_script, &info.shutdown_script];
        self.parts.wallet.is_mine(script) || signers.into_iter().any(|ours| ours == script.as_bytes())
    }

    fn channel_outputs(
        &self,
        channels: &BTreeMap<ChannelId, ChannelBook>,
        swept: &[TrackedSpendableOutput],
    ) -> ChannelOutputs {
        let mut all = ChannelOutputs::default();
        for (id, book) in channels {
            all.fundings.insert(book.funding, *id);
            if let Ok(monitor) = self.parts.monitors.get_monitor(*id) {
                let watched = outpoints(monitor.get_outputs_to_watch());
                all.claimable.extend(watched.into_iter().map(|outpoint| (outpoint, (*id, None))));
            }
            all.claimable.extend(book.outputs().map(|(outpoint, sat)| (outpoint, (*id, Some(sat)))));
        }
        for output in swept {
            let (outpoint, sat) = coin(&output.descriptor);
            all.claimable.extend(output.channel_id.map(|id| (outpoint, (id, Some(sat)))));
        }
        all
    }

    /// Changes the book of a channel and its record, if it has one.
    fn change(&self, books: &mut Books, id: ChannelId, change: impl FnOnce(&mut ChannelBook)) {
        let Some(book) = books.channels.get_mut(&id) else { return };
        let before = book.clone();
        change(book);
        self.book(book.follow_funding(id));
        if *book != before {
            write(&self.parts.kv, CHANNELS, &hex::encode(id.0), book);
        }
    }

    /// Drops the records of a channel that has nothing left to book.
    fn forget(&self, books: &mut Books, id: ChannelId) {
        let kv = &self.parts.kv;
        books.channels.remove(&id);
        kv.delete(CHANNELS, &hex::encode(id.0));
        kv.delete(COLD_CLOSES, &hex::encode(id.0));
        for name in kv.names(SHORT_IDS) {
            if kv.get(SHORT_IDS, &name).is_some_and(|known| known == id.0) {
                kv.delete(SHORT_IDS, &name);
            }
        }
    }

    fn book(&self, entries: impl IntoIterator<Item = LedgerEntry>) {
        entries.into_iter().for_each(|entry| self.parts.queue.effect(Effect::Ledger(entry)));
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock()
    }
}

/// Like [`Ledger::before_block`], for the blocks that a new leader reads before it loads the ledger.
pub fn before_catching_up(kv: &BufferedKv, monitor: &ChannelMonitor<RemoteChannelSigner>) {
    let name = hex::encode(monitor.channel_id().0);
    let Some(stored) = read::<ChannelBook>(kv, CHANNELS, &name) else { return };
    let mut book = stored.clone();
    book.note_dust(&monitor.get_claimable_balances());
    if book != stored {
        write(kv, CHANNELS, &name, &book);
    }
}

/// Records that a cooperative close pays to the cold descriptor, so that its withdrawal gets that label.
pub(crate) fn note_cold_close(kv: &BufferedKv, id: ChannelId) {
    kv.put(COLD_CLOSES, &hex::encode(id.0), Vec::new());
}

/// Converts an entry's row into the API's message.
pub fn entry_message(LedgerRow { sequence, at_ms, entry }: LedgerRow) -> v1::LedgerEntry {
    v1::LedgerEntry {
        sequence: signed(sequence),
        create_time: Some(timestamp(at_ms)),
        kind: entry.kind.into(),
        from_account: entry.from.to_string(),
        to_account: entry.to.to_string(),
        amount_msat: signed(entry.amount_msat),
        change_msat: -entry.change_msat(&Account::Outside),
        block_height: entry.block_height.map(count),
        reversal: entry.reversal,
        reference: entry.reference,
        idempotency_key: entry.details.idempotency_key.unwrap_or_default(),
        label: entry.details.label.unwrap_or_default(),
        rebalance: entry.details.is_rebalance,
        txid: entry.details.txid.map(|txid| txid.to_string()).unwrap_or_default(),
    }
}

/// The entry that adds `msat` to an account from outside, or takes it away if it is negative.
fn gain(kind: EntryKind, account: &Account, msat: i64, reference: impl ToString) -> Option<LedgerEntry> {
    let (from, to) = if msat > 0 { (&Account::Outside, account) } else { (account, &Account::Outside) };
    (msat != 0).then(|| LedgerEntry::new(kind, from, to, msat.unsigned_abs(), reference))
}

/// An output of ours, and its value in satoshi.
fn coin(descriptor: &SpendableOutputDescriptor) -> (OutPoint, u64) {
    let (outpoint, output) = match descriptor {
        SpendableOutputDescriptor::StaticOutput { outpoint, output, .. } => (outpoint, output),
        SpendableOutputDescriptor::DelayedPaymentOutput(one) => (&one.outpoint, &one.output),
        SpendableOutputDescriptor::StaticPaymentOutput(one) => (&one.outpoint, &one.output),
    };
    (outpoint.into_bitcoin_outpoint(), output.value.to_sat())
}

/// A damaged record must not stop a start, so it counts as absent.
fn read<T: DeserializeOwned>(kv: &BufferedKv, namespace: &str, name: &str) -> Option<T> {
    stored::read_or_skip(kv, namespace, name, stored::json)
}

fn decode<T: DeserializeOwned>(namespace: &str, name: &str, bytes: &[u8]) -> Option<T> {
    stored::parse(namespace, name, bytes, stored::json).inspect_err(stored::Damaged::log).ok()
}

fn write(kv: &BufferedKv, namespace: &str, name: &str, record: &impl Serialize) {
    match serde_json::to_vec(record) {
        Ok(bytes) => kv.put(namespace, name, bytes),
        Err(error) => tracing::error!(namespace, name, %error, "cannot encode a record of the ledger"),
    }
}
