//! The harness's store: what was committed, and nothing else.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bitcoin::Txid;
use holdfast_encoding::{EncodedManager, EncodedMonitor, update};
use holdfast_gossip::scid;
use holdfast_model::{
    Account, Batch, Direction, Effect, Folded, KeyRow, KvKey, KvWrite, Loaded, LoadedMonitor, MonitorKey,
    MonitorVersion, MonitorWrite, PaymentPart, PaymentStatus, Shelf, Snapshot, Versions,
};
use lightning::ln::channel_state::ChannelDetails;

use crate::reader::Invoices;

#[derive(Default)]
pub struct Memory {
    pub manager: Option<Vec<u8>>,
    monitors: BTreeMap<MonitorKey, Monitor>,
    pub kv: BTreeMap<KvKey, Vec<u8>>,
    /// The commit that last changed each.
    shelves: HashMap<Shelf, u64>,
    pub invoices: Arc<Invoices>,
    pub payments: BTreeMap<([u8; 32], bool), PaymentStatus>,
    pub forwards: Vec<Forward>,
    pub close_reasons: BTreeMap<[u8; 32], String>,
    pub parts: BTreeMap<[u8; 32], PaymentPart>,
    /// The ledger's account of the wallet.
    pub wallet_msat: i64,
    pub ledger_entries: u64,
    pub broadcasts: BTreeSet<Txid>,
    /// Writes that are wrong, whatever the order of commits.
    pub contradictions: Vec<String>,
    pub commits: u64,
    /// Whether each batch has carried the manager.
    pub had_manager: Vec<bool>,
    /// Snapshots that the next batch overtakes, each with the version that it may replace. A crash loses them.
    pub compacting: Vec<(Snapshot, (u64, u64))>,
    pub snapshots: u64,
}

#[derive(PartialEq, Eq)]
pub struct Forward {
    /// The incoming and the outgoing channel.
    channels: [[u8; 32]; 2],
    amount_msat: Option<u64>,
    pub fee_msat: Option<u64>,
}

#[derive(Clone, Default)]
struct Monitor {
    full: Vec<u8>,
    /// The commit that wrote it, and its newest update.
    written: (u64, u64),
    updates: Vec<(u64, Vec<u8>)>,
    archived: bool,
}

impl Memory {
    /// Copies what a leader loads, and the rows of the payments.
    pub fn back_up(&self) -> Self {
        Self {
            manager: self.manager.clone(),
            monitors: self.monitors.clone(),
            kv: self.kv.clone(),
            shelves: self.shelves.clone(),
            invoices: Arc::new(self.invoices.back_up()),
            commits: self.commits,
            ..Self::default()
        }
    }

    /// Cuts a monitor's stored encoding in half, and returns what is left.
    pub fn damage(&mut self, key: MonitorKey) -> Vec<u8> {
        let monitor = self.monitors.get_mut(&key).unwrap();
        monitor.full.truncate(monitor.full.len() / 2);
        monitor.full.clone()
    }

    /// Deletes a monitor's row, so that the next leader takes its id for unused.
    pub fn forget(&mut self, key: MonitorKey) {
        self.monitors.remove(&key).unwrap();
    }

    /// The encoding of a monitor that is archived.
    pub fn archived(&self, key: MonitorKey) -> Option<&[u8]> {
        self.monitors.get(&key).filter(|monitor| monitor.archived).map(|monitor| &monitor.full[..])
    }

    pub fn compact(&mut self, snapshot: Snapshot) {
        let written = self.monitors[&snapshot.key].written;
        self.compacting.push((snapshot, written));
    }

    pub fn apply(&mut self, batch: &Batch) {
        self.commits += 1;
        self.had_manager.push(batch.manager.is_some());
        assert!(is_understood(batch), "LDK has written something that holdfast-encoding cannot read");
        if let Some(manager) = &batch.manager {
            self.manager = Some(manager.clone());
        }
        for write in &batch.monitors {
            match write {
                MonitorWrite::Full { key, update_id, bytes } => {
                    let monitor = self.monitors.entry(*key).or_default();
                    (monitor.full, monitor.written) = (bytes.clone(), (self.commits, *update_id));
                    monitor.updates.retain(|(id, _)| id > update_id);
                    // As in Postgres, a new channel takes over the row of an archived one with its id.
                    monitor.archived = false;
                }
                MonitorWrite::Update { key, update_id, bytes } => match self.monitors.get_mut(key) {
                    Some(monitor) => monitor.updates.push((*update_id, bytes.clone())),
                    None => self.contradictions.push("an update of an unknown monitor".into()),
                },
                MonitorWrite::Archive { key } => self.monitors.entry(*key).or_default().archived = true,
            }
        }
        for (Snapshot { key, update_id, fold }, written) in self.compacting.drain(..) {
            if let Some(monitor) = self.monitors.get_mut(&key).filter(|monitor| monitor.written == written) {
                let updates = monitor.updates.iter().filter(|(id, _)| *id <= update_id).cloned().collect();
                let stored = LoadedMonitor { key, full: monitor.full.clone(), updates };
                let Some(Folded { monitor: bytes, moved }) = fold(stored) else { continue };
                if let Some(moved) = moved {
                    let mut histories = self.invoices.histories.lock().unwrap();
                    let history = histories.entry(key).or_default();
                    history.count = history.count.max(moved.numbers.end);
                    history.rows.push(moved);
                }
                (monitor.full, monitor.written) = (bytes, (self.commits, update_id));
                monitor.updates.retain(|(id, _)| *id > update_id);
                self.snapshots += 1;
            }
        }
        for write in &batch.kv {
            let (KvWrite::Put { key, .. } | KvWrite::Remove { key }) = write;
            self.shelves.insert(Shelf::of(key), self.commits);
            match write {
                KvWrite::Put { key, value } => drop(self.kv.insert(key.clone(), value.clone())),
                KvWrite::Remove { key } => drop(self.kv.remove(key)),
            }
        }
        for effect in &batch.effects {
            match effect {
                Effect::Forward { incoming_channel, outgoing_channel, amount_msat, fee_msat, .. } => {
                    let channels = [*incoming_channel, *outgoing_channel];
                    let forward = Forward { channels, amount_msat: *amount_msat, fee_msat: *fee_msat };
                    // The database treats repeated forwards in the same way.
                    let in_satoshi = |amount: Option<u64>| amount.map(|msat| msat / 1000);
                    let same = |other: &Forward| {
                        other.channels == channels && in_satoshi(other.amount_msat) == in_satoshi(*amount_msat)
                    };
                    if fee_msat.is_some() || !self.forwards.iter().any(same) {
                        self.forwards.push(forward);
                    }
                }
                Effect::PaymentPart(part) => drop(self.parts.entry(part.part_id).or_insert_with(|| part.clone())),
                Effect::PaymentKey { key, request, payment_id, kind } => {
                    let row = KeyRow { request: *request, payment_id: *payment_id, kind: *kind };
                    self.invoices.keys.lock().unwrap().insert(key.clone(), row);
                }
                Effect::KeyReleased { key } => _ = self.invoices.keys.lock().unwrap().remove(key),
                Effect::ChannelClosed { channel_id, reason, .. } => {
                    self.close_reasons.entry(*channel_id).or_insert_with(|| reason.clone());
                }
                Effect::Ledger(entry) => {
                    self.wallet_msat += entry.change_msat(&Account::Wallet);
                    self.ledger_entries += 1;
                }
                Effect::Settled(row) => _ = self.invoices.settled.lock().unwrap().insert(row.txid, row.clone()),
                Effect::Recalled(txid) => _ = self.invoices.settled.lock().unwrap().remove(txid),
                Effect::Broadcast { txid, .. } => _ = self.broadcasts.insert(*txid),
                _ => {}
            }
            if let Effect::Payment(change) = effect {
                self.invoices.apply(change);
                let key = (change.payment_id, change.direction == Direction::Outbound);
                match self.payments.get(&key) {
                    Some(PaymentStatus::Pending | PaymentStatus::Held) | None => {
                        self.payments.insert(key, change.status);
                    }
                    Some(before) if *before == change.status => {}
                    Some(before) => {
                        let hash = hex::encode(change.payment_id);
                        self.contradictions
                            .push(format!("payment {hash} was {before:?} and became {:?}", change.status));
                    }
                }
            }
        }
    }

    /// What the database's triggers `book_part` and `book_forward` would add to the channel's account.
    pub fn booked_msat(&self, channel: &ChannelDetails) -> i64 {
        let id = channel.channel_id;
        let mut names = vec![id.to_string()];
        names.extend([channel.short_channel_id, channel.outbound_scid_alias].into_iter().flatten().map(scid::format));
        let (mut gained, mut spent) = (0, 0);
        for part in self.parts.values().filter(|part| part.failure.is_none()) {
            if part.channel.as_ref().is_some_and(|name| names.contains(name)) {
                *(if part.direction == Direction::Inbound { &mut gained } else { &mut spent }) +=
                    part.amount_msat + part.fee_msat;
            }
        }
        for Forward { channels: [incoming, outgoing], amount_msat, fee_msat } in &self.forwards {
            let amount_msat = amount_msat.unwrap_or(0);
            gained += if *incoming == id.0 { amount_msat + fee_msat.unwrap_or(0) } else { 0 };
            spent += if *outgoing == id.0 { amount_msat } else { 0 };
        }
        gained.cast_signed() - spent.cast_signed()
    }

    pub fn load(&self, known: &Versions) -> Loaded {
        let mut loaded = Loaded { manager: self.manager.clone(), ..Loaded::default() };
        loaded.archived = self.monitors.iter().filter(|(_, monitor)| monitor.archived).map(|(key, _)| *key).collect();
        loaded.versions.shelves = self.shelves.iter().map(|(shelf, at)| (shelf.clone(), at.to_string())).collect();
        let is_new = |shelf: Shelf| known.shelves.get(&shelf) != loaded.versions.shelves.get(&shelf);
        loaded.kv = self.kv.clone().into_iter().filter(|(key, _)| is_new(Shelf::of(key))).collect();
        for (key, monitor) in self.monitors.iter().filter(|(_, monitor)| !monitor.archived) {
            let (full, mut updates) = (monitor.written.0.to_string(), monitor.updates.clone());
            let update_id = updates.iter().map(|(id, _)| *id).fold(monitor.written.1, u64::max);
            match known.monitors.get(key).filter(|known| known.full == full) {
                Some(known) => {
                    updates.retain(|(id, _)| *id > known.update_id);
                    loaded.continued.extend((!updates.is_empty()).then_some((*key, updates)));
                }
                None => loaded.monitors.push(LoadedMonitor { key: *key, full: monitor.full.clone(), updates }),
            }
            loaded.versions.monitors.insert(*key, MonitorVersion { full, update_id });
        }
        loaded
    }
}

fn is_understood(batch: &Batch) -> bool {
    let is_read = |write: &MonitorWrite| match write {
        MonitorWrite::Full { bytes, .. } => EncodedMonitor::parse(bytes).is_some_and(|read| {
            read.commitments.offered_htlcs().is_some()
                && read.commitments.incoming_hashes().is_some()
                && read.timed_out_incoming().is_some()
        }),
        MonitorWrite::Update { bytes, .. } => update::is_off_chain(bytes) || !update::changes_commitments(bytes),
        MonitorWrite::Archive { .. } => true,
    };
    batch.manager.iter().all(|bytes| EncodedManager::parse(bytes).is_some()) && batch.monitors.iter().all(is_read)
}
