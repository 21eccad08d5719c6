//! The table `[wallet]`.

use std::ops::RangeInclusive;

use holdfast_model::ReservePolicy;
use serde::{Deserialize, Deserializer, de::Error};

/// The on-chain wallet.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WalletConfig {
    /// The fee rate at which the reserve pays for closing all channels with anchors.
    #[serde(deserialize_with = "fee_rate")]
    pub reserve_fee_rate_sat_per_vb: u32,
    /// For how many HTLCs in each of them.
    #[serde(deserialize_with = "htlcs")]
    pub reserve_htlcs_per_channel: u32,
    /// A fixed reserve for each of them, instead of the one that follows from those two.
    pub reserve_per_channel_sat: Option<u64>,
    /// Number of confirmations at which a deposit is reported as confirmed.
    #[serde(deserialize_with = "confirmations")]
    pub deposit_confirmations: u32,
    /// The wallet merges small coins by itself while fees are at most this.
    #[serde(deserialize_with = "consolidation_rate")]
    pub consolidate_up_to_sat_per_vb: Option<u32>,
    /// The most that the wallet keeps besides the reserve. The rest goes to the signers' cold descriptor.
    #[serde(deserialize_with = "ceiling")]
    pub ceiling_sat: Option<u64>,
}

impl WalletConfig {
    pub fn reserve(&self) -> ReservePolicy {
        ReservePolicy {
            fee_rate_sat_per_vb: self.reserve_fee_rate_sat_per_vb,
            htlcs_per_channel: self.reserve_htlcs_per_channel,
            per_channel_sat: self.reserve_per_channel_sat,
        }
    }
}

impl Default for WalletConfig {
    fn default() -> Self {
        Self {
            reserve_fee_rate_sat_per_vb: 300,
            reserve_htlcs_per_channel: 2,
            reserve_per_channel_sat: None,
            deposit_confirmations: 6,
            consolidate_up_to_sat_per_vb: None,
            ceiling_sat: None,
        }
    }
}

fn fee_rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    within("reserve_fee_rate_sat_per_vb", 1..=1000, deserializer)
}

fn consolidation_rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    within("consolidate_up_to_sat_per_vb", 1..=20, deserializer).map(Some)
}

/// What stays must pay the transfer's fee.
fn ceiling<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    match u64::deserialize(deserializer)? {
        sat @ 100_000.. => Ok(Some(sat)),
        other => Err(D::Error::custom(format!("ceiling_sat must be at least 100000, is {other}"))),
    }
}

/// BOLT 2 allows 483 in each direction.
fn htlcs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    within("reserve_htlcs_per_channel", 0..=966, deserializer)
}

/// At most about a day of blocks. No reorganisation goes that deep.
fn confirmations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    within("deposit_confirmations", 1..=144, deserializer)
}

fn within<'de, D: Deserializer<'de>>(key: &str, range: RangeInclusive<u32>, deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        value if range.contains(&value) => Ok(value),
        other => Err(D::Error::custom(format!("{key} must be from {} to {}, is {other}", range.start(), range.end()))),
    }
}
