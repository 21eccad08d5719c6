//! Reads the channel monitors, and keeps a standby's copies of them current.
//!
//! A copy is its monitor's last full encoding with the later updates, and sees no block. So it is the same whether it was
//! read at once or bit by bit. An update for which LDK might sign or broadcast waits for the takeover, as do all after it.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    ops::Deref,
    thread,
};

use bitcoin::{BlockHash, Transaction};
use holdfast_commit::{checkpoints, persister::Stored};
use holdfast_encoding::{EncodedMonitor, update};
use holdfast_gossip::logger::TracingLogger;
use holdfast_lightning::channels::backup::KeysIdRecorder;
use holdfast_model::{Loaded, LoadedMonitor, MonitorKey};
use lightning::{
    chain::{
        chaininterface::{BroadcasterInterface, ConfirmationTarget, FeeEstimator},
        channelmonitor::{Balance, ChannelMonitor, ChannelMonitorUpdate},
    },
    ln::types::ChannelId,
    sign::{EntropySource, SignerProvider, ecdsa::EcdsaChannelSigner},
    util::{
        logger::Logger,
        ser::{Readable, ReadableArgs},
    },
};
use parking_lot::Mutex;

use super::{load::LoadError, unreadable::Unreadable};

/// A monitor as of its last commit.
pub struct ReadMonitor<S: EcdsaChannelSigner> {
    pub monitor: ChannelMonitor<S>,
    pub keys_id: [u8; 32],
    pub(super) stored: Stored,
    /// The block that its full encoding had reached.
    pub(super) height: u32,
    /// The updates that it has not got yet.
    waiting: VecDeque<(u64, Vec<u8>)>,
}

/// The copies of all monitors. A damaged one is an error only for a takeover.
pub struct WarmMonitors<S: EcdsaChannelSigner>(BTreeMap<MonitorKey, Result<ReadMonitor<S>, LoadError>>);

impl<S: EcdsaChannelSigner> Default for WarmMonitors<S> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// Less work than this is not worth another thread.
const FEW: usize = 32;

impl<S: EcdsaChannelSigner + Send> WarmMonitors<S> {
    /// Takes the monitors out of `loaded`, and drops the versions of damaged ones, so that they are loaded again. It only
    /// derives channel signers from `keys`, and uses none.
    pub fn follow<K>(&mut self, loaded: &mut Loaded, keys: &K)
    where
        K: SignerProvider<EcdsaSigner = S> + EntropySource + Sync,
    {
        self.0.retain(|key, _| loaded.versions.monitors.contains_key(key));
        let mut work = Vec::new();
        for (key, updates) in mem::take(&mut loaded.continued) {
            if let Some(Ok(mut read)) = self.0.remove(&key) {
                read.waiting.extend(updates);
                work.push((key, Work::Continue(Box::new(read))));
            }
        }
        // The last one is begun first.
        loaded.monitors.sort_by_key(|stored| stored.full.len());
        for stored in mem::take(&mut loaded.monitors) {
            // Before the new copy takes as much memory again.
            self.0.remove(&stored.key);
            work.push((stored.key, Work::Read(stored)));
        }
        self.0.extend(on_all_cores(work, |(key, work)| (key, work.carry_out(keys))));
        loaded.versions.monitors.retain(|key, _| self.0.get(key).is_some_and(Result::is_ok));
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &MonitorKey> {
        self.0.keys()
    }

    /// Why a takeover could not read one of them.
    pub fn damage(&self) -> Option<&LoadError> {
        self.0.values().find_map(|read| read.as_ref().err())
    }

    /// Applies the updates that have waited for the takeover. The channel signers must work by now.
    pub fn take_over<B, F, L>(self, broadcaster: &B, fees: &F, logger: &L) -> (Vec<ReadMonitor<S>>, Vec<Unreadable>)
    where
        B: Deref<Target: BroadcasterInterface>,
        F: Deref<Target: FeeEstimator>,
        L: Deref<Target: Logger>,
    {
        // Each takes kilobytes, so a growing list would copy and erase megabytes.
        let mut all = Vec::with_capacity(self.0.len());
        let mut unreadable = Vec::new();
        for (key, read) in self.0 {
            match read.and_then(|read| read.update(|_| true, broadcaster, fees, logger)) {
                Ok(read) => all.push(read),
                Err(cause) => unreadable.push(Unreadable { channel: ChannelId(key.0), cause }),
            }
        }
        (all, unreadable)
    }
}

enum Work<S: EcdsaChannelSigner> {
    Read(LoadedMonitor),
    Continue(Box<ReadMonitor<S>>),
}

impl<S: EcdsaChannelSigner> Work<S> {
    fn carry_out<K>(self, keys: &K) -> Result<ReadMonitor<S>, LoadError>
    where
        K: SignerProvider<EcdsaSigner = S> + EntropySource,
    {
        let read = match self {
            Self::Read(stored) => ReadMonitor::read(stored, keys)?,
            Self::Continue(read) => *read,
        };
        // Once a block has closed the channel, a preimage leads to a claim.
        let is_open = |balance: &Balance| matches!(balance, Balance::ClaimableOnChannelClose { .. });
        if read.waiting.is_empty() || !read.monitor.get_claimable_balances().iter().any(is_open) {
            return Ok(read);
        }
        read.update(update::is_off_chain, &&NoTerm, &&NoTerm, &&TracingLogger)
    }
}

impl<S: EcdsaChannelSigner> ReadMonitor<S> {
    fn read<K>(LoadedMonitor { key, full, updates }: LoadedMonitor, keys: &K) -> Result<Self, LoadError>
    where
        K: SignerProvider<EcdsaSigner = S> + EntropySource,
    {
        let (channel, signers) = (|| hex::encode(key.0), KeysIdRecorder::new(keys));
        let (_, monitor) = <(BlockHash, ChannelMonitor<S>)>::read(&mut full.as_slice(), (keys, &signers))
            .map_err(|error| LoadError::Monitor { channel: channel(), error })?;
        let Some(keys_id) = signers.last().filter(|_| monitor.channel_id().0 == key.0) else {
            return Err(LoadError::Key { channel: channel() });
        };
        let (encoded, height) = (EncodedMonitor::parse(&full), monitor.current_best_block().height);
        let is_open = encoded.as_ref().is_some_and(EncodedMonitor::has_seen_funding) && checkpoints::is_open(&monitor);
        let stored = Stored { whole_bytes: full.len(), updates: 0, open_at: is_open.then_some(height) };
        Ok(Self { monitor, keys_id, stored, height, waiting: updates.into() })
    }

    /// Applies the waiting updates, as long as they are `wanted`.
    fn update<B, F, L>(
        mut self,
        wanted: fn(&[u8]) -> bool,
        broadcaster: &B,
        fees: &F,
        log: &L,
    ) -> Result<Self, LoadError>
    where
        B: Deref<Target: BroadcasterInterface>,
        F: Deref<Target: FeeEstimator>,
        L: Deref<Target: Logger>,
    {
        while self.waiting.front().is_some_and(|(_, bytes)| wanted(bytes))
            && let Some((id, bytes)) = self.waiting.pop_front()
        {
            let channel = || self.monitor.channel_id().to_string();
            let update = ChannelMonitorUpdate::read(&mut bytes.as_slice())
                .map_err(|error| LoadError::Monitor { channel: channel(), error })?;
            self.stored.updates = self.stored.updates.saturating_add(1);
            let latest = self.monitor.get_latest_update_id();
            if id <= latest {
                // The full encoding already contains it.
                continue;
            }
            // A gap would mean that the store has lost a write.
            if update.update_id != id || id != latest + 1 {
                return Err(LoadError::Update { channel: channel(), update: id });
            }
            // A monitor whose channel is closing reports an error for a new commitment, and applies it all the same.
            if self.monitor.update_monitor(&update, broadcaster, fees, log).is_err() {
                tracing::info!(channel = channel(), update = id, "replayed an update that came after the close");
            }
        }
        Ok(self)
    }
}

/// What a standby has in place of a broadcaster and of fee estimates.
struct NoTerm;

impl BroadcasterInterface for NoTerm {
    fn broadcast_transactions(&self, _: &[&Transaction]) {
        unreachable!("an update that is off chain broadcasts nothing")
    }
}

impl FeeEstimator for NoTerm {
    fn get_est_sat_per_1000_weight(&self, _: ConfirmationTarget) -> u32 {
        unreachable!("an update that is off chain builds no transaction")
    }
}

/// The results come in any order.
fn on_all_cores<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let helpers = if items.len() < FEW { 0 } else { thread::available_parallelism().map_or(0, |all| all.get() - 1) };
    let items = Mutex::new(items);
    let next = || items.lock().pop();
    let share = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    thread::scope(|scope| {
        let helpers: Vec<_> = (0..helpers).map(|_| scope.spawn(share)).collect();
        let mut all = share();
        for helper in helpers {
            all.extend(helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        all
    })
}
