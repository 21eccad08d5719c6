//! The payments that the node has accepted, and that have not ended.
//!
//! One commit has a payment's [`Record`], its pending row, its key and its token's reservation. One later commit has
//! the final row and the token's charge, and removes the record. In between, whoever leads [drives](super::drive) it.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use hex::FromHex;
use holdfast_commit::{
    kv::BufferedKv,
    queue::{CommitLock, CommitQueue},
    stored,
};
use holdfast_gossip::Router;
use holdfast_lightning::ldk::ChannelManager;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{
    error::Error,
    node::{Word, default_max_fee_msat, v1::FailureReason},
};
use holdfast_requests::{
    calls::outcomes::Outcomes,
    clock::{since_epoch, unix_now},
    gateways::Gateways,
    metrics::NodeMetrics,
};
use lightning::{
    ln::channelmanager::{PaymentId, RecentPaymentDetails, RecipientOnionFields},
    routing::router::{Path, RouteParameters},
    types::payment::PaymentHash,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::{
    budget::{Budget, DEFAULT_RETRY_FOR},
    ended::EndedPayments,
    entry::Entry,
    job::{Job, Transfer},
    probe_results,
    record::{Record, Stage, stored_refusal},
    state::{self, Wait},
};

const NAMESPACE: &str = "accepted-payments";
/// Builds with schema 21 left payments here that waited for their caller to repeat them.
const WITHOUT_REQUEST: &str = "put-off-payments";
const KEYLESS_FAILURE: (&str, &str) = ("signer", "keyless-failure");
const NO_INVOICE: &str = "the payee sent no invoice in time: it may be offline, or a node on the way has dropped onion \
                          messages. Pay again with fewer offers at once, or ask for a BOLT 11 invoice";

#[derive(Debug, thiserror::Error)]
#[error("the record of payment `{0}` does not parse")]
pub struct RecordError(String);

pub struct Accepted {
    pub kv: Arc<BufferedKv>,
    pub queue: Arc<CommitQueue>,
    pub manager: Arc<ChannelManager>,
    pub router: Arc<Router>,
    pub gateways: Arc<Gateways>,
    pub outcomes: Arc<Outcomes>,
    pub ended: Arc<EndedPayments>,
    pub metrics: NodeMetrics,
    pub entries: Mutex<HashMap<[u8; 32], Entry>>,
    /// Tells the driver that an event has made a payment due.
    pub woken: Notify,
    /// Tells the idle driver that a payment will be due.
    pub scheduled: Notify,
}

impl Accepted {
    /// Reads the records of earlier leaders. Call it before LDK's events are handled.
    pub fn inherit(&self, locked: &CommitLock<'_>) -> Result<(), RecordError> {
        let in_ldk: HashSet<_> = self.manager.list_recent_payments().iter().map(id_of).collect();
        for name in self.kv.names(NAMESPACE) {
            let record = self.kv.get(NAMESPACE, &name).and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
            let (id, record) = <[u8; 32]>::from_hex(&name).ok().zip(record).ok_or(RecordError(name))?;
            let mut entry = Entry::inherited(record);
            entry.record.parts.retain(|part| in_ldk.contains(&part.ldk_id));
            if let Job::Send(transfer) = &entry.record.job {
                let paths = entry.record.parts.iter().map(|part| part.path.clone()).collect();
                let (progress, hash) =
                    (hex::decode(&entry.record.progress).unwrap_or_default(), PaymentHash(transfer.hash));
                self.router.pathfinder().resume(PaymentId(id), &progress, hash, paths, unix_now());
            }
            if in_ldk.contains(&id) && entry.record.parts.is_empty() && !entry.record.may_be_paid {
                entry.wait_for(Wait::Ldk);
            }
            self.entries().insert(id, entry);
        }
        for name in self.kv.names(WITHOUT_REQUEST) {
            self.kv.delete(WITHOUT_REQUEST, &name);
            if let Some(id) = <[u8; 32]>::from_hex(&name).ok().filter(|id| !in_ldk.contains(id)) {
                self.fail(locked, id, None, FailureReason::Timeout);
            }
        }
        Ok(())
    }

    /// Lets the driver continue an inherited payment, or drops the record of one that has ended.
    pub(super) fn adopt(&self, locked: &CommitLock<'_>, id: [u8; 32], is_open: bool) {
        match self.get(&id).filter(Entry::is_inherited) {
            Some(entry) if is_open => self.put(locked, id, entry.adopted()),
            Some(_) => drop(self.forget(locked, &id)),
            None => {}
        }
    }

    /// Stores a payment that the next commit accepts.
    pub(super) fn put_new(&self, locked: &CommitLock<'_>, id: [u8; 32], entry: Entry) {
        self.put(locked, id, entry.with_commit(self.queue.next_commit()));
    }

    /// Whether the commit that accepts this payment is not durable yet.
    pub fn is_staged(&self, id: &[u8; 32]) -> bool {
        self.look(id, Entry::commit).is_some_and(|commit| commit > self.queue.commits())
    }

    pub fn get(&self, id: &[u8; 32]) -> Option<Entry> {
        self.look(id, Entry::clone)
    }

    /// Reads a payment without copying it. `read` must not use the table.
    pub(crate) fn look<T>(&self, id: &[u8; 32], read: impl FnOnce(&Entry) -> T) -> Option<T> {
        self.entries().get(id).map(read)
    }

    /// Requests no commit, so that a new record can share that of its first attempt.
    pub fn put(&self, _: &CommitLock<'_>, id: [u8; 32], mut entry: Entry) {
        entry.record.progress = hex::encode(self.router.pathfinder().progress(PaymentId(id)));
        // Cannot fail: a record has no map, and its paths are written as text.
        let (name, bytes) = (hex::encode(id), serde_json::to_vec(&entry.record).expect("a record is valid JSON"));
        if self.kv.get(NAMESPACE, &name).as_ref() != Some(&bytes) {
            self.kv.stage(NAMESPACE, &name, bytes);
        }
        let is_scheduled = entry.due().is_some();
        self.entries().insert(id, entry);
        if is_scheduled {
            self.scheduled.notify_one();
        }
    }

    /// Makes the token's budget hold all of a payment but `spare_msat`.
    pub(super) fn set_spare(&self, record: &mut Record, spare_msat: u64) -> Result<(), Error> {
        if spare_msat != record.spare_msat
            && let (Some(token), Some(key)) = (&record.token, &record.key)
        {
            let msat = record.amount_msat + record.budget.max_fee_msat - spare_msat;
            self.gateways.resize(token, &reservation(key), msat)?;
        }
        record.spare_msat = spare_msat;
        Ok(())
    }

    /// Waits until a payment needs a step, now or later. Most need none after the first.
    pub(super) async fn any_scheduled(&self) {
        let any = || self.entries().values().any(|entry| entry.is_inherited() || entry.due().is_some());
        while !any() {
            self.scheduled.notified().await;
        }
    }

    /// The payments that need a step, oldest first.
    pub fn due(&self, now: Instant) -> Vec<[u8; 32]> {
        let entries = self.entries();
        let due = entries.iter().filter(|(_, entry)| entry.is_inherited() || entry.due().is_some_and(|due| due <= now));
        let mut due: Vec<_> = due.map(|(id, entry)| (entry.record.since, *id)).collect();
        due.sort_unstable();
        due.into_iter().map(|(_, id)| id).collect()
    }

    pub(super) fn accepted_hashes(&self) -> HashSet<[u8; 32]> {
        self.entries().iter().filter_map(|(id, it)| it.record.hash(*id)).collect()
    }

    /// Returns when the oldest pending payment began, in Unix time. An accepted loss erases these times.
    pub fn oldest_s(&self) -> Option<u64> {
        self.entries().values().map(|it| it.record.since.as_secs()).filter(|since_s| *since_s > 0).min()
    }

    pub(super) fn records(&self) -> Vec<([u8; 32], Record)> {
        self.entries().iter().map(|(id, it)| (*id, it.record.clone())).collect()
    }

    /// Returns the highest [`Record::attempt`] that has failed without an idempotency key.
    pub(super) fn newest_keyless_failure(&self) -> Result<u64, stored::Damaged> {
        Ok(stored::read(&self.kv, KEYLESS_FAILURE.0, KEYLESS_FAILURE.1, stored::be_u64)?.unwrap_or(0))
    }

    pub(super) fn asks_for_invoice(&self, of: &str) -> bool {
        self.entries().values().any(|it| matches!(&it.record.job, Job::RequestInvoice { offer, .. } if offer == of))
    }

    /// LDK knows a payment until its last HTLC is gone, whatever its outcome.
    pub(crate) fn is_in_ldk(&self, id: &[u8; 32]) -> bool {
        self.manager.list_recent_payments().iter().any(|payment| id_of(payment) == *id)
    }

    /// Makes the invoice of an offer or a refund the payment's job. The signers have approved its hash.
    pub fn invoiced(&self, locked: &CommitLock<'_>, id: [u8; 32], hash: [u8; 32], route: &RouteParameters) {
        let job = Job::Send(Transfer::new(hash, &RecipientOnionFields::spontaneous_empty(), route));
        let (stage, amount_msat) = (Stage::Approved, route.final_value_msat);
        let entry = match self.get(&id) {
            Some(mut entry) => {
                entry.record = Record { job, stage, amount_msat, since: since_epoch(), ..entry.record };
                entry
            }
            // Version 0.3 has asked for the invoice.
            None => {
                let max_fee_msat = route.max_total_routing_fee_msat.unwrap_or(default_max_fee_msat(amount_msat));
                Entry::new(Record::new(job, stage, amount_msat, Budget { max_fee_msat, timeout: DEFAULT_RETRY_FOR }))
            }
        };
        self.wake(locked, id, entry);
    }

    /// Notes why the signers have refused the invoice of an offer or a refund. LDK's failure will not say it.
    pub(crate) fn invoice_refused(&self, locked: &CommitLock<'_>, id: [u8; 32], error: &Error) {
        let awaits_invoice = |entry: &Entry| matches!(entry.record.job, Job::RequestInvoice { .. } | Job::AwaitInvoice);
        if let Some(mut entry) = self.get(&id).filter(awaits_invoice) {
            entry.record.refusal = stored_refusal(error);
            self.put(locked, id, entry);
        }
    }

    /// Notes the failure of an HTLC. After a restart, LDK can report one again that the record no longer has.
    pub(crate) fn part_failed(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        ldk_id: PaymentId,
        path: &Path,
        is_rejected: bool,
    ) {
        let Some(mut entry) = self.get(&id) else { return };
        if let Some(at) = entry.record.parts.iter().position(|part| part.ldk_id == ldk_id.0 && part.path == *path) {
            entry.record.parts.remove(at);
            if is_rejected {
                entry.record.failure = Some(FailureReason::Rejected.word());
            }
            self.wake(locked, id, entry);
        }
    }

    /// LDK has no HTLC left under one of the payment's ids.
    pub(crate) fn all_failed(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        ldk_id: PaymentId,
        hash: Option<[u8; 32]>,
        failure: FailureReason,
    ) {
        let Some(mut entry) = self.get(&id) else {
            if ldk_id.0 == id {
                self.fail(locked, id, hash, failure);
            }
            return;
        };
        let record = &mut entry.record;
        // After a restart, LDK can report the failure of an earlier attempt again.
        let is_known = ldk_id.0 == id || record.parts.iter().any(|part| part.ldk_id == ldk_id.0);
        if !is_known || record.stage != Stage::Begun || self.is_in_ldk(&ldk_id.0) {
            return;
        }
        match state::note_ldk_failure(record, ldk_id, failure) {
            Some(reason) if ldk_id.0 == id && !self.gateways.restore.is_listening() => {
                self.fail(locked, id, hash, reason)
            }
            _ => self.wake(locked, id, entry),
        }
    }

    /// Returns the payment whose part the probe has tried out, if any.
    pub(crate) fn probe_ended(&self, locked: &CommitLock<'_>, probe: PaymentId, has_failed: bool) -> Option<[u8; 32]> {
        let id = self.entries().iter().find(|(_, entry)| entry.record.probe == Some(probe.0)).map(|(id, _)| *id)?;
        let mut entry = self.get(&id)?;
        if has_failed {
            entry.record.stage = Stage::Begun;
        }
        self.wake(locked, id, entry);
        Some(id)
    }

    fn wake(&self, locked: &CommitLock<'_>, id: [u8; 32], entry: Entry) {
        self.put(locked, id, entry.due_now());
        self.woken.notify_one();
    }

    /// Ends a payment of which LDK has no HTLC, unless lost commits may have paid it.
    pub fn fail(&self, locked: &CommitLock<'_>, id: [u8; 32], hash: Option<[u8; 32]>, reason: FailureReason) {
        self.fail_with(locked, id, hash, reason, None);
    }

    pub(crate) fn fail_with(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        hash: Option<[u8; 32]>,
        reason: FailureReason,
        error: Option<&Error>,
    ) {
        if let Some(entry) = self.get(&id)
            && state::may_be_paid(&entry.record, self.gateways.restore.may_be_behind())
        {
            tracing::warn!(payment_id = hex::encode(id), "a payment stays pending: the database has lost its outcome");
            return self.put(locked, id, entry.due_now());
        }
        tracing::info!(payment_id = hex::encode(id), reason = reason.word(), "a payment failed");
        self.metrics.failed();
        self.gateways.note_failure(id);
        let mut obstacle = error.and_then(stored_refusal);
        if let Some(entry) = self.get(&id) {
            self.note_failed_job(id, &entry.record, reason);
            let newest = || self.newest_keyless_failure().inspect_err(stored::Damaged::log).unwrap_or(0);
            if entry.record.key.is_none() && entry.record.attempt > newest() {
                self.kv.stage(KEYLESS_FAILURE.0, KEYLESS_FAILURE.1, entry.record.attempt.to_be_bytes().to_vec());
            }
            obstacle = obstacle.or(entry.record.refusal);
            if reason == FailureReason::NoInvoice && matches!(entry.record.job, Job::RequestInvoice { .. }) {
                obstacle.get_or_insert_with(|| serde_json::Value::from(NO_INVOICE).to_string());
            }
        }
        // The store keeps the kind with which the payment began.
        let row = PaymentChange::new(id, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Failed);
        self.end(locked, PaymentChange { payment_hash: hash, failure: Some(reason.word()), obstacle, ..row });
    }

    /// Writes the final row of a payment. One that an earlier release has begun has no record.
    pub fn end(&self, locked: &CommitLock<'_>, mut row: PaymentChange) {
        let (id, mut hash) = (row.payment_id, row.payment_hash);
        if let Some(entry) = self.entries().get(&id).filter(|_| row.status == PaymentStatus::Succeeded) {
            entry.arrived.get_or_init(|| entry.record.parts.iter().map(|part| part.path.clone()).collect());
        }
        self.end_shares(locked, id, row.status);
        let obstacle = self.router.pathfinder().finish(PaymentId(id)).filter(|_| row.status == PaymentStatus::Failed);
        row.obstacle = row.obstacle.take().or_else(|| serde_json::to_string(&obstacle?).ok());
        if let Some(Record { job, amount_msat, budget, token, key, probe, .. }) = self.forget(locked, &id) {
            if let Some(probe) = probe {
                self.ended.add(probe_results::payment_hash(&PaymentId(probe)).0, None);
            }
            let cost_msat = match row.status {
                PaymentStatus::Succeeded => amount_msat + row.fee_msat.unwrap_or(budget.max_fee_msat),
                _ => 0,
            };
            self.gateways.charge(token.as_deref(), &reservation(&key.unwrap_or_default()), cost_msat);
            if let Job::Send(transfer) = job {
                hash = Some(transfer.hash);
            }
        }
        if let Some(hash) = hash {
            self.ended.add(hash, row.preimage);
            if row.preimage.is_none() {
                self.ended.has_failed(hash);
            }
        }
        match row.status {
            // The peer's `commitment_signed` follows the preimage.
            PaymentStatus::Succeeded => self.queue.effect_soon(Effect::Payment(row)),
            _ => self.queue.effect(Effect::Payment(row)),
        }
        self.outcomes.notify(locked, &id, &self.queue);
    }

    pub fn forget(&self, _: &CommitLock<'_>, id: &[u8; 32]) -> Option<Record> {
        self.kv.stage_delete(NAMESPACE, &hex::encode(id));
        self.entries().remove(id).map(|entry| entry.record)
    }

    /// Lets no payment begin another round. Commits that the database has lost may have paid it, or have failed it.
    ///
    /// Only an HTLC in a channel that has not moved on proves that its payment was still open, and will bring its outcome.
    pub fn expire_all(&self, locked: &CommitLock<'_>) {
        let mut channels = self.manager.list_channels();
        channels.retain(|channel| !self.gateways.restore.has_moved_on(&channel.channel_id));
        let htlcs = channels.iter().flat_map(|channel| &channel.pending_outbound_htlcs);
        // An HTLC without an id is in no commitment yet.
        let open: HashSet<_> = htlcs.filter(|htlc| htlc.htlc_id.is_some()).map(|htlc| htlc.payment_hash.0).collect();
        let entries = self.entries().clone();
        for (id, mut entry) in entries {
            let hash = if let Job::Send(transfer) = &entry.record.job { transfer.hash } else { id };
            entry.record.may_be_paid |= !open.contains(&hash);
            if entry.record.may_be_paid {
                entry = entry.due_now();
            }
            entry.record.since = Duration::ZERO;
            self.put(locked, id, entry);
        }
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<[u8; 32], Entry>> {
        self.entries.lock()
    }
}

/// The name of a payment in its token's budget.
pub fn reservation(key: &str) -> String {
    format!("payment {key}")
}

fn id_of(payment: &RecentPaymentDetails) -> [u8; 32] {
    use RecentPaymentDetails::{Abandoned, AwaitingInvoice, Fulfilled, Pending};
    match payment {
        AwaitingInvoice { payment_id }
        | Pending { payment_id, .. }
        | Fulfilled { payment_id, .. }
        | Abandoned { payment_id, .. } => payment_id.0,
    }
}
