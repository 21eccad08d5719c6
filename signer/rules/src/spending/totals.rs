//! The daily totals that the grants of orders count against: an operator's `daily_orders_sat`, and a tier of the policy.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{books::Books, life::former};
use crate::quorum::policy::MOST_TIERS;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Total {
    Operator(String),
    Tier(usize),
}

impl Total {
    pub fn all(books: &dyn Books) -> Vec<Self> {
        let operators = books.daily_orders_sat().keys().cloned().map(Self::Operator);
        operators.chain((0..MOST_TIERS).map(Self::Tier)).collect()
    }

    /// Returns `None` for an operator without a cap, and for a tier that the policy lacks.
    pub fn limit_sat(&self, books: &dyn Books) -> Option<u64> {
        match self {
            Self::Operator(name) => books.daily_orders_sat().get(name).copied(),
            Self::Tier(index) => books.node().policy.as_ref().and_then(|policy| policy.daily_sat(*index)),
        }
    }

    pub fn used_msat(&self, books: &dyn Books) -> u64 {
        Totals::today(books).used_msat.get(self).copied().unwrap_or(0)
    }
}

/// Returns how much still fits into all of these totals today.
pub(crate) fn left_msat(books: &dyn Books, totals: &[Total]) -> u64 {
    let left_msat = |total: &Total| match (total.limit_sat(books), total) {
        (Some(sat), _) => sat.saturating_mul(1000).saturating_sub(total.used_msat(books)),
        (None, Total::Operator(_)) => u64::MAX,
        (None, Total::Tier(_)) => 0,
    };
    totals.iter().map(left_msat).min().unwrap_or(u64::MAX)
}

/// The record of one day's totals. It has no expiry, so only the guard's next day renews it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    day: u64,
    used_msat: BTreeMap<Total, u64>,
}

impl Totals {
    pub(crate) fn today(books: &dyn Books) -> Self {
        let day = books.today().day;
        match books.totals() {
            Some(totals) if totals.day == day => totals.clone(),
            Some(_) => Self { day, ..Self::default() },
            None => {
                let counted =
                    Total::all(books).into_iter().map(|it| (it.clone(), former::counted_msat(books, &it, day)));
                Self { day, used_msat: counted.filter(|(_, msat)| *msat > 0).collect() }
            }
        }
    }
}

/// An amount that was added to some totals on one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Charge {
    day: u64,
    totals: Vec<Total>,
    msat: u64,
}

impl Charge {
    /// Adds an amount to those of the totals that have a limit.
    pub fn new(books: &mut dyn Books, mut totals: Vec<Total>, msat: u64) -> Self {
        totals.retain(|total| total.limit_sat(books).is_some());
        change(books, &totals, |used_msat| used_msat.saturating_add(msat));
        Self { day: books.today().day, totals, msat }
    }

    /// Includes an earlier charge of the same day and totals. Any other one can no longer be refunded.
    pub(crate) fn after(self, earlier: Option<&Self>) -> Self {
        let earlier = earlier.filter(|earlier| earlier.day == self.day && earlier.totals == self.totals);
        Self { msat: self.msat.saturating_add(earlier.map_or(0, |earlier| earlier.msat)), ..self }
    }

    pub(crate) fn msat(&self) -> u64 {
        self.msat
    }

    pub(crate) fn is_of_today(&self, books: &dyn Books) -> bool {
        self.day == books.today().day
    }

    /// Frees up to this much, but only on the day that it was charged.
    pub(crate) fn refund(&mut self, books: &mut dyn Books, msat: u64) {
        let msat = msat.min(self.msat);
        self.msat -= msat;
        if self.is_of_today(books) {
            change(books, &self.totals, |used_msat| used_msat.saturating_sub(msat));
        }
    }
}

fn change(books: &mut dyn Books, totals: &[Total], next_msat: impl Fn(u64) -> u64) {
    let mut next = Totals::today(books);
    for total in totals {
        let used_msat = next.used_msat.entry(total.clone()).or_default();
        *used_msat = next_msat(*used_msat);
    }
    if next != Totals::today(books) {
        books.set_totals(next);
    }
}
