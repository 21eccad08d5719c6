//! Follows each payment that we have claimed until its payer can no longer take it back. Only then has it succeeded.
//!
//! LDK reports a claim as soon as its preimage is durable. But if the peer is away, and we are off until the HTLC expires,
//! the payer gets the money back on chain. So the claim only adds the preimage to the payment's row, which stays pending or
//! held. Each channel then *collects* its parts by removing their HTLCs, or [the chain decides](super::timeouts).
//!
//! | parts that the payer has timed out | the payment | its record here |
//! |---|---|---|
//! | none | succeeds | is removed |
//! | all | fails | stays |
//! | some | stays as it is, and the doctor names it | stays |
//!
//! After a restart, LDK reports each payment again whose preimage a channel monitor still holds, however old it is. A
//! record is committed with its claim, so a report without one is of a payment that has succeeded, or that 0.9 has claimed.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bitcoin::BlockHash;
use hex::FromHex;
use holdfast_commit::{
    kv::BufferedKv,
    queue::{CommitLock, CommitQueue},
    stored,
};
use holdfast_lightning::ldk::ChainMonitor;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::node::{Word, v1::FailureReason};
use holdfast_requests::{
    calls::outcomes::{Outcomes, inbound_id},
    quarantine::{Quarantine, Suspect, trail::blame},
    restore::Restore,
};
use lightning::{events::ClaimedHTLC, ln::types::ChannelId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{arrivals::Arrivals, holds::Holds, timeouts::Timeouts};

/// The store reads its names too, to list the invoices that have not expired.
const NAMESPACE: &str = "inbound-claims";
/// A connected peer removes a claimed HTLC within one round trip. Lookups wait this long after the claim.
const USUAL_DELAY: Duration = Duration::from_secs(3);

pub struct Claims {
    parts: ClaimParts,
    /// Each claim is `None` until LDK has reported it. The holder of this mutex may wait for a channel monitor.
    records: Mutex<BTreeMap<[u8; 32], Option<Claim>>>,
    /// When this leader began to wait for each undecided claim. The holder of this mutex waits for nothing.
    waiting_since: Mutex<HashMap<[u8; 32], Instant>>,
}

pub(crate) struct ClaimParts {
    pub queue: Arc<CommitQueue>,
    pub kv: Arc<BufferedKv>,
    pub monitors: Arc<ChainMonitor>,
    pub restore: Arc<Restore>,
    pub quarantine: Arc<Quarantine>,
    pub outcomes: Arc<Outcomes>,
    pub arrivals: Arc<Arrivals>,
    pub holds: Arc<Holds>,
}

#[derive(Serialize, Deserialize)]
struct Claim {
    #[serde(with = "StoredKind")]
    kind: PaymentKind,
    amount_msat: u64,
    shares: Vec<Share>,
}

/// The parts of a payment that came through one channel.
#[derive(Serialize, Deserialize)]
struct Share {
    channel: [u8; 32],
    parts: usize,
    /// How many of the parts the payer has timed out. `None` while that can change.
    returned: Option<usize>,
    /// The block at which the chain was last asked.
    #[serde(skip)]
    asked_at: Option<BlockHash>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "PaymentKind", rename_all = "lowercase")]
enum StoredKind {
    Bolt11,
    Keysend,
    Offer,
    Refund,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Undecided,
    Collected,
    PartlyCollected,
    Returned,
}

impl Claims {
    pub(crate) fn load(parts: ClaimParts) -> Self {
        let read = |name: String| {
            // LDK's next report replaces a damaged record.
            let claim = stored::read_or_assume(&parts.kv, NAMESPACE, &name, stored::json::<Option<Claim>>, None)?;
            Some((<[u8; 32]>::from_hex(&name).ok()?, claim))
        };
        let records: BTreeMap<_, _> = parts.kv.names(NAMESPACE).into_iter().filter_map(read).collect();
        let may_be_decided = |share: &Share| share.returned.is_none() && parts.has_monitor(share);
        let waiting_since = records
            .iter()
            .filter(|(_, claim)| claim.as_ref().is_some_and(|claim| claim.shares.iter().any(may_be_decided)))
            .map(|(hash, _)| (*hash, Instant::now()))
            .collect();
        Self { parts, records: Mutex::new(records), waiting_since: Mutex::new(waiting_since) }
    }

    /// Notes a claim. Make it under the same lock.
    pub(super) fn add(&self, _: &CommitLock<'_>, hash: [u8; 32]) {
        lock(&self.records).insert(hash, None);
        lock(&self.waiting_since).insert(hash, Instant::now());
        self.store(hash, None);
    }

    /// Whether the node has claimed a payment with this hash that has not succeeded.
    pub(super) fn contains(&self, _: &CommitLock<'_>, hash: &[u8; 32]) -> bool {
        lock(&self.records).contains_key(hash)
    }

    /// Takes LDK's report of a claim, with the row that the payment gets if it succeeds. Returns whether it is the first.
    pub(crate) fn reported(&self, locked: &CommitLock<'_>, success: PaymentChange, htlcs: &[ClaimedHTLC]) -> bool {
        let hash = success.payment_id;
        let mut records = lock(&self.records);
        let Some(record) = records.get_mut(&hash) else {
            self.succeed(locked, success);
            return false;
        };
        if record.is_some() {
            return false;
        }
        *record = Some(Claim::new(&success, htlcs));
        self.store(hash, record.as_ref());
        lock(&self.waiting_since).entry(hash).or_insert_with(Instant::now);
        true
    }

    /// Ends the payments that their channels or the chain have decided. Call it after each pass over LDK's events.
    pub fn follow(&self, locked: &CommitLock<'_>) {
        let mut timeouts = HashMap::new();
        lock(&self.records).retain(|hash, claim| {
            let Some(claim) = claim else { return true };
            // If its end crashes each leader, the quarantine must be able to name it and to hold it back (P9).
            let suspect = Suspect::Payment(*hash);
            if self.parts.quarantine.holds(&suspect) {
                return true;
            }
            let mut has_changed = false;
            for share in claim.shares.iter_mut().filter(|share| share.returned.is_none()) {
                share.returned = self.returned_parts(hash, share, &mut timeouts);
                has_changed |= share.returned.is_some();
            }
            if has_changed {
                blame(suspect, || self.conclude(locked, *hash, claim));
            }
            claim.outcome() != Outcome::Collected
        });
    }

    /// Lets an undecided payment succeed if the signers have a receipt for its whole amount.
    pub(super) fn saw_receipt(&self, locked: &CommitLock<'_>, hash: [u8; 32], amount_msat: u64) {
        let mut records = lock(&self.records);
        if let Some(Some(claim)) = records.get_mut(&hash)
            && claim.outcome() == Outcome::Undecided
            && claim.amount_msat <= amount_msat
        {
            claim.shares.iter_mut().for_each(|share| share.returned = Some(0));
            self.conclude(locked, hash, claim);
            records.remove(&hash);
        }
    }

    /// Returns the claims that only a receipt can decide, because their channel has moved on in lost commits. Blocks.
    pub(super) fn in_lost_channels(&self) -> Vec<[u8; 32]> {
        let is_lost =
            |share: &Share| share.returned.is_none() && self.parts.restore.has_moved_on(&ChannelId(share.channel));
        let records = lock(&self.records);
        let lost = records.iter().filter(|(_, claim)| claim.as_ref().is_some_and(|it| it.shares.iter().any(is_lost)));
        lost.map(|(hash, _)| *hash).collect()
    }

    /// Returns the hash and the amount of each partly collected payment, until the channels that have returned its parts
    /// are archived. That takes about four weeks. Blocks.
    pub fn partly_collected(&self) -> Vec<([u8; 32], u64)> {
        let is_recent = |share: &Share| share.returned != Some(0) && self.parts.has_monitor(share);
        let records = lock(&self.records);
        let claims = records.iter().filter_map(|(hash, claim)| Some((*hash, claim.as_ref()?)));
        claims
            .filter(|(_, claim)| claim.outcome() == Outcome::PartlyCollected && claim.shares.iter().any(is_recent))
            .map(|(hash, claim)| (hash, claim.amount_msat))
            .collect()
    }

    /// Returns how many claims have been undecided for longer than usual.
    pub fn overdue_count(&self) -> usize {
        lock(&self.waiting_since).values().filter(|since| since.elapsed() > USUAL_DELAY).count()
    }

    /// Waits until a claim of this hash is decided, unless it is overdue.
    pub(super) async fn await_decision(&self, hash: &[u8; 32]) {
        let since = || lock(&self.waiting_since).get(hash).copied();
        if since().is_none() {
            return;
        }
        let mut decided = self.parts.outcomes.watch(inbound_id(*hash));
        // The decision may have come before the watch.
        if let Some(since) = since() {
            let _ = timeout_at(since + USUAL_DELAY, decided.changed()).await;
        }
    }

    /// Returns how many parts of a share the payer has timed out, once that is final. `timeouts` has what this pass has
    /// read of closed channels.
    fn returned_parts(
        &self,
        hash: &[u8; 32],
        share: &mut Share,
        timeouts: &mut HashMap<ChannelId, Option<Timeouts>>,
    ) -> Option<usize> {
        let ClaimParts { queue, monitors, restore, .. } = &self.parts;
        let channel = ChannelId(share.channel);
        let monitor = monitors.get_monitor(channel).ok()?;
        if queue.incoming.has_removed(&*monitor, hash) {
            return Some(0);
        }
        let block = monitor.current_best_block().block_hash;
        // An old monitor misreads the chain: lost commits may have collected the parts.
        if share.asked_at == Some(block) || restore.may_be_behind() || restore.has_moved_on(&channel) {
            return None;
        }
        share.asked_at = Some(block);
        let timeouts = timeouts.entry(channel).or_insert_with(|| Timeouts::read(&*monitor));
        Some(timeouts.as_ref()?.count(hash)?.min(share.parts))
    }

    /// Stores a claim that has changed, and ends its payment if that is decided.
    fn conclude(&self, locked: &CommitLock<'_>, hash: [u8; 32], claim: &Claim) {
        let amount_msat = claim.amount_msat;
        let row = |status| PaymentChange {
            amount_msat: Some(amount_msat),
            ..PaymentChange::of_hash(hash, Direction::Inbound, claim.kind, status)
        };
        match claim.outcome() {
            Outcome::Undecided => return self.store(hash, Some(claim)),
            Outcome::Collected => {
                self.parts.kv.stage_delete(NAMESPACE, &hex::encode(hash));
                self.succeed(locked, row(PaymentStatus::Succeeded));
            }
            Outcome::PartlyCollected => {
                tracing::warn!(
                    payment_hash = hex::encode(hash),
                    amount_msat,
                    "a payer has taken back a part of a payment"
                );
                self.store(hash, Some(claim));
                lock(&self.waiting_since).remove(&hash);
            }
            Outcome::Returned => {
                tracing::warn!(
                    payment_hash = hex::encode(hash),
                    amount_msat,
                    "a payer has taken back a claimed payment"
                );
                self.store(hash, Some(claim));
                self.parts.holds.returned(hash);
                let failure = Some(FailureReason::Timeout.word());
                self.end(locked, PaymentChange { failure, ..row(PaymentStatus::Failed) });
            }
        }
        self.parts.queue.wake();
    }

    fn succeed(&self, locked: &CommitLock<'_>, success: PaymentChange) {
        let preimage = self.parts.holds.claimed(success.payment_id).map(|preimage| preimage.0).or(success.preimage);
        self.end(locked, PaymentChange { preimage, ..success });
    }

    fn end(&self, locked: &CommitLock<'_>, row: PaymentChange) {
        let ClaimParts { queue, outcomes, arrivals, .. } = &self.parts;
        let hash = row.payment_id;
        // First, because a lookup that no longer waits here goes on to wait for this commit.
        arrivals.end(locked, hash);
        queue.effect_soon(Effect::Payment(row));
        lock(&self.waiting_since).remove(&hash);
        outcomes.notify(locked, &inbound_id(hash), queue);
    }

    fn store(&self, hash: [u8; 32], claim: Option<&Claim>) {
        match serde_json::to_vec(&claim) {
            Ok(bytes) => self.parts.kv.stage(NAMESPACE, &hex::encode(hash), bytes),
            Err(error) => tracing::error!(%error, "cannot encode the claim of a payment"),
        }
    }
}

impl ClaimParts {
    fn has_monitor(&self, share: &Share) -> bool {
        self.monitors.get_monitor(ChannelId(share.channel)).is_ok()
    }
}

impl Claim {
    fn new(success: &PaymentChange, htlcs: &[ClaimedHTLC]) -> Self {
        let mut parts = BTreeMap::<[u8; 32], usize>::new();
        for htlc in htlcs {
            *parts.entry(htlc.channel_id.0).or_default() += 1;
        }
        let shares = parts.into_iter().map(|(channel, parts)| Share { channel, parts, returned: None, asked_at: None });
        Self { kind: success.kind, amount_msat: success.amount_msat.unwrap_or(0), shares: shares.collect() }
    }

    fn outcome(&self) -> Outcome {
        let parts: usize = self.shares.iter().map(|share| share.parts).sum();
        match self.shares.iter().map(|share| share.returned).sum::<Option<usize>>() {
            None => Outcome::Undecided,
            Some(0) => Outcome::Collected,
            Some(returned) if returned < parts => Outcome::PartlyCollected,
            Some(_) => Outcome::Returned,
        }
    }
}

fn lock<T>(map: &Mutex<T>) -> MutexGuard<'_, T> {
    map.lock()
}
