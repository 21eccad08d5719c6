//! A payment's fee limit and timeout.

use std::time::Duration;

use holdfast_proto::{error::Error, node::default_max_fee_msat};
use holdfast_requests::calls::limits;
use lightning::{ln::channelmanager::Retry, routing::router::RouteParametersConfig};
use serde::{Deserialize, Serialize};

/// How long a payment tries other routes, unless the payer or the kind of payment says otherwise.
pub(crate) const DEFAULT_RETRY_FOR: Duration = Duration::from_secs(15);
/// LDK forgets its own retries in a takeover, so the [driver](super::drive) makes them all.
pub(crate) const NO_RETRY: Retry = Retry::Attempts(0);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Budget {
    pub max_fee_msat: u64,
    /// No new attempt begins after this. HTLCs in flight cannot be cancelled.
    pub timeout: Duration,
}

impl Budget {
    /// Takes the payer's limits, or else the defaults.
    pub fn new(
        amount_msat: u64,
        max_fee_msat: Option<i64>,
        retry_for: Option<prost_types::Duration>,
        default_retry_for: Duration,
    ) -> Result<Self, Error> {
        let max_fee_msat = limits::optional_msat("max_fee_msat", max_fee_msat)?;
        Ok(Self {
            max_fee_msat: max_fee_msat.unwrap_or_else(|| default_max_fee_msat(amount_msat)),
            timeout: limits::duration("retry_for", retry_for)?.unwrap_or(default_retry_for),
        })
    }

    /// Returns by how much the fee limit exceeds the default, which is enough for most routes.
    pub fn spare_msat(&self, amount_msat: u64) -> u64 {
        self.max_fee_msat.saturating_sub(default_max_fee_msat(amount_msat))
    }

    pub fn route(&self) -> RouteParametersConfig {
        RouteParametersConfig {
            max_total_routing_fee_msat: Some(self.max_fee_msat),
            max_total_cltv_expiry_delta: holdfast_routing::MAX_CLTV_DELTA,
            max_path_count: holdfast_routing::DEFAULT_MAX_PARTS,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_has_defaults_and_an_invalid_one_is_refused_by_name() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let budget = Budget::new(1_000_000, None, None, DEFAULT_RETRY_FOR).unwrap();
        assert_eq!((budget.max_fee_msat, budget.timeout), (60_000, DEFAULT_RETRY_FOR));
        let budget = Budget::new(1_000_000, Some(0), seconds(7), DEFAULT_RETRY_FOR).unwrap();
        assert_eq!((budget.max_fee_msat, budget.timeout), (0, Duration::from_secs(7)));
        for (refused, name) in [
            (Budget::new(1, Some(i64::MAX), None, DEFAULT_RETRY_FOR), "max_fee_msat"),
            (Budget::new(1, Some(-1), None, DEFAULT_RETRY_FOR), "max_fee_msat"),
            (Budget::new(1, None, seconds(i64::MAX), DEFAULT_RETRY_FOR), "retry_for"),
        ] {
            assert!(matches!(&refused, Err(Error::Misuse { field, .. }) if field == name), "{refused:?}");
        }
    }
}
