//! Counts the trips of a single payment.

use std::{collections::BTreeMap, pin::pin};

use lightning::ln::msgs::{BaseMessageHandler, MessageSendEvent};

use super::{ENDS, OURS, World};
use crate::{commits::Step, life::step, signer::Heard};

/// How often a payment waited for an answer of the signer, and for a commit in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trips {
    pub signer: u64,
    pub commits: u64,
}

/// Calls that cost a payment no time: the node makes the first when an HTLC arrives, and long before it needs the answer, one
/// of the second serves many payments, the node makes the third while it asks the database for the payment, and the
/// fourth precedes the payment.
const AHEAD: [&str; 4] = ["ecdh", "get_per_commitment_points", "approve", "sign_invoice"];
/// Enough for each channel to have carried one before.
const WARM_UP: usize = 12;
const AMOUNT_MSAT: u64 = 2_000_000;

impl World {
    /// Lets the first peer pay us, or us pay the first peer. Returns what the payment waited for until the payer had the
    /// preimage, and, if that is us, until its outcome was durable.
    pub fn trips(&mut self, heard: &Heard, sender: usize) -> Trips {
        let receiver = if sender == OURS { ENDS[0] } else { OURS };
        for _ in 0..WARM_UP {
            self.pay_to(sender, receiver, AMOUNT_MSAT, 1, true);
            self.quiesce();
        }
        let calls = || -> BTreeMap<_, _> { heard.calls.lock().unwrap().clone() };
        let (before, commits) = (calls(), self.store.commits);
        self.pay_to(sender, receiver, AMOUNT_MSAT, 1, true);
        while !self.is_paid() {
            // Everything that waits for no trip comes first.
            self.rest();
            if self.is_paid() {
                break;
            }
            while !matches!(self.commit_step(), Step::Released | Step::Nothing) {}
            if !self.is_paid() {
                while self.ours.commits.acknowledge_step() != Step::Nothing {}
            }
        }
        let made = calls().into_iter().filter(|(call, _)| !AHEAD.contains(call));
        let made: BTreeMap<_, _> =
            made.map(|(call, count)| (call, count - before.get(call).copied().unwrap_or(0))).collect();
        println!("{made:?}");
        Trips { signer: made.values().sum(), commits: self.store.commits - commits }
    }

    /// Lets the first peer pay us. After the claim, the wait for the receipt must end just when the signer gives one.
    pub fn check_wait_for_receipt(&mut self, amount_msat: u64) {
        self.quiesce();
        self.pay_to(ENDS[0], OURS, amount_msat, 1, true);
        while !self.is_paid() {
            self.commit_and_acknowledge();
            self.rest();
        }
        let (node, hashes) = (self.ours.node.clone(), [self.payments.last().unwrap().hash.0]);
        let mut due = pin!(node.payments.receiving.receipts_are_due(&hashes));
        for round in 0..20 {
            let has_receipt = !node.keys().receipts(&hashes).unwrap().receipts.is_empty();
            assert_eq!(step(due.as_mut()), has_receipt, "round {round}");
            if has_receipt {
                return assert!(round > 0, "nothing was waited for");
            }
            self.deliver_one();
            self.our_events();
            self.commit_and_acknowledge();
        }
        panic!("no receipt");
    }

    /// How many blinded paths LDK builds for an HTLC of the first peer. It takes them past the gate, so the world cannot go on.
    pub fn blinded_paths(mut self, receiver: usize) -> usize {
        self.quiesce();
        self.pay_to(ENDS[0], receiver, AMOUNT_MSAT, 1, true);
        self.rest();
        self.commit_and_acknowledge();
        let paths = self.ours.manager.get_and_clear_pending_msg_events().into_iter().find_map(|event| match event {
            MessageSendEvent::SendRevokeAndACK { msg, .. } => Some(msg.release_htlc_message_paths.len()),
            _ => None,
        });
        paths.expect("no revocation")
    }

    pub(super) fn commit_and_acknowledge(&mut self) {
        while !matches!(self.commit_step(), Step::Released | Step::Nothing) {}
        while self.ours.commits.acknowledge_step() != Step::Nothing {}
    }

    pub(super) fn is_paid(&self) -> bool {
        let payment = self.payments.last().unwrap();
        assert!(!payment.failed, "{payment:?}");
        payment.sent.is_some()
    }

    /// Exchanges messages and handles events until the payment ends, or only a commit can change anything.
    pub(super) fn rest(&mut self) {
        loop {
            // LDK needs several passes from an acknowledgement to the event that follows from it.
            for _ in 0..3 {
                self.our_events();
                self.fetch_our_messages();
            }
            if self.links.iter().all(|link| link.to_end.is_empty() && link.to_ours.is_empty()) {
                return;
            }
            while !self.links.iter().all(|link| link.to_end.is_empty() && link.to_ours.is_empty()) {
                if self.is_paid() {
                    return;
                }
                self.deliver_one();
            }
        }
    }
}
