//! Learns from the signers what has become of payments whose commits the database has [lost](crate::restore).
//!
//! Such a payment is either pending in the old copy, or unknown to it until a client repeats the request. In both cases its
//! record says `may_be_paid`, and the node never sends it. The node never shows its order either, because signers that have
//! forgotten the order would then call it unpaid. If the signers cannot tell the outcome, an operator decides.

use std::time::{Duration, Instant};

use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentRow, PaymentStatus};
use holdfast_proto::{
    Message,
    error::Error,
    node::{
        signed,
        v1::{self, FailureReason},
    },
    orders::id_of_key,
    signer::v1::{OfferPayment, Order, OrderOutcome, OrderState, SignedOrder, order::What},
};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    ln::channelmanager::PaymentId,
    offers::offer::Offer,
    types::payment::{PaymentHash, PaymentPreimage},
};
use tokio::task::{block_in_place, spawn_blocking};

use super::{
    Sending,
    accepted::{Entry, Record, Stage},
    job::{Job, damaged},
};
use crate::{commit::queue::CommitLock, payments::records::payment_message};

/// How often to ask about a payment that the signers have not decided.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// What lost commits have done with a hash that the database lacks, or shows as failed.
pub enum Lost {
    Paid(Box<v1::Payment>),
    /// The signers know an attempt, but not its outcome.
    MayBePaid,
    /// The signers know nothing, as of any payment without an order, and no operator has decided yet.
    Undecided,
    /// The database is right.
    Nothing,
}

impl Lost {
    /// Returns the answer that keeps a client from both crediting and refunding.
    pub fn pending(hash: [u8; 32], row: Option<PaymentRow>) -> v1::Payment {
        let as_pending = |row| PaymentRow { status: PaymentStatus::Pending, failure: None, obstacle: None, ..row };
        row.map(as_pending).map_or_else(|| without_row(hash, v1::PaymentStatus::Pending), payment_message)
    }
}

impl Sending {
    /// `row` is what the database has for this hash.
    pub async fn lost_payment(&self, hash: [u8; 32], row: Option<&PaymentRow>) -> Result<Lost, Error> {
        if !self.may_lack_attempt(row) {
            return Ok(Lost::Nothing);
        }
        let outcome = self.outcome_of_hash(hash).await?;
        Ok(match proof(&outcome) {
            Some(preimage) => Lost::Paid(Box::new(v1::Payment {
                amount_msat: (outcome.state() == OrderState::CarriedOut).then(|| signed(outcome.paid_msat)),
                preimage: preimage.to_string(),
                // Clients page by this. The rest of the row describes the attempt that has failed.
                sequence: row.map_or(0, |row| signed(row.sequence)),
                ..without_row(hash, v1::PaymentStatus::Succeeded)
            })),
            None if may_have_paid(&outcome) => Lost::MayBePaid,
            None if self.is_undecided(&outcome) => Lost::Undecided,
            None => Lost::Nothing,
        })
    }

    /// Whether lost commits may have paid what this new record asks for.
    pub(super) async fn repeats_lost(&self, id: [u8; 32], record: &Record) -> Result<bool, Error> {
        let outcome = self.outcome_of(id, record).await?;
        let has_no_order = matches!(&record.stage, Stage::Unapproved { order } if order.is_empty());
        Ok(may_have_paid(&outcome) || (has_no_order || self.has_lost_key(id)) && self.is_undecided(&outcome))
    }

    fn is_undecided(&self, outcome: &OrderOutcome) -> bool {
        outcome.state() == OrderState::Unknown && self.restore.is_undecided()
    }

    /// Whether the database may have lost an attempt that is newer than this row.
    pub(super) fn may_lack_attempt(&self, row: Option<&PaymentRow>) -> bool {
        let Some(accepted_ms) = self.restore.loss_accepted_ms() else { return false };
        row.is_none_or(|row| row.status == PaymentStatus::Failed && row.updated_ms < accepted_ms)
    }

    /// Ends a payment that `may_be_paid` if the signers know its outcome, and otherwise schedules the next question.
    pub(super) async fn advance_lost(&self, id: [u8; 32], record: &Record) {
        let outcome = self.final_outcome(id, record).await.unwrap_or_else(|error| {
            tracing::warn!(payment_id = hex::encode(id), %error, "cannot ask the signers about a lost payment");
            OrderOutcome::default()
        });
        let advance = |locked: &CommitLock<'_>| {
            let Some(entry) = self.accepted.get(&id).filter(|entry| entry.record.may_be_paid) else { return };
            if let Some(preimage) = proof(&outcome)
                && !is_short(&entry.record, &outcome)
            {
                let paid_msat = (outcome.state() == OrderState::CarriedOut).then_some(outcome.paid_msat);
                self.end_as_paid(locked, id, &entry.record, preimage, paid_msat);
            } else if outcome.state() == OrderState::Unpaid {
                self.end_as_failed(locked, id, entry);
            } else {
                self.accepted.put(locked, id, Entry { due: Some(Instant::now() + POLL_INTERVAL), ..entry });
            }
        };
        block_in_place(|| self.calls.queue().with_state(advance));
    }

    /// Carries out an operator's decision: the payment was paid with this preimage, or else it has failed.
    pub async fn decide_lost(&self, id: [u8; 32], preimage: Option<[u8; 32]>) -> Result<(), Error> {
        let undecided = || {
            let entry = self.accepted.get(&id).filter(|entry| entry.record.may_be_paid);
            entry.ok_or_else(|| Error::misuse("payment_id", "is not a pending payment whose outcome was lost"))
        };
        let record = undecided()?.record;
        let preimage = preimage.map(PaymentPreimage);
        if let Some(preimage) = preimage {
            if hash_of(id, &record).is_some_and(|hash| hash != PaymentHash::from(preimage).0) {
                return Err(Error::misuse("preimage", "does not match the payment's hash"));
            }
        } else {
            let outcome = self.final_outcome(id, &record).await?;
            if matches!(outcome.state(), OrderState::InUse | OrderState::CarriedOut) && !is_short(&record, &outcome) {
                return Err(Error::misuse("payment_id", "is paid or still in flight: wait until the node ends it"));
            }
        }
        let decide = |locked: &CommitLock<'_>| {
            self.calls.must_run()?;
            let entry = undecided()?;
            match preimage {
                Some(preimage) => self.end_as_paid(locked, id, &entry.record, preimage, None),
                None => self.end_as_failed(locked, id, entry),
            }
            Ok::<_, Error>(())
        };
        block_in_place(|| self.calls.queue().with_state(decide))?;
        self.calls.committed().await
    }

    /// Fails the lost payments of which the signers know nothing.
    pub(crate) async fn fail_unknown(&self) -> Result<(), Error> {
        for (id, record) in self.accepted.lost() {
            if self.final_outcome(id, &record).await?.state() == OrderState::Unknown {
                self.decide_lost(id, None).await?;
            }
        }
        Ok(())
    }

    /// `paid_msat` includes the fees.
    fn end_as_paid(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        record: &Record,
        preimage: PaymentPreimage,
        paid_msat: Option<u64>,
    ) {
        tracing::info!(payment_id = hex::encode(id), "a payment has succeeded in the lost commits");
        let shares_msat: u64 = record.shares().iter().map(|share| share.part.path.final_value_msat()).sum();
        let asked_msat = match record.amount_msat.max(shares_msat) {
            // Nobody has repeated its request, so its fees cannot be told from its amount.
            0 => u64::MAX,
            msat => msat,
        };
        // The store keeps the kind with which the payment began.
        let row = PaymentChange {
            payment_hash: Some(PaymentHash::from(preimage).0),
            preimage: Some(preimage.0),
            amount_msat: paid_msat.map(|msat| msat.min(asked_msat)),
            fee_msat: paid_msat.map(|msat| msat.saturating_sub(asked_msat)),
            ..PaymentChange::new(id, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Succeeded)
        };
        self.accepted.end(locked, row);
        // No message of a peer follows that would bring a commit.
        self.calls.queue().wake();
    }

    pub(super) fn end_as_failed(&self, locked: &CommitLock<'_>, id: [u8; 32], mut entry: Entry) {
        self.manager.abandon_payment(PaymentId(id));
        entry.record.may_be_paid = false;
        self.accepted.put(locked, id, entry);
        self.accepted.fail(locked, id, None, FailureReason::Timeout);
    }

    /// The signers call a payment in use until the node releases it, which it may once no channel can send a part.
    async fn final_outcome(&self, id: [u8; 32], record: &Record) -> Result<OrderOutcome, Error> {
        if let Some(hash) = hash_of(id, record) {
            let mut channels = self.manager.list_channels();
            channels.retain(|channel| !self.restore.has_moved_on(&channel.channel_id));
            if channels.iter().any(|it| it.pending_outbound_htlcs.iter().any(|htlc| htlc.payment_hash.0 == hash)) {
                return Ok(OrderOutcome { state: OrderState::InUse.into(), ..Default::default() });
            }
            // Without an order, the signers forget the preimage together with the grant.
            let before = self.outcome_of_hash(hash).await?;
            if before.state() != OrderState::InUse {
                return Ok(before);
            }
            let release = move |keys: &RemoteKeys| {
                keys.finish_all(&[(hash, None)])?;
                keys.outcomes_of_hashes(&[hash])
            };
            let after = self.ask_signers(release).await?;
            return Ok(if proof(&after).is_none() && proof(&before).is_some() { before } else { after });
        }
        self.outcome_of(id, record).await
    }

    async fn outcome_of(&self, id: [u8; 32], record: &Record) -> Result<OrderOutcome, Error> {
        match (hash_of(id, record), &record.stage) {
            (Some(hash), _) => self.outcome_of_hash(hash).await,
            (None, Stage::Unapproved { order }) => self.outcome_of_order(&hex::decode(order).unwrap_or_default()).await,
            (None, _) => {
                let (Job::RequestInvoice { offer, .. }, Some(key)) = (&record.job, &record.key) else {
                    return Ok(OrderOutcome::default());
                };
                // The record has dropped its order, which the signers know by its key and its payee.
                let offer = offer.parse::<Offer>().map_err(|_| damaged())?.as_ref().to_vec();
                let what = Some(What::Offer(OfferPayment { offer, ..Default::default() }));
                let order = Order { id: id_of_key(key), what, ..Default::default() }.encode_to_vec();
                self.ask_signers(move |keys| keys.outcomes_of_orders(&[order])).await
            }
        }
    }

    pub(super) async fn outcome_of_hash(&self, hash: [u8; 32]) -> Result<OrderOutcome, Error> {
        self.ask_signers(move |keys| keys.outcomes_of_hashes(&[hash])).await
    }

    /// Returns what has become of a signed order, which may be empty.
    pub(crate) async fn outcome_of_order(&self, signed_order: &[u8]) -> Result<OrderOutcome, Error> {
        let order = SignedOrder::decode(signed_order).unwrap_or_default().order;
        if order.is_empty() {
            return Ok(OrderOutcome::default());
        }
        self.ask_signers(move |keys| keys.outcomes_of_orders(&[order])).await
    }

    async fn ask_signers(
        &self,
        ask: impl FnOnce(&RemoteKeys) -> Result<Vec<OrderOutcome>, Error> + Send + 'static,
    ) -> Result<OrderOutcome, Error> {
        let _turn = self.backlog.turn_at_signer().await;
        let keys = self.keys.clone();
        let answer = spawn_blocking(move || ask(&keys)).await;
        match answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))? {
            Ok(mut outcomes) => Ok(outcomes.pop().unwrap_or_default()),
            // The signers are of version 0.5, or would never have admitted this order.
            Err(Error::Refused { rule, .. }) if rule == "order" => Ok(OrderOutcome::default()),
            Err(Error::Misuse { .. }) => Ok(OrderOutcome::default()),
            // A client would read a refusal as "not paid".
            Err(error) => Err(Error::unavailable(format!("the signers' record of this payment: {error}"))),
        }
    }
}

fn without_row(hash: [u8; 32], status: v1::PaymentStatus) -> v1::Payment {
    v1::Payment {
        payment_id: hex::encode(hash),
        payment_hash: hex::encode(hash),
        direction: v1::PaymentDirection::Outbound.into(),
        status: status.into(),
        ..Default::default()
    }
}

/// The payment of an offer or a refund has no hash before its invoice.
fn hash_of(id: [u8; 32], record: &Record) -> Option<[u8; 32]> {
    match &record.job {
        Job::Send(transfer) => Some(transfer.hash),
        Job::Routed(_) => Some(id),
        Job::RequestInvoice { .. } | Job::AwaitInvoice => None,
    }
}

/// Whether the lost payment was for a smaller invoice with the same hash.
fn is_short(record: &Record, outcome: &OrderOutcome) -> bool {
    matches!(record.stage, Stage::Unapproved { .. })
        && outcome.state() == OrderState::CarriedOut
        && outcome.paid_msat < record.amount_msat
}

fn may_have_paid(outcome: &OrderOutcome) -> bool {
    !matches!(outcome.state(), OrderState::Unknown | OrderState::Unpaid)
}

/// The preimage of an uncertain outcome proves nothing, because a forward may have revealed it.
fn proof(outcome: &OrderOutcome) -> Option<PaymentPreimage> {
    let preimage = PaymentPreimage(outcome.preimage[..].try_into().ok()?);
    matches!(outcome.state(), OrderState::CarriedOut | OrderState::InUse).then_some(preimage)
}
