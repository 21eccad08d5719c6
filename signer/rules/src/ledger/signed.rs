//! The commitments as the kernel reads them: their balances and HTLCs, without any cover, expiry or charge.

use holdfast_signer_kernel::{Commitment, sat};

use super::{FORFEITED, Ledger, State};
use crate::bytes::Digest;

impl Ledger {
    pub fn commitments(&self) -> Vec<Commitment> {
        let of_place = |place: usize| {
            let mut commitment = Commitment { balance_sat: sat(self.balances[place]?), ..Commitment::default() };
            for htlc in &self.htlcs {
                match (htlc.listed.outgoing, htlc.state(place)) {
                    (true, State::Pending) => commitment.outgoing.push((htlc.listed.hash.0, htlc.listed.amount_msat)),
                    (true, State::Settled) => commitment.paid.push((htlc.listed.hash.0, htlc.listed.amount_msat)),
                    (false, State::Pending) => commitment.incoming += 1,
                    (false, State::Settled) => commitment.unbooked_sat += sat(htlc.listed.amount_msat),
                    (_, State::Absent) => {}
                }
            }
            Some(commitment)
        };
        self.places().filter_map(of_place).collect()
    }

    /// The most that has left for a payment through this channel, or can still leave.
    pub fn offered_msat(&self, hash: &Digest) -> u64 {
        self.sums(hash, true, |state, htlc| state != State::Absent && htlc.states & FORFEITED == 0).max().unwrap_or(0)
    }

    /// The most that any commitment has paid out for it.
    pub fn paid_msat(&self, hash: &Digest) -> u64 {
        self.sums(hash, true, |state, _| state == State::Settled).max().unwrap_or(0)
    }
}
