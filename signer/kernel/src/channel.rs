//! What an open channel is worth.
//!
//! The peer's own steps must never lower that, because the node cannot refuse them. So the worth allows in advance for all
//! HTLCs that the peer may offer, and it relies on none of them. Only the penalty for more than 64 of our own HTLCs relies on
//! the peer's balance, so the node keeps a margin there.

use alloc::{collections::BTreeMap, vec::Vec};

use crate::{DUST_SAT, Prices, Sat, sat, sat_up};

/// A payment hash.
pub type Hash = [u8; 32];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Funding {
    /// The peer has promised it, or we cannot close the channel alone. Anybody can promise, so only our debts count.
    Promised,
    /// We are about to pay it. What we give away counts already, but no close can cost anything yet.
    Planned,
    /// We have signed it, or it has confirmed.
    Paid,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Channel {
    pub funding: Funding,
    pub has_anchors: bool,
    /// If we pay the commitments' fee: the highest rate of those that are not revoked.
    pub own_rate: Option<Prices>,
    /// How many HTLCs the peer may offer at a time.
    pub peers_htlcs: u64,
    /// The least [penalty](Prices::penalty_sat) of all commitments that we have ever signed for the peer.
    pub penalty_sat: Option<Sat>,
    /// Our balance if every payment fails that has not ended yet.
    pub book_sat: Sat,
    /// All transactions that can close the channel and are not revoked.
    pub commitments: Vec<Commitment>,
    /// The outgoing payments that have not ended yet.
    pub payments: BTreeMap<Hash, Payment>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commitment {
    /// Our balance, before the fee.
    pub balance_sat: Sat,
    /// The part of it that came with payments that have not ended yet. It is kept for their receipts.
    pub unbooked_sat: Sat,
    /// The outgoing HTLCs, in millisatoshi, with those that are too small for an output.
    pub outgoing: Vec<(Hash, u64)>,
    /// Those that it has paid out against their preimage, of payments that have not ended yet.
    pub paid: Vec<(Hash, u64)>,
    /// The number of incoming HTLCs.
    pub incoming: u64,
}

/// One channel's part in an outgoing payment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Payment {
    /// What operators have ordered for its hash.
    pub ordered_msat: u64,
    /// The most that has left or can leave through all other channels.
    pub elsewhere_msat: u64,
    /// Nobody can claim it, so it needs no operator's order. But its HTLCs cost fees like any other.
    pub is_probe: bool,
}

impl Payment {
    /// The part of the order that belongs to this channel. The other channels come first, so no part counts twice.
    ///
    /// A step in one channel can therefore lower the worth of another, and must be judged with it.
    pub fn share_msat(&self) -> u64 {
        self.ordered_msat.saturating_sub(self.elsewhere_msat)
    }
}

/// Both amounts include the orders that were carried out, until their payments have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Value {
    pub book_sat: Sat,
    /// At most the book value, so no gain makes room before it is booked.
    pub worth_sat: Sat,
}

impl Value {
    pub fn at_risk_sat(self) -> Sat {
        self.book_sat - self.worth_sat
    }
}

impl Channel {
    /// `prices` are those at the defended fee rate.
    pub fn value(&self, prices: Prices) -> Value {
        let worths = self.commitments.iter().map(|commitment| self.worth_sat(prices, commitment));
        let mut worth_sat = worths.fold(self.book_sat, Sat::min);
        if let (Funding::Paid, Some(penalty_sat)) = (self.funding, self.penalty_sat) {
            // The peer may have spent what one commitment has paid it, and then the order is used up.
            let paid = self.commitments.iter().map(|commitment| self.ordered_sat(&commitment.paid, &[]));
            worth_sat = worth_sat.min(penalty_sat + paid.max().unwrap_or(0));
        }
        match self.funding {
            Funding::Promised => Value { book_sat: self.book_sat.min(0), worth_sat: worth_sat.min(0) },
            Funding::Planned | Funding::Paid => Value { book_sat: self.book_sat, worth_sat },
        }
    }

    fn worth_sat(&self, prices: Prices, commitment: &Commitment) -> Sat {
        // A balance without an output is only a guess, so take the highest. It is worth nothing anyway.
        let balance_sat = commitment.balance_sat.max(DUST_SAT.into()) - commitment.unbooked_sat;
        let balance_sat = if balance_sat > DUST_SAT.into() { balance_sat } else { balance_sat.min(0) };
        // An ordered HTLC comes back to us, or its order is carried out. Any other is worth nothing.
        let owned_sat = balance_sat + self.ordered_sat(&commitment.paid, &commitment.outgoing);
        if self.funding != Funding::Paid {
            return owned_sat;
        }
        // Nobody can raise the fee of a commitment without anchors, so all that we own in it can stay frozen.
        if !self.has_anchors {
            return owned_sat.min(0);
        }
        let unordered = self.unordered(commitment);
        let (outgoing, incoming) = (unordered.len() as u64, commitment.incoming.max(self.peers_htlcs));
        let own_sat = self.own_rate.map_or(0, |rate| {
            let usual = Prices { sat_per_kw: rate.sat_per_kw.min(prices.sat_per_kw) };
            let all = commitment.outgoing.len() as u64;
            rate.commitment_sat(all + incoming)
                - usual.usual_htlcs_sat(incoming)
                - usual.crowding_sat(all - outgoing, 0)
        });
        let claims = unordered.into_iter().map(|msat| sat_up(msat).min(prices.claim_sat()));
        let cost_sat = claims.sum::<Sat>() + own_sat.max(prices.crowding_sat(outgoing, incoming));
        // Nobody spends more on a close than it brings. But the commitment's own fee also takes what is not booked yet.
        let most_sat = own_sat.min(commitment.balance_sat).max(owned_sat);
        owned_sat - cost_sat.min(most_sat)
    }

    /// The amounts of the outgoing HTLCs that no operator's order covers in full. The usual on-chain fees of all others are
    /// outside the bound, so that no payee can fill it by holding payments.
    fn unordered(&self, commitment: &Commitment) -> Vec<u64> {
        let orders = self.payments.iter().filter(|(_, payment)| !payment.is_probe);
        let mut left: BTreeMap<Hash, u64> = orders.map(|(hash, payment)| (*hash, payment.share_msat())).collect();
        let mut is_ordered = |(hash, msat): &(Hash, u64)| {
            let left_msat = left.entry(*hash).or_default();
            let fits = (1..=*left_msat).contains(msat);
            *left_msat = left_msat.saturating_sub(*msat);
            fits
        };
        commitment.paid.iter().for_each(|htlc| _ = is_ordered(htlc));
        commitment.outgoing.iter().filter(|htlc| !is_ordered(htlc)).map(|(_, msat)| *msat).collect()
    }

    /// The part of these HTLCs that operators have ordered. Pending ones are rounded down, so that no failure lowers the worth.
    fn ordered_sat(&self, paid: &[(Hash, u64)], pending: &[(Hash, u64)]) -> Sat {
        let mut sums = BTreeMap::<Hash, [u64; 2]>::new();
        for (kind, htlcs) in [paid, pending].into_iter().enumerate() {
            for (hash, msat) in htlcs {
                let sum = &mut sums.entry(*hash).or_default()[kind];
                *sum = sum.saturating_add(*msat);
            }
        }
        let of_payment = |(hash, [paid_msat, pending_msat]): (Hash, [u64; 2])| {
            let share_msat = self.payments.get(&hash).map_or(0, Payment::share_msat);
            sat_up(share_msat.min(paid_msat)).max(sat(share_msat.min(paid_msat.saturating_add(pending_msat))))
        };
        sums.into_iter().map(of_payment).sum()
    }
}
