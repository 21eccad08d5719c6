//! An honest node meets every order of steps of a payment, a forward and a deposit in one channel. Only a forward
//! may need room, and when all have ended, all room is back.

use std::collections::HashSet;

use holdfast_signer_kernel::{Change, Channel, Commitment, Gap, Hash, Payment, Sat, sat, sat_up};

use crate::{DEFENDED, kinds};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ordered,
    /// Its money comes in through another channel.
    Forward,
    Deposit,
}

const KINDS: [Kind; 3] = [Kind::Ordered, Kind::Forward, Kind::Deposit];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    New,
    Pending,
    Settled,
    Failed,
    /// Settled, and in the book value.
    Booked,
}

/// The state of each HTLC in the older and in the newer commitment.
type Pair = [[State; 3]; 2];

struct Setup {
    kind: Channel,
    msat: u64,
}

impl Setup {
    fn signed_msat(&self, of: usize) -> Sat {
        Sat::from(self.msat) * if KINDS[of] == Kind::Deposit { 1 } else { -1 }
    }

    fn sum_sat(&self, counts: impl Fn(usize) -> bool) -> Sat {
        sat(self.kind.book_sat * 1000 + (0..3).filter(|of| counts(*of)).map(|of| self.signed_msat(of)).sum::<Sat>())
    }

    fn commitment(&self, states: &[State; 3]) -> Commitment {
        let is_out = |of: usize| KINDS[of] != Kind::Deposit && states[of] == State::Pending;
        Commitment {
            balance_sat: self.sum_sat(|of| is_out(of) || matches!(states[of], State::Settled | State::Booked)),
            unbooked_sat: if states[2] == State::Settled { sat(self.msat) } else { 0 },
            outgoing: (0..3).filter(|of| is_out(*of)).map(|of| (hash(of), self.msat)).collect(),
            paid: (0..2).filter(|of| states[*of] == State::Settled).map(|of| (hash(of), self.msat)).collect(),
            incoming: if states[2] == State::Pending { self.kind.peers_htlcs } else { 0 },
        }
    }

    fn channel(&self, pair: &Pair) -> Channel {
        let has = |of: usize, state| pair.iter().any(|states| states[of] == state);
        let payment = |of: usize| {
            let ordered_msat = if KINDS[of] == Kind::Ordered { self.msat } else { 0 };
            (hash(of), Payment { ordered_msat, ..Payment::default() })
        };
        Channel {
            book_sat: self.sum_sat(|of| has(of, State::Booked)),
            commitments: pair.iter().map(|states| self.commitment(states)).collect(),
            payments: (0..2).filter(|of| has(*of, State::Pending) || has(*of, State::Settled)).map(payment).collect(),
            ..self.kind.clone()
        }
    }

    /// Each next state, what it changes outside the channel, and whether the node asks before it.
    fn steps(&self, [old, new]: Pair) -> Vec<(Pair, Change, bool)> {
        let with = |of: usize, state| {
            let mut next = new;
            next[of] = state;
            next
        };
        if old != new {
            return vec![([new, new], Change::default(), false)];
        }
        let of_htlc = |of: usize| match new[of] {
            State::New => vec![([new, with(of, State::Pending)], Change::default(), KINDS[of] == Kind::Forward)],
            State::Pending => {
                [State::Settled, State::Failed].map(|end| ([new, with(of, end)], Change::default(), false)).into()
            }
            State::Settled => {
                let is_deposit = KINDS[of] == Kind::Deposit;
                let outside =
                    if is_deposit { Change::debit(sat(self.msat)) } else { Change::credit(sat_up(self.msat)) };
                vec![([with(of, State::Booked); 2], outside, is_deposit && self.could_lose_a_deposit())]
            }
            State::Failed | State::Booked => vec![],
        };
        (0..3).flat_map(of_htlc).collect()
    }

    /// In such a channel, a receipt needs room, and so the node asks before it claims a payment.
    fn could_lose_a_deposit(&self) -> bool {
        !self.kind.has_anchors || self.kind.penalty_sat.is_some()
    }
}

fn hash(of: usize) -> Hash {
    [of as u8; 32]
}

#[test]
fn a_full_bound_holds_up_no_step_of_a_peer_no_ordered_payment_and_no_receipt_and_all_room_returns() {
    for (kind, msat) in
        kinds(1_000_000).into_iter().flat_map(|kind| [1, 700_500, 200_000_000].map(|msat| (kind.clone(), msat)))
    {
        let (setup, start) = (Setup { kind, msat }, [[State::New; 3]; 2]);
        let value = |pair: &Pair| setup.channel(pair).value(DEFENDED);
        let (mut seen, mut open) = (HashSet::from([start]), vec![start]);
        while let Some(pair) = open.pop() {
            let steps = setup.steps(pair);
            if steps.is_empty() && !setup.could_lose_a_deposit() {
                assert_eq!(value(&pair).at_risk_sat(), value(&start).at_risk_sat(), "{pair:?}");
            }
            for (next, outside, is_asked) in steps {
                // The node asks before an ordered payment, which may take a satoshi of rounding.
                let is_ordered_now = |of: usize| {
                    KINDS[of] == Kind::Ordered && (pair[1][of], next[1][of]) == (State::New, State::Pending)
                };
                let limit_sat = if (0..3).any(is_ordered_now) { 1 } else { -1 };
                let verdict = Gap::default().admit(Change::of(value(&pair), value(&next)) + outside, limit_sat);
                assert!(is_asked || verdict.is_ok(), "{msat} msat, from {pair:?} to {next:?} in {:?}", setup.kind);
                assert_eq!(verdict.unwrap_or_else(|gap| gap).lost_sat, 0, "from {pair:?} to {next:?}");
                open.extend(seen.insert(next).then_some(next));
            }
        }
    }
}
