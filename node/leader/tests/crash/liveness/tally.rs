//! Counts what the runs have done, so that a search can show that it has reached everything.

use std::{collections::BTreeSet, fmt};

use super::{
    messages::MESSAGES,
    scenarios::Scenario,
    states::{STATES, State},
};

#[derive(Default)]
pub struct Tally {
    pub seeds: u64,
    pub cases: u64,
    /// Cases that never came to their attack.
    pub missed: u64,
    pub hostile_messages: u64,
    /// The hostile messages that were changed, invented or out of order.
    pub attacks: u64,
    pub customer_payments: u64,
    pub crashes: u64,
    pub peer_panics: u64,
    /// The published commitments after which our node's money was counted.
    pub recoveries: u64,
    /// Each type of message that came out of turn, with our node's state then.
    pub invented: BTreeSet<(State, &'static str)>,
    /// The scenarios in which a payment to or from the hostile peer has succeeded.
    pub paid_in: BTreeSet<Scenario>,
}

impl Tally {
    pub fn add(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.cases += other.cases;
        self.missed += other.missed;
        self.hostile_messages += other.hostile_messages;
        self.attacks += other.attacks;
        self.customer_payments += other.customer_payments;
        self.crashes += other.crashes;
        self.peer_panics += other.peer_panics;
        self.recoveries += other.recoveries;
        self.invented.extend(other.invented);
        self.paid_in.extend(other.paid_in);
    }

    pub fn must_have_reached_everything(&self) {
        let mut states = Vec::from(STATES.map(|(state, _)| state));
        states.retain(|state| self.invented.iter().all(|(reached, _)| reached != state));
        let mut messages: Vec<_> = MESSAGES.iter().map(|message| message.name).collect();
        messages.retain(|name| self.invented.iter().all(|(_, sent)| sent != name));
        let mut unpaid = Vec::from(Scenario::PAYMENTS);
        unpaid.retain(|scenario| !self.paid_in.contains(scenario));
        assert_eq!((states, messages, unpaid), Default::default(), "never reached, never sent, never paid");
        self.must_have_attacked();
    }

    pub fn must_have_attacked(&self) {
        assert!(self.missed < 5 + self.cases / 5, "too many cases have missed their attack");
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seeds, cases, missed, hostile_messages, attacks, customer_payments, crashes, peer_panics, .. } =
            self;
        writeln!(f, "{seeds} runs with {cases} cases, of which {missed} never came to their attack")?;
        writeln!(f, "{hostile_messages} hostile messages, {attacks} of them changed or out of turn")?;
        writeln!(f, "{} of {} pairs of state and message", self.invented.len(), STATES.len() * MESSAGES.len())?;
        writeln!(f, "{} published commitments whose money was counted", self.recoveries)?;
        write!(f, "{customer_payments} customer payments, {crashes} takeovers, {peer_panics} panics of the peer itself")
    }
}
