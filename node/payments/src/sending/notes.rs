//! Leaves a note of each payment in the signers' journal, and restores its row and its key if the database
//! [loses](holdfast_requests::restore) them.
//!
//! The note travels with the request for approval, so no HTLC leaves without one. A restored payment is an ordinary row:
//! lookups, lists, scopes and repetitions need to know nothing about the loss. It has succeeded if the journal has its
//! preimage, and otherwise [waits for its outcome](super::lost).
//!
//! Fees return while the signers have the order, which is at least a day. Altogether, a restore brings back this:
//!
//! | lost | what comes back |
//! |---|---|
//! | the outcome of a payment or refund | the outcome that the signers know |
//! | a whole payment, or a retry | the payment, under a new index, with its key, scope and outcome |
//! | an internal payment | the same, and its invoice is settled. A crash can lose this record: then repeat the payment |
//! | a withdrawal | on repetition, its transaction, or a replacement |
//! | the payment of your invoice | the settlement, under a new index, until 15 days after the payment and the invoice's expiry |
//! | that invoice too, or a keysend to you | a keysend with the label `owner-lost`, without preimage or scope |
//! | an address | the address and its deposits, with that label and no scope |
//! | newer states of a held payment's channel | nothing. You cannot settle it, because it may have gone back |

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_commit::queue::CommitLock;
use holdfast_model::{Direction, Effect, PaymentChange, PaymentKind, PaymentStatus, ReadError};
use holdfast_proto::{
    error::Error,
    node::{Word, v1::FailureReason},
    signer::v1::{NoteKind, OrderState, PaymentNote},
};
use holdfast_requests::calls::idempotency::Key;
use lightning::{
    ln::channelmanager::PaymentId,
    offers::invoice::Bolt12Invoice,
    types::payment::{PaymentHash, PaymentPreimage},
};
use tokio::{task::block_in_place, time::timeout};

use super::{
    Sending,
    begin::Outgoing,
    budget::Budget,
    entry::Entry,
    job::{Job, Transfer},
    lost::is_short,
    record::{Record, Stage},
};

/// How long the answer to an internal payment waits for its note. It must not depend on the signers.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Record {
    pub(super) fn note(&self, id: [u8; 32], transfer: &Transfer) -> PaymentNote {
        self.note_as(id, if transfer.is_keysend() { NoteKind::Keysend } else { NoteKind::Bolt11 })
    }

    /// The signers add the hash that they approve.
    fn note_as(&self, id: [u8; 32], kind: NoteKind) -> PaymentNote {
        PaymentNote {
            kind: kind.into(),
            payment_id: id.to_vec(),
            attempt: self.attempt,
            amount_msat: self.amount_msat,
            idempotency_key: self.key.clone().unwrap_or_default(),
            request: hex::decode(&self.request).unwrap_or_default(),
            ..Default::default()
        }
    }
}

/// Returns the note for an invoice that the payee of an offer or a refund has sent.
pub(crate) fn of_invoice(id: [u8; 32], record: Option<&Record>, invoice: &Bolt12Invoice) -> PaymentNote {
    let note = match record {
        Some(record @ Record { job: Job::RequestInvoice { .. }, .. }) => record.note_as(id, NoteKind::Offer),
        Some(record @ Record { job: Job::AwaitInvoice, .. }) => record.note_as(id, NoteKind::Refund),
        _ => unused(),
    };
    PaymentNote { amount_msat: invoice.amount_msats(), ..note }
}

/// Returns the note for an approval that begins no attempt. Without any, the journal would seem to have a gap.
pub(super) fn unused() -> PaymentNote {
    PaymentNote { kind: NoteKind::Unused.into(), ..Default::default() }
}

/// The notes in a stretch of the journal. The database may have the first of their payments.
#[derive(Default)]
pub struct Notes {
    /// The oldest comes first.
    attempts: Vec<Attempt>,
    /// By hash. Their attempts may be older than this stretch.
    proofs: HashMap<[u8; 32], Proof>,
    /// The position of the last attempt with each key. An earlier one was refused, or never committed.
    by_key: HashMap<String, usize>,
    has_gap: bool,
}

impl Notes {
    pub fn extend(&mut self, notes: Vec<PaymentNote>, lacks_some: bool) {
        self.has_gap |= lacks_some;
        for note in notes {
            if self.add(&note).is_none() {
                self.has_gap = true;
            }
        }
    }

    /// Returns `None` if the note does not describe its payment. A hijacked replica may have written anything.
    fn add(&mut self, note: &PaymentNote) -> Option<()> {
        let hash: [u8; 32] = note.payment_hash[..].try_into().ok()?;
        let preimage = note.preimage[..].try_into().ok().map(PaymentPreimage);
        let is_internal = note.kind() == NoteKind::Internal;
        if let Some(preimage) = preimage.filter(|preimage| PaymentHash::from(*preimage).0 == hash) {
            self.proofs.insert(hash, Proof { preimage, is_internal });
        }
        let kind = match note.kind() {
            NoteKind::Bolt11 | NoteKind::Internal => PaymentKind::Bolt11,
            NoteKind::Keysend => PaymentKind::Keysend,
            NoteKind::Offer => PaymentKind::Offer,
            NoteKind::Refund => PaymentKind::Refund,
            NoteKind::Unused | NoteKind::Paid => return Some(()),
            NoteKind::Unspecified => return None,
        };
        let key = Key::parse(&note.idempotency_key, &[]).ok()?;
        let attempt = Attempt {
            id: note.payment_id[..].try_into().ok()?,
            number: note.attempt,
            hash,
            kind,
            amount_msat: i64::try_from(note.amount_msat).ok()?.unsigned_abs(),
            // A record of version 0.5 has no fingerprint.
            key: key.and_then(|key| Some(Key { request: note.request[..].try_into().ok()?, ..key })),
        };
        if let Some(key) = &attempt.key
            && let Some(earlier) = self.by_key.insert(key.key.clone(), self.attempts.len())
        {
            self.attempts[earlier].key = None;
        }
        self.attempts.push(attempt);
        Some(())
    }

    /// Returns the attempts of each payment, in the order in which the payments began.
    fn take_payments(&mut self) -> Vec<Vec<Attempt>> {
        let mut payments = Vec::<Vec<Attempt>>::new();
        let mut positions = HashMap::new();
        for attempt in self.attempts.drain(..) {
            let at = *positions.entry(attempt.id).or_insert(payments.len());
            match payments.get_mut(at) {
                Some(attempts) => attempts.push(attempt),
                None => payments.push(vec![attempt]),
            }
        }
        payments
    }
}

struct Proof {
    preimage: PaymentPreimage,
    is_internal: bool,
}

/// One approval. The parts of a payment along given routes have a key each, and share their `number`.
struct Attempt {
    id: [u8; 32],
    number: u64,
    hash: [u8; 32],
    kind: PaymentKind,
    amount_msat: u64,
    key: Option<Key>,
}

impl Attempt {
    fn is_of(&self, record: &Record) -> bool {
        // A leader of version 0.5 drops the number when it rewrites a record.
        self.number == record.attempt || self.key.as_ref().is_some_and(|key| record.key.as_ref() == Some(&key.key))
    }
}

impl Sending {
    /// An internal payment needs no approval, so its note follows its commit.
    pub(super) async fn note_internal(self: &Arc<Self>, outgoing: &Outgoing) {
        let this = self.clone();
        let id = outgoing.row.payment_id;
        let record = outgoing.record(Job::Routed(Vec::new()), Stage::Begun);
        let noting = tokio::spawn(async move {
            let preimage = this.outbound_row(id).await?.and_then(|row| row.preimage).unwrap_or_default().to_vec();
            let note = PaymentNote { payment_hash: id.to_vec(), preimage, ..record.note_as(id, NoteKind::Internal) };
            let _turn = this.backlog.turn_at_signer().await;
            this.calls.approve_part(&[], None, 0, Some(note)).await
        });
        if !matches!(timeout(NOTE_TIMEOUT, noting).await, Ok(Ok(Ok(())))) {
            tracing::debug!(payment_id = hex::encode(id), "the signers have not noted an internal payment yet");
        }
    }

    /// Call it while the node is held. It is safe to repeat.
    pub async fn restore_rows(&self, mut notes: Notes) -> Result<(), Error> {
        if notes.has_gap {
            tracing::warn!(
                "the signers' journal may lack lost payments, so new ones wait for `holdfast database decide`"
            );
            self.restore.note_gap();
        }
        // The rows must show what an interrupted call has restored.
        self.calls.committed().await?;
        for attempts in notes.take_payments() {
            self.calls.must_run()?;
            self.restore_payment(attempts, &notes).await?;
        }
        for (id, record) in self.accepted.records() {
            if let Some(proof) = record.hash(id).and_then(|hash| notes.proofs.get(&hash)) {
                self.restore_success(id, &record, proof).await?;
            }
        }
        self.calls.committed().await
    }

    async fn restore_payment(&self, attempts: Vec<Attempt>, notes: &Notes) -> Result<(), Error> {
        let Some(&Attempt { id, hash, amount_msat, number, .. }) = attempts.last() else { return Ok(()) };
        let proof = notes.proofs.get(&hash);
        let pending = self.accepted.get(&id).map(|entry| entry.record);
        let status = self.outbound_row(id).await?.map(|row| row.status);
        let may_be_behind = match (status, &pending) {
            (None, _) => true,
            // The retry of a BOLT 12 payment has another id.
            (Some(PaymentStatus::Failed), _) => id == hash,
            // If its own note is in a gap, the others may be older.
            (Some(PaymentStatus::Pending), Some(record)) => {
                !notes.has_gap || attempts.iter().any(|it| it.is_of(record))
            }
            _ => false,
        };
        if !may_be_behind {
            return Ok(());
        }
        let attempts = self.unfinished(attempts, pending.as_ref()).await?;
        if attempts.is_empty() {
            return Ok(());
        }
        // No key shows whether the database has this attempt's failure. A client must not hear of that twice.
        if pending.is_none() && proof.is_none() && attempts.iter().all(|it| it.key.is_none()) {
            match self.outcome_of_hash(hash).await?.state() {
                OrderState::Unpaid => return Ok(()),
                OrderState::Unknown if status.is_some() && number <= self.accepted.newest_keyless_failure()? => {
                    return Ok(());
                }
                _ => {}
            }
        }
        if proof.is_some_and(|proof| proof.is_internal) {
            self.receiving.restore_deposit(hash, amount_msat).await?;
            // A key from the same commit would count as that of the invoice.
            self.calls.committed().await?;
        }
        let enter = |locked: &CommitLock<'_>| {
            // The chain may just have brought its preimage.
            if pending.is_none() || self.accepted.get(&id).is_some() {
                attempts.into_iter().for_each(|attempt| self.restore_attempt(locked, attempt));
            }
        };
        block_in_place(|| self.calls.queue().with_state(enter));
        Ok(())
    }

    async fn restore_success(&self, id: [u8; 32], record: &Record, proof: &Proof) -> Result<(), Error> {
        self.calls.must_run()?;
        let paid_msat = match self.final_outcome(id, record).await? {
            _ if proof.is_internal => Some(record.amount_msat),
            outcome if is_short(record, &outcome) => return Ok(()),
            outcome => (outcome.state() == OrderState::CarriedOut).then_some(outcome.paid_msat),
        };
        let end = |locked: &CommitLock<'_>| self.end_as_paid(locked, id, record, proof.preimage, paid_msat);
        block_in_place(|| self.calls.queue().with_state(end));
        Ok(())
    }

    /// Drops the attempts whose end the database has, and the keys that it has.
    async fn unfinished(&self, attempts: Vec<Attempt>, pending: Option<&Record>) -> Result<Vec<Attempt>, Error> {
        let mut unfinished = Vec::<Attempt>::new();
        for mut attempt in attempts {
            let own = pending.filter(|record| attempt.is_of(record));
            if let Some(record) = own {
                attempt.number = record.attempt;
                unfinished.retain(|earlier| earlier.number == record.attempt);
            }
            if let Some(key) = attempt.key.take() {
                match self.calls.reader().payment_key(&key.key).await {
                    Ok(None) => attempt.key = Some(key),
                    Ok(Some(used)) if used.payment_id == attempt.id && own.is_none() => {
                        unfinished.clear();
                        continue;
                    }
                    Ok(Some(_)) | Err(ReadError::KeyEncoding { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            // Nobody can ask about an earlier attempt that has no key.
            unfinished.pop_if(|earlier| earlier.key.is_none());
            unfinished.push(attempt);
        }
        Ok(unfinished)
    }

    fn restore_attempt(&self, locked: &CommitLock<'_>, attempt: Attempt) {
        let Attempt { id, number, hash, kind, amount_msat, key, .. } = attempt;
        let row = |status| PaymentChange::new(id, Direction::Outbound, kind, status);
        // An attempt begins only after the one before it has failed.
        if id == hash && self.accepted.get(&id).is_some_and(|entry| entry.record.attempt != number) {
            self.manager.abandon_payment(PaymentId(id));
            let failure = Some(FailureReason::Timeout.word());
            self.accepted.end(locked, PaymentChange { failure, ..row(PaymentStatus::Failed) });
        }
        let mut entry = self.accepted.get(&id).unwrap_or_else(|| {
            let budget = Budget { max_fee_msat: 0, timeout: Duration::ZERO };
            let record = Record::new(Job::Routed(Vec::new()), Stage::Begun, amount_msat, budget);
            let record = Record { may_be_paid: true, attempt: number, ..record };
            Entry::new(record).due_now()
        });
        entry.record.amount_msat = amount_msat;
        entry.record.lost_hash = (id != hash).then_some(hash);
        self.calls.queue().effect(Effect::Payment(PaymentChange {
            payment_hash: Some(hash),
            amount_msat: Some(amount_msat),
            ..row(PaymentStatus::Pending)
        }));
        if let Some(key) = key {
            self.calls.queue().effect(key.stands_for_attempt(id));
        }
        self.accepted.put(locked, id, entry);
    }
}
