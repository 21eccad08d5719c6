//! The life of a grant: it rises when the leader asks, and ends as spending or returns to its purse.

use serde::{Deserialize, Serialize};

use crate::{Direction, Full, Funding, Hash, Limit, LimitUsage, Part, World};

/// Who pays for a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PaidFrom {
    Order,
    Forwards,
    Allowance,
    /// Nobody pays, because the hash has no valid preimage.
    Probe,
}

/// The money that is set aside for one hash. Its purse never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Grant {
    purse: PaidFrom,
    msat: u64,
    /// The part for which we have got something else: an arrival, or a payment by the allowance.
    repaid_msat: u64,
    /// The part that its purse does not count. That is what was repaid, as far as the limit on repayments allows.
    uncounted_msat: u64,
}

impl Grant {
    pub fn purse(&self) -> PaidFrom {
        self.purse
    }

    pub fn msat(&self) -> u64 {
        self.msat
    }

    pub fn repaid_msat(&self) -> u64 {
        self.repaid_msat
    }

    fn counted_msat(&self) -> u64 {
        self.msat.saturating_sub(self.uncounted_msat)
    }
}

impl PaidFrom {
    fn limit(self) -> Option<Limit> {
        match self {
            Self::Forwards => Some(Limit::Forwards),
            Self::Allowance => Some(Limit::Allowance),
            Self::Order | Self::Probe => None,
        }
    }
}

/// How an amount is paid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payer {
    /// The purse pays if it has room.
    Purse,
    /// An operator has let it pass, so no purse counts it.
    Pass,
    /// An earlier version has signed for it, so it counts even beyond its purse.
    Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused<R> {
    Full(Full),
    Order(R),
    /// The hash has a grant from this other purse.
    Taken(PaidFrom),
}

/// Makes every change to grants and purses.
pub struct Kernel<W>(pub W);

impl<W: World> Kernel<W> {
    /// Raises a grant to `total_msat`, so asking twice adds nothing.
    pub fn raise(
        &mut self,
        hash: &Hash,
        purse: PaidFrom,
        total_msat: u64,
        payer: Payer,
    ) -> Result<(), Refused<W::Refusal>> {
        let mut grant = self.0.grant(hash).unwrap_or(Grant { purse, msat: 0, repaid_msat: 0, uncounted_msat: 0 });
        if grant.purse != purse {
            return Err(Refused::Taken(grant.purse));
        }
        let more_msat = total_msat.saturating_sub(grant.msat);
        if more_msat == 0 {
            return Ok(());
        }
        match (payer, purse.limit()) {
            (Payer::Purse, Some(limit)) => self.check(limit, more_msat).map_err(Refused::Full)?,
            (Payer::Purse, None) if purse == PaidFrom::Order => {
                self.0.take_from_order(hash, more_msat).map_err(Refused::Order)?;
            }
            (Payer::Upgrade, Some(_)) => {}
            _ => grant.uncounted_msat += more_msat,
        }
        self.store(hash, Grant { msat: total_msat, ..grant });
        Ok(())
    }

    /// Lowers a grant to `total_msat`, but not below what its HTLCs have drawn.
    pub fn lower(&mut self, hash: &Hash, total_msat: u64) {
        let Some(grant) = self.0.grant(hash) else { return };
        let next = Grant { msat: grant.msat.min(total_msat.max(self.drawn_msat(hash))), ..grant };
        if grant.purse == PaidFrom::Order {
            self.0.return_to_order(hash, grant.counted_msat() - next.counted_msat());
        }
        self.store(hash, next);
    }

    /// Returns the most that has left for a hash or can still leave, if each peer publishes the worst transaction.
    pub fn drawn_msat(&self, hash: &Hash) -> u64 {
        drawn_msat(&self.0.parts(hash))
    }

    /// Returns by how much the HTLCs of a hash exceed its grant. No step may raise a draw unless this is zero afterwards.
    pub fn missing_msat(&self, hash: &Hash) -> u64 {
        self.drawn_msat(hash).saturating_sub(self.0.grant(hash).map_or(0, |grant| grant.msat))
    }

    /// Counts money that leaves without an HTLC.
    pub fn spend(&mut self, limit: Limit, msat: u64, payer: Payer) -> Result<(), Full> {
        match payer {
            Payer::Purse => self.check(limit, msat)?,
            Payer::Pass => return Ok(()),
            Payer::Upgrade => {}
        }
        self.change_purses(|purses| purses.spend(limit, msat));
        Ok(())
    }

    /// Lets the allowance repay a part of a forward that no incoming HTLC will repay.
    pub fn write_off(&mut self, hash: &Hash, msat: u64) -> Result<(), Full> {
        if let Some(grant) = self.0.grant(hash).filter(|grant| grant.purse == PaidFrom::Forwards) {
            self.repay(hash, grant, msat, msat);
        }
        self.spend(Limit::Allowance, msat, Payer::Purse)
    }

    /// Books the incoming HTLCs of a hash that are ours for good, and returns the amount that counts towards a receipt.
    pub fn book_arrivals(&mut self, hash: &Hash) -> u64 {
        let parts = self.0.parts(hash);
        let mut arrived_msat = 0u64;
        for part in &parts {
            let Some(msat) = part.arrival_msat() else { continue };
            self.0.book(&part.channel, hash, Direction::Incoming, part.book.plus(msat));
            if part.funding == Funding::Confirmed {
                arrived_msat = arrived_msat.saturating_add(msat);
            }
        }
        let Some(grant) = self.0.grant(hash).filter(|grant| grant.purse.limit().is_some()) else {
            return arrived_msat;
        };
        let repaid_msat = arrived_msat.min(drawn_msat(&parts).saturating_sub(grant.repaid_msat));
        let refilled_msat = match grant.purse {
            // Without an order, a thief could pay under the hash of each deposit, and the deposit would refill the
            // allowance. The order also limits the amount, so strangers' forwards cannot stop a rebalance.
            PaidFrom::Allowance => self.0.use_rebalance(hash, repaid_msat),
            _ => self.admit_repayment(repaid_msat),
        };
        self.repay(hash, grant, repaid_msat, refilled_msat);
        arrived_msat - repaid_msat
    }

    /// Turns the draws of a hash into spending once its HTLCs have ended. Call it after [`Self::book_arrivals`].
    pub fn book_spending(&mut self, hash: &Hash) {
        let parts = self.0.parts(hash);
        let purse = self.0.grant(hash).map(|grant| grant.purse);
        // A payer who stalls must keep the grant open. Otherwise, midnight would make room for the next one.
        let awaits_repayment = purse.and_then(PaidFrom::limit).is_some();
        if parts.iter().any(|part| part.is_sending || awaits_repayment && part.is_receiving) {
            return;
        }
        self.shrink(hash, drawn_msat(&parts));
        for part in &parts {
            let paid_msat = if purse == Some(PaidFrom::Probe) { 0 } else { part.draw_msat() };
            self.0.book(&part.channel, hash, Direction::Outgoing, part.book.minus(paid_msat));
        }
    }

    /// Call it after new blocks, with what a hash had drawn before them.
    ///
    /// A final timeout or penalty gives a draw back. Only the chain vouches for that, so it counts like a repayment.
    pub fn follow_chain(&mut self, hash: &Hash, drawn_before_msat: u64) {
        let Some(grant) = self.0.grant(hash) else { return };
        let Some(limit) = grant.purse.limit() else { return };
        let back_msat = drawn_before_msat.saturating_sub(self.drawn_msat(hash));
        let unproven_msat = back_msat - self.admit_repayment(back_msat);
        // What was repaid stays with the parts that are still drawn.
        let next = Grant { msat: grant.msat.saturating_sub(unproven_msat), ..grant };
        self.change_purses(|purses| purses.spend(limit, grant.counted_msat() - next.counted_msat()));
        self.store(hash, next);
    }

    /// Takes an amount that has left out of its grant.
    fn shrink(&mut self, hash: &Hash, msat: u64) {
        let Some(grant) = self.0.grant(hash) else { return };
        let next = Grant {
            msat: grant.msat.saturating_sub(msat),
            repaid_msat: grant.repaid_msat.saturating_sub(msat),
            uncounted_msat: grant.uncounted_msat.saturating_sub(msat),
            ..grant
        };
        let spent_msat = grant.counted_msat() - next.counted_msat();
        if let Some(limit) = grant.purse.limit() {
            self.change_purses(|purses| purses.spend(limit, spent_msat));
        } else if grant.purse == PaidFrom::Order && msat > 0 {
            self.0.spend_order(hash, spent_msat);
        }
        self.store(hash, next);
    }

    fn repay(&mut self, hash: &Hash, grant: Grant, msat: u64, refilled_msat: u64) {
        let repaid_msat = grant.repaid_msat.saturating_add(msat);
        let uncounted_msat = grant.uncounted_msat.saturating_add(refilled_msat);
        self.store(hash, Grant { repaid_msat, uncounted_msat, ..grant });
    }

    /// Counts a repayment, and returns the part that today's limit has room for.
    fn admit_repayment(&mut self, msat: u64) -> u64 {
        let admitted_msat = match self.check(Limit::Repayments, msat) {
            Ok(()) => msat,
            Err(full) => full.limit_msat.saturating_sub(full.used_msat),
        };
        self.change_purses(|purses| purses.spend(Limit::Repayments, admitted_msat));
        admitted_msat
    }

    fn check(&self, limit: Limit, msat: u64) -> Result<(), Full> {
        self.0.purses().on(self.0.day()).check(limit, msat, |limit| self.0.limit_msat(limit))
    }

    /// Every change of a grant goes through here, so its purse always has the sum.
    fn store(&mut self, hash: &Hash, mut grant: Grant) {
        grant.repaid_msat = grant.repaid_msat.min(grant.msat);
        grant.uncounted_msat = grant.uncounted_msat.min(grant.msat);
        if let Some(limit) = grant.purse.limit() {
            let before_msat = self.0.grant(hash).map_or(0, |before| before.counted_msat());
            self.change_purses(|purses| purses.regrant(limit, before_msat, grant.counted_msat()));
        }
        self.0.store_grant(hash, (grant.msat > 0).then_some(grant));
    }

    fn change_purses(&mut self, change: impl FnOnce(&mut LimitUsage)) {
        let mut purses = self.0.purses().on(self.0.day());
        change(&mut purses);
        self.0.store_purses(purses);
    }
}

fn drawn_msat(parts: &[Part]) -> u64 {
    parts.iter().map(Part::draw_msat).fold(0, u64::saturating_add)
}
