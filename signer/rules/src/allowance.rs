//! The daily allowance: the amount that the node may spend without an order.

use serde::{Deserialize, Serialize};

/// The limits that operators set for all signers at once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// In satoshi. `None`: 5 % of our balance in channels, and at least [`LEAST_SAT`].
    pub daily_allowance_sat: Option<u64>,
}

pub const LEAST_SAT: u64 = 100_000;

impl Limits {
    /// `held_msat` returns our balance in all channels.
    pub fn daily_allowance_msat(&self, held_msat: impl FnOnce() -> u64) -> u64 {
        match self.daily_allowance_sat {
            Some(sat) => sat.saturating_mul(1000),
            None => (held_msat() / 20).max(LEAST_SAT * 1000),
        }
    }
}

/// The amounts spent on one day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spending {
    /// Days since 1970.
    pub(super) day: u64,
    /// What the allowance had paid, in the records of versions without purses.
    pub(crate) former_allowance_msat: u64,
    /// The fees of wallet transactions and sweeps. They have a limit of their own.
    #[serde(deserialize_with = "super::or_default")]
    pub fees_msat: u64,
    /// The fees of transactions with a deadline, also limited separately.
    #[serde(deserialize_with = "super::or_default")]
    pub deadline_fees_msat: u64,
    /// The amount that the wallet has put into new channels, also limited separately.
    #[serde(deserialize_with = "super::or_default")]
    pub funded_msat: u64,
}

impl Spending {
    /// Today's spending.
    pub fn on(&self, now_ms: u64) -> Self {
        let day = day(now_ms);
        // Another signer's clock may be past midnight already. Going back would let a thief reset the allowance again
        // and again.
        if (day..=day + 1).contains(&self.day) { self.clone() } else { Self { day, ..Self::default() } }
    }
}

/// Days since 1970. They begin at midnight UTC.
pub fn day(now_ms: u64) -> u64 {
    now_ms / (24 * 3600 * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    #[test]
    fn each_day_begins_with_nothing_spent() {
        let spent = Spending { day: 1, former_allowance_msat: 5, fees_msat: 7, deadline_fees_msat: 8, funded_msat: 9 };
        assert_eq!(spent.on(2 * DAY_MS - 1), spent);
        assert_eq!(spent.on(2 * DAY_MS), Spending { day: 2, ..Spending::default() });
    }

    #[test]
    fn a_signer_whose_clock_is_late_does_not_begin_the_day_again() {
        let spent = Spending { day: 2, former_allowance_msat: 5, ..Spending::default() };
        assert_eq!(spent.on(2 * DAY_MS - 1), spent);
        assert_eq!(spent.on(DAY_MS - 1).former_allowance_msat, 0, "a clock that was far ahead must not stop the days");
    }

    #[test]
    fn a_record_without_fees_is_read() {
        assert_eq!(
            postcard::from_bytes(&[1, 5]),
            Ok(Spending { day: 1, former_allowance_msat: 5, ..Spending::default() })
        );
    }
}
