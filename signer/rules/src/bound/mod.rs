//! The loss bound's settings, and its parts beside [the purses](crate::purses) and [the fees](crate::spending::fees).
//!
//! - [`penalties`]: who may sign them; [`revoked`]: the HTLCs that they need;
//! - [`watch`]: what a defence costs; [`bids`]: what the watchtower may pay;
//! - [`memory_limit`]: how many records a replica may create; [`mod@report`]: the figures that operators see.

pub mod bids;
pub mod memory_limit;
pub mod penalties;
mod report;
pub mod revoked;
pub mod watch;

use holdfast_proto::{closing::Prices, shares::Budgets};

pub use self::report::report;
use crate::{
    Refusal, RulesConfig,
    purses::{self, Limit, sizes},
    spending::Books,
};

#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub sat: u64,
    pub(crate) daily_repayments_sat: u64,
    pub(crate) channel_places: u64,
    /// Whether the file sets the places. If so, version 0.8 has applied them too.
    pub(crate) names_places: bool,
    pub(crate) max_commitment_fee_sat: u64,
    /// The bound holds while these fees are enough.
    pub(crate) prices: Prices,
    records_mb: u64,
    /// As configured. [`Self::budgets`] has what they get.
    daily_fees_sat: [u64; 2],
}

impl Bound {
    pub fn of(rules: &RulesConfig) -> Self {
        Self {
            sat: rules.bound_sat(),
            daily_repayments_sat: rules.repayments_sat(),
            channel_places: rules.places(),
            names_places: rules.channel_places.is_some(),
            max_commitment_fee_sat: rules.max_commitment_fee_sat,
            prices: Prices::at(rules.defended_fee_rate_sat_per_vb),
            records_mb: rules.max_records_mb.into(),
            daily_fees_sat: [rules.onchain_daily_fee_sat, rules.onchain_daily_deadline_fee_sat],
        }
    }

    pub fn budgets(self) -> Budgets {
        Budgets::of(self.sat, self.daily_fees_sat)
    }

    pub fn records_mb(self) -> u64 {
        self.records_mb
    }
}

/// Counts the capacity of a new channel that nobody has ordered as frozen for the day.
pub fn freeze(books: &mut dyn Books, unordered_msat: u64) -> Result<(), Refusal> {
    purses::spend(books, Limit::Total, unordered_msat).or_else(|full| sizes::refuse(books, full))
}
