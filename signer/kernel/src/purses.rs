//! The sums that the loss bound limits.

use serde::{Deserialize, Serialize};

/// A daily limit on money that leaves without an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The purse for forwards.
    Forwards,
    /// The purse for all other payments.
    Allowance,
    /// The sum of both purses, and of the channels that were funded without an order.
    Total,
    /// How much may flow back into the purses.
    Repayments,
}

/// A limit has too little room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full {
    pub limit: Limit,
    pub limit_msat: u64,
    pub used_msat: u64,
    pub needed_msat: u64,
}

/// The record of how much of each [`Limit`] is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LimitUsage {
    day: u64,
    /// Both are indexed by [`Limit`]. Invented channels can exceed 64 bits together.
    granted_msat: [u128; 4],
    spent_msat: [u128; 4],
}

impl LimitUsage {
    /// Returns the record as it is on this day. Grants stay, or peers could pile up weeks of forwards before an attack.
    pub fn on(self, day: u64) -> Self {
        if day == self.day { self } else { Self { day, spent_msat: [0; 4], ..self } }
    }

    /// Returns the record of a guard that has lost its grants. They count as spent.
    pub fn without_grants(self) -> Self {
        let spent_msat = core::array::from_fn(|limit| self.spent_msat[limit] + self.granted_msat[limit]);
        Self { granted_msat: [0; 4], spent_msat, ..self }
    }

    /// Returns the sum of the open grants, less their repayments.
    pub fn granted_msat(&self, limit: Limit) -> u64 {
        u64::try_from(self.granted_msat[limit as usize]).unwrap_or(u64::MAX)
    }

    /// Returns what has left today and was not repaid.
    pub fn spent_msat(&self, limit: Limit) -> u64 {
        u64::try_from(self.spent_msat[limit as usize]).unwrap_or(u64::MAX)
    }

    pub fn used_msat(&self, limit: Limit) -> u64 {
        self.granted_msat(limit).saturating_add(self.spent_msat(limit))
    }

    /// Checks that a further amount fits. `sizes` returns the size of a limit, if it has one.
    pub fn check(&self, limit: Limit, needed_msat: u64, sizes: impl Fn(Limit) -> Option<u64>) -> Result<(), Full> {
        for &limit in limit.and_total() {
            let used_msat = self.used_msat(limit);
            if let Some(limit_msat) = sizes(limit)
                && needed_msat > limit_msat.saturating_sub(used_msat)
            {
                return Err(Full { limit, limit_msat, used_msat, needed_msat });
            }
        }
        Ok(())
    }

    pub(crate) fn regrant(&mut self, limit: Limit, before_msat: u64, after_msat: u64) {
        for &limit in limit.and_total() {
            let granted = &mut self.granted_msat[limit as usize];
            *granted = *granted + u128::from(after_msat) - u128::from(before_msat);
        }
    }

    pub(crate) fn spend(&mut self, limit: Limit, msat: u64) {
        for &limit in limit.and_total() {
            self.spent_msat[limit as usize] += u128::from(msat);
        }
    }
}

impl Limit {
    /// Returns all limits that an amount for this one counts against.
    fn and_total(self) -> &'static [Self] {
        match self {
            Self::Forwards => &[Self::Forwards, Self::Total],
            Self::Allowance => &[Self::Allowance, Self::Total],
            Self::Total => &[Self::Total],
            Self::Repayments => &[Self::Repayments],
        }
    }
}
