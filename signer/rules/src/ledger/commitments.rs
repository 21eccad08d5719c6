//! Records new commitments, and whether each removed HTLC was settled or has failed.
//!
//! A false outcome gains a thief nothing: settling needs the preimage, and the book shows what the balance lacks.

use std::{iter, ops::Range};

use holdfast_signer_kernel::ROUNDING_MSAT;

use super::{FundingSpend, Htlc, Ledger, Listed, Money, PLACES, STRAY, Side, State};

impl Ledger {
    /// An imagined channel with only these HTLCs, to see what they add to an account.
    pub(super) fn offering(htlcs: Vec<Listed>) -> Self {
        let mut ledger = Self::default();
        ledger.commit(FundingSpend::Commitment(Side::Counterparty, 0), &Money { htlcs, ..Money::default() });
        ledger
    }

    /// Records the money of a new commitment or close.
    pub fn commit(&mut self, place: FundingSpend, money: &Money) {
        if self.ended {
            return;
        }
        let before = self.before(place);
        // Several closes may be signed, and the peer chooses.
        let lowest = if place == FundingSpend::Close { self.balances[place.index()] } else { None };
        let (is_ours, place) = (matches!(place, FundingSpend::Commitment(Side::Holder, _)), place.index());
        self.balances[place] = Some(lowest.map_or(money.balance_msat, |lowest| lowest.min(money.balance_msat)));
        for (hash, preimage) in &money.preimages {
            let known = self.range(hash);
            self.htlcs[known].iter_mut().for_each(|htlc| htlc.preimage = Some(*preimage));
        }
        if let (Some(before), Some(stated)) = (before, &money.settled) {
            let claims = if is_ours { self.acknowledged_claims(before) } else { vec![] };
            let unstated = claims.iter().filter(|claim| !stated.contains(claim));
            self.fill(place, Some(before), stated.iter().chain(unstated), &money.htlcs);
            if self.surplus(place, before).unsigned_abs() <= ROUNDING_MSAT {
                return self.forget_failed();
            }
        }
        self.fill(place, before, iter::empty(), &money.htlcs);
        if let Some(before) = before {
            self.infer(place, before, money);
        }
        self.forget_failed();
    }

    /// Our claims that the peer has acknowledged with a revocation, and that our next commitment therefore has (BOLT 2).
    fn acknowledged_claims(&self, before: usize) -> Vec<Listed> {
        let theirs = [0, 1].map(|number| FundingSpend::Commitment(Side::Counterparty, number).index());
        let groups = self.htlcs.chunk_by(|one, other| one.listed == other.listed);
        let new = |equal: &[Htlc]| {
            let settled = |place: usize| equal.iter().filter(|htlc| htlc.state(place) == State::Settled).count();
            let count = self.places().filter(|place| theirs.contains(place)).map(settled).min().unwrap_or(0);
            iter::repeat_n(equal[0].listed, count.saturating_sub(settled(before)))
        };
        groups.filter(|equal| !equal[0].listed.outgoing).flat_map(new).collect()
    }

    /// Sets the state of every HTLC in a transaction.
    fn fill<'a>(
        &mut self,
        place: usize,
        before: Option<usize>,
        settled: impl Iterator<Item = &'a Listed>,
        pending: &[Listed],
    ) {
        let was = |htlc: &Htlc, state: State| before.is_some_and(|before| htlc.state(before) == state);
        for htlc in &mut self.htlcs {
            let state = if was(htlc, State::Settled) { State::Settled } else { State::Absent };
            htlc.set(place, state);
        }
        for listed in settled {
            let equal = self.equal_to(listed);
            let open = self.htlcs[equal].iter_mut().filter(|htlc| {
                was(htlc, State::Pending) && htlc.state(place) == State::Absent && htlc.preimage.is_some()
            });
            // Of equal HTLCs, both sides settle the same one, and strays come last.
            if let Some(htlc) = open.max_by_key(|htlc| (htlc.is_settled(), htlc.states & STRAY == 0)) {
                htlc.set(place, State::Settled);
            }
        }
        pending.iter().for_each(|listed| self.list(place, before, listed));
    }

    /// The previous transaction, if its amounts are known.
    fn before(&self, place: FundingSpend) -> Option<usize> {
        match place {
            FundingSpend::Commitment(_, 0) => None,
            FundingSpend::Commitment(side, number) => Some(FundingSpend::Commitment(side, number - 1).index()),
            FundingSpend::Close => (0..PLACES - 1).find(|place| self.balances[*place].is_some()),
        }
        .filter(|before| self.balances[*before].is_some())
    }

    /// Marks an HTLC as pending. Of several equal ones, takes one that was pending before.
    fn list(&mut self, place: usize, before: Option<usize>, listed: &Listed) {
        let Range { start, end } = self.equal_to(listed);
        let find = |state| {
            (start..end).find(|i| {
                let htlc = &self.htlcs[*i];
                let was = before.map_or(State::Absent, |before| htlc.state(before));
                htlc.state(place) == State::Absent && was == state
            })
        };
        let known = find(State::Pending).or_else(|| find(State::Absent));
        if known.is_none() {
            self.htlcs.insert(end, Htlc { listed: *listed, preimage: None, states: 0 });
        }
        self.htlcs[known.unwrap_or(end)].set(place, State::Pending);
    }

    /// For callers that state no outcomes, such as earlier releases. An HTLC that is gone was settled if its preimage is known,
    /// except for up to four whose failure explains the balance.
    fn infer(&mut self, place: usize, before: usize, money: &Money) {
        let mut gone = Vec::new();
        for (i, htlc) in self.htlcs.iter_mut().enumerate() {
            if htlc.preimage.is_some() && (htlc.state(before), htlc.state(place)) == (State::Pending, State::Absent) {
                htlc.set(place, State::Settled);
                let msat = 0i64.saturating_add_unsigned(htlc.listed.amount_msat);
                gone.push((i, if htlc.listed.outgoing { -msat } else { msat }));
            }
        }
        // An HTLC that was just claimed, or is its payment's only one, is unlikely to have failed.
        gone.sort_by_cached_key(|(i, _)| {
            let hash = self.htlcs[*i].listed.hash;
            (money.preimages.iter().any(|(claimed, _)| *claimed == hash), self.of(&hash).len() == 1)
        });
        let surplus = self.surplus(place, before);
        // This search blocks the guard, so a request must not be able to prolong it.
        let mut quick = (0..=4).take_while(|most| gone.len().pow(*most) <= 1 << 20);
        for i in quick.find_map(|most| failed(&gone, surplus, most)).unwrap_or_default() {
            self.htlcs[i].set(place, State::Absent);
        }
    }

    fn surplus(&self, place: usize, before: usize) -> i64 {
        self.worth_at(place).unwrap_or(0).saturating_sub(self.worth_at(before).unwrap_or(0))
    }
}

/// Up to `most` HTLCs whose failure explains a surplus. Each comes with what its failure adds to our worth.
fn failed(htlcs: &[(usize, i64)], surplus: i64, most: u32) -> Option<Vec<usize>> {
    if surplus.unsigned_abs() <= ROUNDING_MSAT {
        return Some(vec![]);
    }
    let fewer = most.checked_sub(1)?;
    htlcs.iter().enumerate().find_map(|(i, (htlc, gain))| {
        Some([failed(&htlcs[i + 1..], surplus.saturating_add(*gain), fewer)?, vec![*htlc]].concat())
    })
}
