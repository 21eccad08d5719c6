//! Handles the events of all nodes.

use std::collections::BTreeMap;

use bitcoin::{Amount, OutPoint};
use holdfast_model::PaymentStatus;
use holdfast_payments::sending::{parts::owner, probe_results::is_probe};
use lightning::{
    events::{ClosureReason, Event},
    ln::{channelmanager::FailureCode, types::ChannelId},
    types::payment::PaymentHash,
};

use super::{Channel, CloseOrder, Fact, NAMES, OURS, Outcome, Payment, Violation, World};

impl World {
    /// Our node reports an outcome to operators only after its commit. An outcome that a crash undoes was never
    /// reported.
    pub(super) fn tell(&mut self, place: usize, hash: PaymentHash, outcome: Outcome) {
        match place {
            OURS => self.fresh.push(Fact::Ended(hash, outcome)),
            _ => self.ended(hash, outcome),
        }
    }

    pub(super) fn ended(&mut self, hash: PaymentHash, outcome: Outcome) {
        let payment = self.payment(hash);
        match outcome {
            Outcome::Sent(fee) => payment.sent = fee.or(payment.sent).or(Some(0)),
            Outcome::Failed => payment.failed = true,
            Outcome::Claimed => payment.claimed = true,
        }
        if payment.failed && payment.sent.is_some() {
            self.wrong(format!("payment {hash} failed and was sent"));
        }
    }

    /// A failed probe or further part gets no row, and fails no payment that its payee can still claim.
    pub(super) fn check_partial_failures(&mut self) {
        if self.failed_ids.is_empty() {
            return;
        }
        let rows = self.store.invoices.clone();
        assert!(self.failed_ids.iter().all(|id| rows.sent(*id).is_none()), "a probe or a part has a row of its own");
        let has_failed = |hash: &PaymentHash| rows.sent(hash.0).is_some_and(|row| row.status == PaymentStatus::Failed);
        let failed: Vec<_> = self.payments.iter().map(|payment| payment.hash).filter(has_failed).collect();
        for hash in failed {
            let mut htlcs = self.ours.channels().into_iter().flat_map(|channel| channel.pending_outbound_htlcs);
            assert!(htlcs.all(|htlc| htlc.payment_hash != hash), "payment {hash} has failed with an HTLC in flight");
            self.ended(hash, Outcome::Failed);
        }
    }

    pub(super) fn handle(&mut self, place: usize, event: Event) {
        self.log.note(|| format!("{} event {event:?}", NAMES[place]));
        match event {
            Event::OpenChannelRequest { temporary_channel_id, counterparty_node_id, .. } if place != OURS => {
                let (manager, user_id) = (&self.peers[place / 2].manager, u128::from(self.rng.next()));
                // Fails if our node has disconnected meanwhile.
                let _ = manager.accept_inbound_channel(&temporary_channel_id, &counterparty_node_id, user_id, None);
            }
            Event::FundingGenerationReady {
                temporary_channel_id: id, channel_value_satoshis, output_script, ..
            } if place != OURS => {
                let tx = self.chain.lock().unwrap().fund(output_script, Amount::from_sat(channel_value_satoshis));
                let funding = OutPoint { txid: tx.compute_txid(), vout: 0 };
                // Fails if our node has disconnected meanwhile.
                if self.peers[place / 2].manager.funding_transaction_generated(id, self.ours.id, tx).is_ok() {
                    self.add_channel(id, funding, [place, place]);
                }
            }
            Event::ChannelPending { channel_id, former_temporary_channel_id: Some(id), funding_txo, .. }
                if place != OURS && !self.channels.contains_key(&channel_id.0) =>
            {
                self.add_channel(id, funding_txo, [place, OURS]);
            }
            Event::PaymentClaimable { .. } if self.peers_hold => {}
            Event::PaymentClaimable { payment_hash, .. } if place != OURS && self.stumbles => {
                self.stumbles = false;
                let manager = &self.peers[place / 2].manager;
                manager.fail_htlc_backwards_with_reason(&payment_hash, FailureCode::TemporaryNodeFailure);
            }
            Event::PaymentClaimable { payment_hash, .. } if place != OURS => {
                let payment = self.payments.iter().find(|p| p.hash == payment_hash).unwrap();
                match payment.claim {
                    true => self.peers[place / 2].manager.claim_funds(payment.preimage),
                    false => self.peers[place / 2].manager.fail_htlc_backwards(&payment_hash),
                }
            }
            Event::PaymentClaimed { payment_hash, amount_msat, .. } => {
                let expected = self.payment(payment_hash).amount_msat;
                if expected != amount_msat {
                    self.wrong(format!("claimed {amount_msat} of {expected} msat"));
                }
                if place != OURS {
                    self.peers_received_msat.push((payment_hash.0, amount_msat));
                }
                self.tell(place, payment_hash, Outcome::Claimed);
            }
            Event::PaymentSent { payment_hash, fee_paid_msat, .. } => {
                self.tell(place, payment_hash, Outcome::Sent(fee_paid_msat));
            }
            // Only some parts of a payment have failed, or its probes.
            Event::PaymentFailed { payment_id, payment_hash: Some(hash), .. }
                if place == OURS && payment_id.0 != hash.0 =>
            {
                let owner = owner(payment_id, Some(hash));
                if !is_probe(&payment_id, &hash) && self.store.invoices.sent(owner).is_none() {
                    self.wrong(format!("{payment_id} has failed, and belongs to no payment"));
                }
                if is_probe(&payment_id, &hash) || owner != payment_id.0 {
                    self.failed_ids.insert(payment_id.0);
                }
            }
            Event::HTLCIntercepted { intercept_id, inbound_amount_msat, .. } if place != OURS => {
                self.intercepted.push((intercept_id, inbound_amount_msat));
            }
            Event::PaymentFailed { payment_id, .. } => {
                self.tell(place, PaymentHash(payment_id.0), Outcome::Failed);
            }
            Event::ChannelClosed { channel_id, reason, last_local_balance_msat, .. } => {
                self.check_close(place, channel_id, &reason);
                let balance = last_local_balance_msat.unwrap_or(0);
                if place == OURS {
                    self.fresh.push(Fact::Closed(channel_id, balance));
                } else if let Some(channel) = self.channels.get_mut(&channel_id.0) {
                    channel.closed.insert(place, balance);
                }
            }
            Event::BumpTransaction(bump) if place != OURS => self.peers[place / 2].bump(&bump),
            _ => {}
        }
    }

    fn add_channel(&mut self, temporary: ChannelId, funding: OutPoint, [end, funder]: [usize; 2]) {
        let id = ChannelId::v1_from_funding_txid(funding.txid.as_ref(), funding.vout as u16);
        let [capacity_msat, push_msat] = self.asked[&temporary.0];
        let channel =
            Channel { end, funder, funding, capacity_msat, push_msat, ordered: None, closed: BTreeMap::new() };
        self.channels.insert(id.0, channel);
    }

    pub(super) fn payment(&mut self, hash: PaymentHash) -> &mut Payment {
        self.payments.iter_mut().find(|p| p.hash == hash).unwrap()
    }

    /// The kind of close that was ordered for a channel, even if the order is not durable yet.
    pub(super) fn ordered(&self, id: &ChannelId) -> Option<CloseOrder> {
        let durable = self.channels.get(&id.0).and_then(|channel| channel.ordered);
        let pending = self.fresh.iter().chain(&self.taken).filter_map(|fact| match fact {
            Fact::Order(other, order) if other == id => Some(*order),
            _ => None,
        });
        pending.chain(durable).max()
    }

    /// Whether a channel's funding transaction was broadcast. A channel without one may be dropped.
    pub fn funded(&self, id: &[u8; 32]) -> bool {
        self.channels.get(id).is_some_and(|channel| self.chain.lock().unwrap().knows(&channel.funding.txid))
    }

    pub(super) fn check_close(&mut self, place: usize, id: ChannelId, reason: &ClosureReason) {
        use ClosureReason::*;
        let fits = match self.ordered(&id) {
            Some(CloseOrder::Forced) => true,
            Some(CloseOrder::Cooperative) => matches!(
                reason,
                CounterpartyInitiatedCooperativeClosure | LocallyInitiatedCooperativeClosure | CommitmentTxConfirmed
            ),
            None => !self.funded(&id.0),
        };
        if *reason == CommitmentTxConfirmed && self.ordered(&id) == Some(CloseOrder::Cooperative) {
            self.figures.cooperative_seen_on_chain += 1;
        }
        if !fits {
            let ordered = self.ordered(&id);
            let what = format!("{} closed {id}, ordered {ordered:?}, because {reason:?}", NAMES[place]);
            self.violations.push(Violation::Closed(what));
        }
    }

    /// A peer has no reason to complain about a channel that nobody closes.
    pub(super) fn check_complaint(&mut self, id: &ChannelId, data: &str, to_ours: bool) {
        // Timers may tick twice while a message is under way.
        let is_impatient = self.plan.fees_move && !self.is_ending && data.contains("timeout awaiting response");
        if self.funded(&id.0) && self.ordered(id).is_none() && !is_impatient {
            let who = if to_ours { "a peer" } else { "our node" };
            self.violations.push(Violation::Complaint(format!("{who} about {id}: {data}")));
        }
    }
}
