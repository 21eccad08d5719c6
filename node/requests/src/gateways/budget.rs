//! What one token has spent today.

use std::collections::BTreeMap;

use holdfast_proto::{error::Error, rule::Rule};
use serde::{Deserialize, Serialize};

const DAY_S: u64 = 24 * 3600;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Budget {
    /// Days since 1970.
    day: u64,
    spent_msat: u64,
    /// The daily limit that came with the last reservation.
    #[serde(default)]
    limit_msat: u64,
    /// These count in full until they are settled.
    reserved_msat: BTreeMap<String, u64>,
    /// Their idempotency keys.
    keys: BTreeMap<String, String>,
}

impl Budget {
    pub fn reserve(
        &mut self,
        now_s: u64,
        limit_msat: u64,
        (reservation, key): (&str, &str),
        msat: u64,
    ) -> Result<(), Error> {
        // The last leader's clock may be past midnight already.
        if !(now_s / DAY_S..=now_s / DAY_S + 1).contains(&self.day) {
            *self = Self { day: now_s / DAY_S, ..Self::default() };
        }
        if self.reserved_msat.contains_key(reservation) {
            return Ok(());
        }
        self.must_fit(limit_msat, msat)?;
        self.limit_msat = limit_msat;
        self.reserved_msat.insert(reservation.to_owned(), msat);
        self.keys.insert(reservation.to_owned(), key.to_owned());
        Ok(())
    }

    /// Changes the amount of a reservation, unless a new day has dropped it.
    pub fn resize(&mut self, reservation: &str, msat: u64) -> Result<(), Error> {
        if let Some(held_msat) = self.reserved_msat.get(reservation) {
            self.must_fit(self.limit_msat, msat.saturating_sub(*held_msat))?;
            self.reserved_msat.insert(reservation.to_owned(), msat);
        }
        Ok(())
    }

    fn must_fit(&self, limit_msat: u64, msat: u64) -> Result<(), Error> {
        let left_msat = self.left_msat(limit_msat);
        if msat > left_msat {
            let why = format!(
                "this may cost {msat}msat, and the macaroon has {left_msat}msat left until midnight UTC: wait, or use a \
                 macaroon with a higher --max-daily"
            );
            return Err(Error::refused(Rule::TokenBudget, why));
        }
        Ok(())
    }

    pub fn left_msat(&self, limit_msat: u64) -> u64 {
        self.reserved_msat.values().chain([&self.spent_msat]).fold(limit_msat, |left, msat| left.saturating_sub(*msat))
    }

    /// The open reservations, with their idempotency keys.
    pub fn open(&self) -> BTreeMap<String, String> {
        self.keys.clone()
    }

    pub fn settle(&mut self, reservation: &str, spent_msat: u64) {
        self.keys.remove(reservation);
        if self.reserved_msat.remove(reservation).is_some() {
            self.spent_msat = self.spent_msat.saturating_add(spent_msat);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_frees_its_spare_part_and_grows_only_within_the_limit() {
        let mut budget = Budget::default();
        budget.reserve(0, 100, ("a", "key"), 90).unwrap();
        budget.resize("a", 10).unwrap();
        budget.reserve(0, 100, ("b", "key"), 60).unwrap();
        assert!(budget.resize("a", 41).is_err());
        budget.resize("a", 40).unwrap();
        assert_eq!(budget.left_msat(100), 0);
    }

    #[test]
    fn a_reservation_counts_once_and_only_what_was_spent_stays() {
        let (mut budget, now_s) = (Budget::default(), 9 * DAY_S);
        for _ in 0..2 {
            budget.reserve(now_s, 100, ("a", "key"), 70).unwrap();
        }
        assert!(budget.reserve(now_s, 100, ("b", "key"), 31).unwrap_err().to_string().contains("30msat left"));
        for _ in 0..2 {
            budget.settle("a", 40);
        }
        assert!(budget.reserve(now_s, 100, ("b", "key"), 61).is_err());
        budget.reserve(now_s, 100, ("b", "key"), 60).unwrap();
    }

    #[test]
    fn a_day_begins_once_whatever_the_clocks_of_two_leaders_say() {
        let mut budget = Budget::default();
        budget.reserve(10 * DAY_S - 1, 100, ("a", "key"), 100).unwrap();
        budget.reserve(10 * DAY_S, 100, ("b", "key"), 100).unwrap();
        budget.settle("a", 0);
        assert!(budget.reserve(10 * DAY_S - 1, 100, ("c", "key"), 1).is_err());
    }
}
