//! What a channel's record keeps for the limits on [closes](crate::closing). The order of the fields is stored.

use serde::{Deserialize, Serialize};

use crate::ledger::Money;

/// The part of a channel's record that tells what its close can cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    /// The highest fee and the most HTLCs of any transaction, because the peer can also publish a revoked one.
    pub(crate) most_fee_sat: u64,
    pub(crate) most_htlcs: u16,
    /// We have agreed to pay the funding output.
    pub(crate) is_funded: bool,
    pub(crate) admission: Option<Admission>,
    /// The admission ends after this day, on which the channel was found closed or never funded.
    pub(crate) last_day: Option<u64>,
}

impl Closing {
    /// Notes a new commitment or close.
    pub(crate) fn note(&mut self, money: &Money) {
        self.most_fee_sat = self.most_fee_sat.max(money.fee_sat);
        self.most_htlcs = self.most_htlcs.max(money.htlcs.len().try_into().unwrap_or(u16::MAX));
    }
}

/// Why a channel may hold money of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Admission {
    Placed,
    /// An operator without a cap has ordered or passed it, or it is older than the limit. Its cost comes on top.
    Exempt,
}
