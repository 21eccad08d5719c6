//! Asks the signer about HTLCs before they are forwarded. A refusal afterwards would hold the outgoing channel.

use std::{ops::RangeInclusive, time::Instant};

use holdfast_proto::{lightning::outpoint_to_wire, signer::v1};
use lightning::{chain::transaction::OutPoint, types::payment::PaymentHash};

use super::{STEPS, State, Steps};
use crate::session::off_the_workers;

/// An incoming HTLC that is irrevocably committed, and waits to be forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// Of the channel that it came through.
    pub funding: OutPoint,
    pub payment_hash: PaymentHash,
    pub amount_msat: u64,
    pub expiry: u32,
    /// The expiries that the outgoing HTLC may have.
    pub outgoing_expiry: RangeInclusive<u32>,
}

/// Whether an incoming HTLC covers its forward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cover {
    Covered,
    /// Fail the HTLC back. This is the rule, and why it applies.
    Uncovered(String),
    /// Ask again later: the signer lacks blocks or facts.
    Unknown,
}

impl Steps {
    /// Returns the signer's verdict on each forward. The same call tells it the waiting facts. Blocks until it answers.
    pub fn check_forwards(&self, forwards: &[Forward]) -> Vec<Cover> {
        self.check_forwards_into(forwards, &[])
    }

    /// The same, with the funding outputs of the channels through which each may leave, if those are unconfirmed or have no
    /// anchors.
    pub fn check_forwards_into(&self, forwards: &[Forward], onward: &[Vec<OutPoint>]) -> Vec<Cover> {
        let mut forwards: Vec<_> = forwards.iter().map(to_wire).collect();
        for (forward, onward) in forwards.iter_mut().zip(onward) {
            forward.onward = onward.iter().map(outpoint_to_wire).collect();
        }
        forwards.chunks(STEPS).flat_map(|some| self.check_some(some)).collect()
    }

    /// Whether to fail a payment to us, because its claim would take room in the bound that outgoing HTLCs rely on.
    pub fn is_declined(&self, hash: &PaymentHash) -> bool {
        self.lock().declined.contains_key(&hash.0[..])
    }

    pub(super) fn note_declined(&self, hashes: &[Vec<u8>], asked: Instant) {
        let (mut state, now) = (self.lock(), Instant::now());
        // An answer that has arrived in the meantime may be the newer one.
        state.declined.retain(|_, answered| *answered > asked);
        state.declined.extend(hashes.iter().map(|hash| (hash.clone(), now)));
    }

    fn check_some(&self, forwards: &[v1::Forward]) -> Vec<Cover> {
        let verified = self.lock().verified;
        // The facts that complete these HTLCs may be on their way in another thread.
        let is_telling = |state: &mut State| {
            state.complete().any(|fact| fact.number < verified && state.busy.contains(&fact.channel))
        };
        off_the_workers(|| self.ended.wait_while(&mut self.lock(), is_telling));
        let mut untold = self.untold();
        let (turn, _) = self.take_idle(&mut untold, verified);
        self.advance(untold);

        let request = v1::AdvanceRequest { forwards: forwards.to_vec(), ..Default::default() };
        let answer = self.session.ask("advance", |signer| {
            let is_behind = turn.is_signer_behind();
            Ok((turn.send(signer, request.clone())?.obstacles, is_behind))
        });
        let answer = answer.ok().filter(|(obstacles, _)| obstacles.len() == forwards.len());
        let Some((obstacles, is_behind)) = answer else { return vec![Cover::Unknown; forwards.len()] };
        let cover = |obstacle: String| match (obstacle.is_empty(), is_behind) {
            (true, _) => Cover::Covered,
            (false, true) => Cover::Unknown,
            (false, false) => Cover::Uncovered(obstacle),
        };
        obstacles.into_iter().map(cover).collect()
    }
}

fn to_wire(forward: &Forward) -> v1::Forward {
    let Forward { funding, payment_hash, amount_msat, expiry, outgoing_expiry } = forward;
    let payment_hash = payment_hash.0.to_vec();
    v1::Forward {
        funding_outpoint: Some(outpoint_to_wire(funding)),
        incoming: Some(v1::Htlc { offered: false, amount_msat: *amount_msat, cltv_expiry: *expiry, payment_hash }),
        earliest_expiry: *outgoing_expiry.start(),
        latest_expiry: *outgoing_expiry.end(),
        onward: vec![],
    }
}
