//! What versions 0.4 and 0.5 have stored in a channel's record for their bound.

use serde::{Deserialize, Serialize};

/// These fields keep the stored form readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    stake_sat: [u64; 3],
    /// The channel's funding is signed or has confirmed.
    pub(crate) is_funded: bool,
    /// The least that a penalty brings after its fees, over all of the peer's commitments that were signed.
    pub(crate) penalty_sat: Option<u64>,
    sat_per_kw: [u32; 2],
    close_sat: u64,
    closed_on: Option<u64>,
    #[serde(deserialize_with = "crate::or_default")]
    more_htlcs: Option<u64>,
}
