//! The rows that our node writes about events, made by the node's own handler. At the end, each forward, each part
//! and each received payment must have one row, however often LDK reported it and whoever led.

use std::collections::BTreeMap;

use futures::FutureExt;
use holdfast_commit::queue::CommitLock;
use holdfast_lightning::ledger::shares;
use holdfast_model::{Direction, PaymentStatus};
use lightning::{events::Event, util::ser::Writeable};

use super::{Fact, OURS, World};
use crate::ours::Witness;

impl World {
    /// Takes note of the events that our node has handled.
    pub(super) fn judge(&mut self, witness: &Witness) {
        for (event, is_counted) in witness.seen.take() {
            match &event {
                Event::PaymentForwarded { .. } => {
                    self.figures.forwards_told += 1;
                    self.fresh.extend(is_counted.then_some(Fact::Counted));
                }
                Event::PaymentClaimed { payment_hash, .. } => {
                    self.figures.received_told += 1;
                    self.fresh.extend(is_counted.then_some(Fact::News(*payment_hash)));
                }
                Event::PaymentPathSuccessful { .. } => self.figures.paths_told += 1,
                _ => {}
            }
            self.handle(OURS, event);
        }
    }

    /// Claims or refuses the payments that have arrived earlier, perhaps before a crash.
    pub(super) fn decide_arrivals(&self, locked: &CommitLock<'_>) {
        let payments = &self.ours.chain.events.payments;
        for hash in payments.arrivals.waiting().now_or_never().unwrap_or_default() {
            payments.arrivals.take(locked, hash);
            let payment = self.payments.iter().find(|payment| payment.hash.0 == hash).unwrap();
            if payment.claim {
                payments.manager.claim_funds(payment.preimage);
            } else {
                payments.manager.fail_htlc_backwards(&payment.hash);
            }
        }
    }

    /// The ledger's check of the open channels: the rows must add up to our share, as the node's own check reads it.
    pub fn check_ledger(&mut self) {
        let shares = shares(&self.ours.manager.encode(), |id| self.channels.contains_key(&id.0));
        for open in self.channels_of(OURS) {
            let id = open.channel_id;
            let Some(channel) = self.channels.get(&id.0) else { continue };
            let first_msat =
                if channel.funder == OURS { channel.capacity_msat - channel.push_msat } else { channel.push_msat };
            let booked_msat = first_msat.cast_signed() + self.store.booked_msat(&open);
            let held_msat = shares.get(&id).map(|msat| msat.cast_signed());
            if held_msat != Some(booked_msat) {
                self.wrong(format!("channel {id} has {booked_msat} msat in the ledger, and holds {held_msat:?}"));
            }
            self.figures.accounts += 1;
        }
    }

    pub fn check_books(&mut self) {
        let mut wrong = Vec::new();
        let mut sums: BTreeMap<([u8; 32], bool), u64> = BTreeMap::new();
        for part in self.store.parts.values().filter(|part| part.failure.is_none()) {
            *sums.entry((part.payment_id, part.direction == Direction::Outbound)).or_default() += part.amount_msat;
        }
        let open: Vec<_> = self.channels_of(OURS).iter().map(|channel| channel.channel_id.to_string()).collect();
        let is_connected = self.links.iter().all(|link| link.connected);
        let mut forwarded = 0;
        for payment in &self.payments {
            let settled = !payment.lost && payment.claimed && payment.sent.is_some();
            let (hash, amount) = (payment.hash, payment.amount_msat);
            let of = |outbound| sums.get(&(hash.0, outbound)).copied().unwrap_or(0);
            let expected = |place| if settled && place == OURS { amount } else { 0 };
            for (outbound, place) in [(true, payment.sender), (false, payment.receiver)] {
                // LDK does not report how an HTLC ended if its channel was force-closed while it was being removed.
                let unsaid = outbound && self.plan.force_closes && of(outbound) < expected(place);
                if of(outbound) != expected(place) && !unsaid {
                    wrong.push(format!("the parts of payment {hash} come to {} msat: {payment:?}", of(outbound)));
                }
            }
            if payment.receiver == OURS {
                let row = self.store.invoices.received(hash.0);
                let is_paid = row.is_some_and(|row| row.status == PaymentStatus::Succeeded);
                // In a closed channel, a part may still wait for confirmations.
                let mut parts = self.store.parts.values().filter(|part| part.payment_id == hash.0);
                let is_off_chain = parts.all(|part| part.channel.as_ref().is_some_and(|id| open.contains(id)));
                if settled && is_connected && is_off_chain && !is_paid {
                    wrong.push(format!("payment {hash} is collected, but has not succeeded: {payment:?}"));
                }
            }
            let news = self.news.get(&hash.0).copied().unwrap_or(0);
            // A payment that was claimed before a crash and reported after it is not counted.
            if news > u64::from(settled && payment.receiver == OURS) {
                wrong.push(format!("payment {hash} was counted {news} times: {payment:?}"));
            }
            if settled && payment.sender != OURS && payment.receiver != OURS {
                forwarded += payment.parts;
            }
        }
        self.figures.received_counted += self.news.len() as u64;
        let rows = self.store.forwards.len() as u64;
        if rows != forwarded {
            wrong.push(format!("{rows} of {forwarded} forwards have a row"));
        }
        let with_fee = self.store.forwards.iter().filter(|forward| forward.fee_msat.is_some()).count() as u64;
        if with_fee != self.counted {
            wrong.push(format!("{} forwards are counted, but {with_fee} have a fee", self.counted));
        }
        self.figures.forwards += rows;
        wrong.into_iter().for_each(|what| self.wrong(what));
    }
}
