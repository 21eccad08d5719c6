//! Learns from the signers what has become of payments whose commits the database has [lost](holdfast_requests::restore).
//!
//! Such a payment is pending in the old copy, or its [note](super::notes) has restored it. If the journal lacks that, it
//! gets its row when a client repeats the request. In each case its record says `may_be_paid`, and the node never sends it.
//! The node never shows its order either, because signers that have forgotten the order would then call it unpaid. If
//! neither the signers nor [the chain](super::claims) can tell the outcome, an operator decides.

use std::time::{Duration, Instant};

use holdfast_commit::queue::CommitLock;
use holdfast_lightning::ledger::note_found;
use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::{
    Message,
    error::Error,
    node::v1::FailureReason,
    orders::id_of_key,
    signer::v1::{OfferPayment, Order, OrderOutcome, OrderState, SignedOrder, order::What},
};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    ln::channelmanager::PaymentId,
    offers::offer::Offer,
    types::payment::{PaymentHash, PaymentPreimage},
};
use tokio::{
    task::{block_in_place, spawn_blocking},
    time::sleep,
};

use super::{
    Sending,
    claims::Searched,
    entry::Entry,
    job::{Job, damaged},
    record::{Record, Stage},
};

/// How often to ask about a payment that the signers have not decided.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often to look for new blocks while a lost payment or forward is pending.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

impl Sending {
    /// Whether lost commits may have paid what this new record asks for, although no note has restored a row.
    pub(super) async fn repeats_lost(&self, id: [u8; 32], record: &Record, is_retry: bool) -> Result<bool, Error> {
        if self.restore.loss_accepted_ms().is_none() {
            return Ok(false);
        }
        let has_no_order = matches!(&record.stage, Stage::Unapproved { order } if order.is_empty());
        Ok(match self.outcome_of(id, record).await?.state() {
            OrderState::CarriedOut => true,
            OrderState::Unpaid => false,
            // A retry may find the grant of its own failure, or one that an operator has decided.
            OrderState::InUse | OrderState::Uncertain if !is_retry => true,
            OrderState::Unknown | OrderState::InUse | OrderState::Uncertain => {
                self.restore.view().may_lack_payments || has_no_order && self.restore.is_undecided()
            }
        })
    }

    /// Ends a payment that `may_be_paid` if the signers know its outcome, and otherwise schedules the next question.
    pub(super) async fn advance_lost(&self, id: [u8; 32], record: &Record) {
        let outcome = self.final_outcome(id, record).await.unwrap_or_else(|error| {
            tracing::warn!(payment_id = hex::encode(id), %error, "cannot ask the signers about a lost payment");
            OrderOutcome::default()
        });
        let outcome = self.with_chain_claim(outcome);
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
                self.accepted.put(locked, id, entry.with_due(Some(Instant::now() + POLL_INTERVAL)));
            }
        };
        block_in_place(|| self.calls.queue().with_state(advance));
    }

    /// Asks about each lost payment now. The journal gets a preimage only when its HTLC has left all commitments.
    pub async fn advance_all_lost(&self) {
        for (id, record) in self.accepted.records() {
            if record.may_be_paid {
                self.advance_lost(id, &record).await;
            }
        }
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
            if record.hash(id).is_some_and(|hash| hash != PaymentHash::from(preimage).0) {
                return Err(Error::misuse("preimage", "does not match the payment's hash"));
            }
        } else {
            let (outcome, searched) = self.searched_outcome(id, &record).await?;
            must_be_unpaid(&record, &outcome, searched)?;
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

    /// Fails the lost payments of which the signers and the chain know nothing.
    pub async fn fail_unknown(&self) -> Result<(), Error> {
        for (id, record) in self.accepted.records() {
            if record.may_be_paid && self.searched_outcome(id, &record).await?.0.state() == OrderState::Unknown {
                self.decide_lost(id, None).await?;
            }
        }
        Ok(())
    }

    /// Keeps searching the chain. A search can take minutes, so the driver does not. Runs until dropped.
    pub async fn follow_chain_claims(&self) {
        loop {
            self.restore.until_any_loss().await;
            sleep(SEARCH_INTERVAL).await;
            if let Err(error) = self.find_chain_claims().await {
                tracing::debug!(%error, "cannot search the chain for lost payments");
            }
        }
    }

    /// Searches the chain if a lost payment or forward is pending, and settles the forwards that were claimed there.
    pub async fn find_chain_claims(&self) -> Result<(), Error> {
        if self.restore.loss_accepted_ms().is_none() {
            return Ok(());
        }
        let forwards = block_in_place(|| self.lost_forwards.open());
        if forwards.is_empty() && !self.accepted.records().iter().any(|(_, record)| record.may_be_paid) {
            return Ok(());
        }
        // Even a search that fails at an older block may have found a claim.
        let searched = self.claims.search(self.restore.lost_since_s(), None).await;
        for preimage in forwards.iter().filter_map(|hash| self.claims.preimage(&hash.0)) {
            block_in_place(|| self.lost_forwards.settle(preimage));
        }
        searched.map(drop)
    }

    /// Returns the outcome once the chain is searched up to its tip. Call it before you declare a payment failed.
    async fn searched_outcome(&self, id: [u8; 32], record: &Record) -> Result<(OrderOutcome, Searched), Error> {
        let outcome = self.final_outcome(id, record).await?;
        let searched = self.claims.search(self.restore.lost_since_s(), Some(self.signers_height().await?)).await?;
        Ok((self.with_chain_claim(outcome), searched))
    }

    async fn signers_height(&self) -> Result<u32, Error> {
        let keys = self.keys.clone();
        let answer = spawn_blocking(move || keys.connect_blocks(0, &[])).await;
        let tip = answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))?;
        tip.map(|tip| tip.height).map_err(|error| Error::unavailable(format!("the signers' newest block: {error}")))
    }

    /// Lets a claim on chain decide an outcome that the signers cannot tell.
    fn with_chain_claim(&self, outcome: OrderOutcome) -> OrderOutcome {
        let Some(preimage) = self.claims.preimage(&outcome.payment_hash) else { return outcome };
        let state = match outcome.state() {
            OrderState::Uncertain if outcome.paid_msat > 0 => OrderState::CarriedOut,
            // The signers report a payment in this way too while they have its preimage, but not its cost.
            OrderState::Uncertain | OrderState::Unknown => OrderState::InUse,
            OrderState::Unpaid | OrderState::InUse | OrderState::CarriedOut => return outcome,
        };
        OrderOutcome { state: state.into(), preimage: preimage.0.to_vec(), ..outcome }
    }

    /// `paid_msat` includes the fees.
    pub(super) fn end_as_paid(
        &self,
        locked: &CommitLock<'_>,
        id: [u8; 32],
        record: &Record,
        preimage: PaymentPreimage,
        paid_msat: Option<u64>,
    ) {
        tracing::info!(payment_id = hex::encode(id), "a payment has succeeded in the lost commits");
        let shares_msat: u64 = record.shares().iter().map(|share| share.part.path.final_value_msat()).sum();
        let asked_msat = record.amount_msat.max(shares_msat);
        // The store keeps the kind with which the payment began.
        let row = PaymentChange {
            payment_hash: Some(PaymentHash::from(preimage).0),
            preimage: Some(preimage.0),
            amount_msat: paid_msat.map(|msat| msat.min(asked_msat)),
            fee_msat: paid_msat.map(|msat| msat.saturating_sub(asked_msat)),
            ..PaymentChange::new(id, Direction::Outbound, PaymentKind::Bolt11, PaymentStatus::Succeeded)
        };
        note_found(&self.receiving.kv, Direction::Outbound, id);
        self.accepted.end(locked, row);
        // No message of a peer follows that would bring a commit.
        self.calls.queue().wake();
    }

    fn end_as_failed(&self, locked: &CommitLock<'_>, id: [u8; 32], mut entry: Entry) {
        self.manager.abandon_payment(PaymentId(id));
        entry.record.may_be_paid = false;
        self.accepted.put(locked, id, entry);
        self.accepted.fail(locked, id, None, FailureReason::Timeout);
    }

    /// The signers call a payment in use until the node releases it, which it may once no channel can send a part.
    pub(super) async fn final_outcome(&self, id: [u8; 32], record: &Record) -> Result<OrderOutcome, Error> {
        if let Some(hash) = record.hash(id) {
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
        match (record.hash(id), &record.stage) {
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
            // The signers would never have admitted this order.
            Err(Error::Misuse { .. }) => Ok(OrderOutcome::default()),
            // A client would read a refusal as "not paid".
            Err(error) => Err(Error::unavailable(format!("the signers' record of this payment: {error}"))),
        }
    }
}

fn must_be_unpaid(record: &Record, outcome: &OrderOutcome, searched: Searched) -> Result<(), Error> {
    let why = match outcome.state() {
        OrderState::InUse | OrderState::CarriedOut if !is_short(record, outcome) => {
            "is paid or still in flight: wait until the node ends it"
        }
        // The signers also count an HTLC as paid that we have taken back late. Only the blocks tell the two apart.
        OrderState::Uncertain if outcome.paid_msat >= record.amount_msat.max(1) && searched != Searched::All => {
            "counts as paid at the signers, and its claim may be in a block that is pruned or over two weeks old: ask its \
            payee for the preimage, and decide with that"
        }
        _ => return Ok(()),
    };
    Err(Error::misuse("payment_id", why))
}

/// Whether the lost payment was for a smaller invoice with the same hash.
pub(super) fn is_short(record: &Record, outcome: &OrderOutcome) -> bool {
    matches!(record.stage, Stage::Unapproved { .. })
        && outcome.state() == OrderState::CarriedOut
        && outcome.paid_msat < record.amount_msat
}

/// The preimage of an uncertain outcome proves nothing, because a forward may have revealed it.
fn proof(outcome: &OrderOutcome) -> Option<PaymentPreimage> {
    let preimage = PaymentPreimage(outcome.preimage[..].try_into().ok()?);
    matches!(outcome.state(), OrderState::CarriedOut | OrderState::InUse).then_some(preimage)
}

#[cfg(test)]
mod tests {
    use super::{super::budget::Budget, *};

    #[test]
    fn a_payment_that_counts_as_paid_can_fail_only_if_no_block_has_its_claim() {
        let budget = Budget { max_fee_msat: 0, timeout: Duration::ZERO };
        let record = Record::new(Job::Routed(Vec::new()), Stage::Begun, 5000, budget);
        for (state, paid_msat, searched, may_fail) in [
            (OrderState::Uncertain, 0, Searched::Newest, true),
            (OrderState::Uncertain, 4999, Searched::Newest, true),
            (OrderState::Uncertain, 5000, Searched::Newest, false),
            (OrderState::Uncertain, 5000, Searched::All, true),
            (OrderState::InUse, 5000, Searched::All, false),
        ] {
            let outcome = OrderOutcome { state: state.into(), paid_msat, ..Default::default() };
            assert_eq!(must_be_unpaid(&record, &outcome, searched).is_ok(), may_fail, "{outcome:?}, {searched:?}");
        }
    }
}
