//! The rows that our node writes about events, made by the node's own functions. At the end, each forward, each part
//! and each received payment must have one row, however often LDK reported it and whoever led.

use std::collections::BTreeMap;

use holdfast_model::{Direction, Effect};

use holdfast_lightning::payments::records::{self, EndedPart};
use lightning::events::Event;

use super::{Fact, OURS, World};
use crate::node::Keys;

impl<K: Keys> World<K> {
    /// Writes the rows of an event, except that of the payment itself.
    pub(super) fn book(&mut self, event: &Event) {
        let queue = self.ours.queue.clone();
        match event {
            Event::PaymentForwarded {
                prev_channel_id: Some(incoming),
                next_channel_id: Some(outgoing),
                outbound_amount_forwarded_msat,
                total_fee_earned_msat,
                ..
            } => {
                if total_fee_earned_msat.is_some() {
                    self.fresh.push(Fact::Counted);
                }
                self.figures.forwards_told += 1;
                queue.effect(Effect::Forward {
                    event_id: self.rng.bytes(),
                    incoming_channel: incoming.0,
                    outgoing_channel: outgoing.0,
                    amount_msat: *outbound_amount_forwarded_msat,
                    fee_msat: *total_fee_earned_msat,
                });
            }
            Event::PaymentClaimed { payment_hash, payment_id, htlcs, .. } => {
                let parts = records::inbound_parts(*payment_hash, *payment_id, htlcs);
                self.figures.received_told += 1;
                if self.ours.fresh_claims.take(payment_hash) {
                    self.fresh.push(Fact::News(*payment_hash));
                }
                parts.into_iter().for_each(|part| queue.effect(Effect::PaymentPart(part)));
            }
            Event::PaymentPathSuccessful { payment_id, path, hold_times, .. } => {
                self.figures.paths_told += 1;
                let name = records::succeeded_part_id(payment_id.0, path);
                let payment_id = payment_id.0;
                let ended = EndedPart { payment_id, path, hold_times, failure: None, failed_channel: None };
                let part = records::outbound_part(name, ended);
                queue.effect(Effect::PaymentPart(part));
            }
            _ => {}
        }
    }

    pub fn check_books(&mut self) {
        let mut wrong = Vec::new();
        let mut sums: BTreeMap<([u8; 32], bool), u64> = BTreeMap::new();
        for part in self.store.parts.values() {
            *sums.entry((part.payment_id, part.direction == Direction::Outbound)).or_default() += part.amount_msat;
        }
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
            let news = self.news.get(&hash.0).copied().unwrap_or(0);
            // A payment that was claimed before a crash and reported after it is not counted.
            if news > u64::from(settled && payment.receiver == OURS) {
                wrong.push(format!("payment {hash} was counted {news} times: {payment:?}"));
            }
            if settled && payment.sender != OURS && payment.receiver != OURS {
                forwarded += payment.parts;
            }
        }
        let rows = self.store.forwards.len() as u64;
        if rows != forwarded {
            wrong.push(format!("{rows} of {forwarded} forwards have a row"));
        }
        let with_fee = self.store.forwards.iter().filter(|forward| forward.fee_msat.is_some()).count() as u64;
        if with_fee != self.counted {
            wrong.push(format!("{} forwards are counted, but {with_fee} have a fee", self.counted));
        }
        self.figures.forwards += rows;
        self.violations.append(&mut wrong);
    }
}
