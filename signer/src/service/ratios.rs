//! The metrics that alerts read in place of amounts, which only a client with a [login](holdfast_ops::login) sees.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

use super::metrics::{Now, WatchMetrics};

/// A ratio is absent while its limit is 0.
type Ratio = Family<Vec<(&'static str, String)>, Gauge<f64, AtomicU64>>;

#[derive(Default)]
pub(super) struct Ratios {
    limits: Ratio,
    allowance: Gauge<f64, AtomicU64>,
    fees_high: Gauge,
    reserve_enough: Gauge,
}

impl Ratios {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let this = Self::default();
        registry.register("limit_used_ratio", "Share of each limit that is in use", this.limits.clone());
        registry.register("allowance_used_ratio", "Share of the daily allowance that is used", this.allowance.clone());
        let high = "Whether today's fees exceed the daily fee limit of the wallet and sweeps";
        registry.register("fees_high", high, this.fees_high.clone());
        let enough = "Whether the watchtower knows of enough UTXOs for its claims during a spike";
        registry.register("reserve_enough", enough, this.reserve_enough.clone());
        this
    }

    pub(super) fn sample(&self, now: &Now, watch: &WatchMetrics) {
        self.limits.clear();
        for limit in now.limits.iter().filter(|limit| limit.limit_sat > 0) {
            self.limits.get_or_create(&vec![("limit", limit.name.clone())]).set(ratio(limit.used_sat, limit.limit_sat));
        }
        self.allowance.set(ratio(now.allowance.spent_sat, now.allowance.daily_sat));
        self.fees_high.set((now.allowance.fees_sat > now.daily_fees_sat).into());
        let needed_sat = watch.reserve_needed.get();
        self.reserve_enough.set((needed_sat > 0 && watch.reserve.get() >= needed_sat).into());
    }
}

/// Rounds up to whole percent, and stops at 1. An exact ratio would reveal each amount to somebody who knows the limit.
fn ratio(used_sat: u64, limit_sat: u64) -> f64 {
    let percent = (u128::from(used_sat) * 100).div_ceil(limit_sat.max(1).into());
    percent.min(100) as f64 / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_passes_an_alerts_threshold_when_the_amounts_do_and_reveals_no_amount() {
        for (used_sat, limit_sat, expected) in
            [(0, 0, 0.0), (1, 0, 1.0), (800_000, 1_000_000, 0.8), (800_001, 1_000_000, 0.81), (u64::MAX, 7, 1.0)]
        {
            assert_eq!(ratio(used_sat, limit_sat), expected);
        }
    }
}
