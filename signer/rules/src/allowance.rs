//! The daily allowance: the amount that the node may spend without an order.

use serde::{Deserialize, Serialize};

/// The limits that operators set for all signers at once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// In satoshi. `None`: 5 % of the loss bound.
    pub daily_allowance_sat: Option<u64>,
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
    /// Returns today's spending. `mined_ms` is the time of the main network's newest block, on that network.
    ///
    /// Whoever can set a signer's clock could otherwise renew all daily limits at will.
    pub fn on(&self, now_ms: u64, mined_ms: Option<u64>) -> Self {
        let today = day(now_ms);
        let proven = mined_ms.map(|ms| day(ms + BLOCK_LAG_MS));
        let begins = today > self.day && proven.is_none_or(|proven| today <= proven);
        // Only a clock that no block has checked can have been that far ahead, and it must not stop the days. One day is
        // no mistake: another signer's clock may be past midnight already.
        let was_mistaken = self.day > today.max(proven.unwrap_or(0)) + 1;
        match (begins, was_mistaken) {
            (true, _) => Self { day: today, ..Self::default() },
            (_, true) => Self { day: proven.unwrap_or(today), ..Self::default() },
            _ => self.clone(),
        }
    }
}

/// A day can begin although the newest block's time is this much short of midnight.
const BLOCK_LAG_MS: u64 = 3 * 3600 * 1000;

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
        assert_eq!(spent.on(2 * DAY_MS - 1, None), spent);
        assert_eq!(spent.on(2 * DAY_MS, None), Spending { day: 2, ..Spending::default() });
    }

    #[test]
    fn a_signer_whose_clock_is_late_does_not_begin_the_day_again() {
        let spent = Spending { day: 2, former_allowance_msat: 5, ..Spending::default() };
        assert_eq!(spent.on(2 * DAY_MS - 1, None), spent);
        assert_eq!(
            spent.on(DAY_MS - 1, None).former_allowance_msat,
            0,
            "a clock that was far ahead must not stop the days"
        );
    }

    #[test]
    fn p4_no_clock_renews_the_limits_on_the_main_network() {
        const HOUR_MS: u64 = 3600 * 1000;
        let spent = Spending { day: 10, fees_msat: 5, ..Spending::default() };
        let evening_ms = 10 * DAY_MS + 21 * HOUR_MS;
        for date in [0, 8, 9, 10, 11, 12, 400] {
            assert_eq!(spent.on(date * DAY_MS, Some(evening_ms - 1)), spent, "day {date}");
        }
        assert_eq!(spent.on(11 * DAY_MS, Some(evening_ms)), Spending { day: 11, ..Spending::default() });
        assert_eq!(spent.on(15 * DAY_MS, Some(13 * DAY_MS)), spent, "old blocks do not begin old days");
        assert_eq!(spent.on(0, Some(5 * DAY_MS)).day, 5, "an earlier version has believed a wrong clock");
    }

    #[test]
    fn a_record_without_fees_is_read() {
        assert_eq!(
            postcard::from_bytes(&[1, 5]),
            Ok(Spending { day: 1, former_allowance_msat: 5, ..Spending::default() })
        );
    }
}
