//! The limits that operators set, with safe defaults.

use bitcoin::{Address, Network, Script, ScriptBuf, address::NetworkUnchecked};
use holdfast_proto::{
    closing,
    shares::{self, DAILY_FEES_SAT},
};
use serde::{Deserialize, Deserializer, de::Error as _};

use super::cold::ColdWallet;

/// No node keeps an HTLC pending for longer (BOLT 4 allows two weeks, and a node adds its own delta).
pub(crate) const MOST_BLOCKS: u32 = 2 * 2016;
/// The default bound, unless the limits on fees need a higher one.
const BOUND_SAT: u64 = 25_000_000;
/// By default, incoming payments may repay this many times the bound in a day.
const REPAID_BOUNDS: u64 = 4;
const PLACES: u64 = 32;

/// The `[rules]` of the signer's configuration. Each limit is optional; an unknown name is an error.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RulesConfig {
    /// `loss-bound`: the daily budget for all that has no order. Its default depends on other keys, so read it with
    /// [`Self::bound_sat`].
    pub max_daily_loss_sat: Option<u64>,
    /// `loss-bound`: how much incoming payments may repay of forwards in a day. Its default depends on the bound, so read
    /// it with [`Self::repayments_sat`].
    pub daily_repayments_sat: Option<u64>,
    /// `loss-bound`: how many channels may be open beside those that operators without a cap have ordered.
    /// Each takes one place for each 128 HTLC slots. Read it with [`Self::places`].
    pub channel_places: Option<u64>,
    /// `commitment-feerate`: the highest fee of a commitment or a close, for each 128 HTLC slots.
    pub max_commitment_fee_sat: u64,
    /// `loss-bound`: the signer assumes that this fee rate is enough to confirm a transaction.
    pub defended_fee_rate_sat_per_vb: u32,
    /// `loss-bound`: how much memory replicas may fill with records.
    pub max_records_mb: u32,
    /// `contest-delay`: for how many blocks a counterparty that closes has to wait, which is our time to punish it.
    pub holder_contest_delay: Blocks,
    /// `contest-delay`: for how many blocks we may have to wait after we close.
    pub counterparty_contest_delay: Blocks,
    /// Files of version 0.8 may turn splices off, which they always are.
    #[serde(deserialize_with = "no_splices")]
    pub splices: (),
    /// `dust-exposure`: the highest sum of HTLCs without an output in one commitment. If the channel closes, this money goes
    /// to miners.
    pub dust_exposure_sat: u64,
    /// `onchain-fee`: the highest fee of a wallet transaction in satoshi, including one that pays for closing a
    /// channel.
    pub onchain_max_fee_sat: u64,
    /// `onchain-fee`: the highest fee rate of a wallet transaction. One that pays for closing a channel is exempt,
    /// because it pays for its parent as well.
    #[serde(alias = "onchain_max_feerate_sat_per_vb")]
    pub onchain_max_fee_rate_sat_per_vb: u64,
    /// `onchain-fee`: the daily limit on the fees of all wallet transactions and sweeps. The daily allowance pays for
    /// any excess.
    pub onchain_daily_fee_sat: u64,
    /// `onchain-fee`: the same for transactions with a deadline: penalties, claims and closes.
    pub onchain_daily_deadline_fee_sat: u64,
    /// `funding-max`: how much the wallet may put into new channels in a day.
    pub daily_funding_sat: u64,
    /// `close-destination`, `onchain-outputs`: addresses that money may go to, besides the node's own.
    #[serde(deserialize_with = "addresses")]
    pub destinations: Vec<Address<NetworkUnchecked>>,
    /// The same for the first addresses of a wallet.
    pub cold_descriptor: Option<ColdWallet>,
    /// `invoice`: the longest time for which an invoice may be valid.
    pub invoice_max_expiry_secs: u64,
}

/// A range of block counts, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Blocks {
    pub min: u16,
    pub max: u16,
}

impl Blocks {
    pub fn contains(self, blocks: u16) -> bool {
        (self.min..=self.max).contains(&blocks)
    }
}

impl Default for RulesConfig {
    fn default() -> Self {
        Self {
            max_daily_loss_sat: None,
            daily_repayments_sat: None,
            channel_places: None,
            max_commitment_fee_sat: closing::MAX_COMMITMENT_FEE_SAT,
            defended_fee_rate_sat_per_vb: closing::DEFENDED_SAT_PER_VB,
            max_records_mb: 1280,
            holder_contest_delay: Blocks { min: 72, max: 2016 },
            counterparty_contest_delay: Blocks { min: 1, max: 2016 },
            splices: (),
            dust_exposure_sat: 1_000_000,
            onchain_max_fee_sat: 5_000_000,
            onchain_max_fee_rate_sat_per_vb: 1000,
            onchain_daily_fee_sat: DAILY_FEES_SAT[0],
            onchain_daily_deadline_fee_sat: DAILY_FEES_SAT[1],
            daily_funding_sat: 1_000_000_000,
            destinations: Vec::new(),
            cold_descriptor: None,
            invoice_max_expiry_secs: 365 * 24 * 3600,
        }
    }
}

impl RulesConfig {
    /// Returns the loss bound. The default is high enough that the daily limits on fees need not shrink to fit into it.
    pub fn bound_sat(&self) -> u64 {
        let fees_sat = self.onchain_daily_fee_sat.saturating_add(self.onchain_daily_deadline_fee_sat);
        self.max_daily_loss_sat.unwrap_or(BOUND_SAT.max(fees_sat.saturating_mul(100).div_ceil(shares::FEES)))
    }

    /// Returns the daily limit on repayments. An approval policy can lower the default.
    pub fn repayments_sat(&self) -> u64 {
        self.daily_repayments_sat.unwrap_or(self.bound_sat().saturating_mul(REPAID_BOUNDS))
    }

    /// Returns the number of places for channels.
    pub fn places(&self) -> u64 {
        self.channel_places.unwrap_or(PLACES)
    }

    /// Fails with the first destination that belongs to another network.
    pub fn check_network(&self, network: Network) -> Result<(), String> {
        if self.cold_descriptor.as_ref().is_some_and(|cold| !cold.is_on(network)) {
            return Err(format!("rules.cold_descriptor: its keys are not for {network}"));
        }
        match self.destinations.iter().find(|address| !address.is_valid_for_network(network)) {
            Some(address) => {
                Err(format!("rules.destinations: {} is not an address of {network}", address.assume_checked_ref()))
            }
            None => Ok(()),
        }
    }

    /// The scripts of the destinations.
    pub fn destination_scripts(&self) -> impl Iterator<Item = ScriptBuf> {
        self.destinations.iter().map(|address| address.assume_checked_ref().script_pubkey())
    }

    pub fn is_destination(&self, script: &Script) -> bool {
        self.destination_scripts().any(|destination| *destination == *script)
            || self.cold_descriptor.as_ref().is_some_and(|cold| cold.has(script))
    }
}

/// The signer cannot tell a splice that the peer agreed to from one that a compromised replica invents.
fn no_splices<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    match bool::deserialize(deserializer)? {
        true => Err(D::Error::custom(
            "the daily loss limit cannot hold in spliced channels: close those with version 0.8, and remove \
             `rules.splices`",
        )),
        false => Ok(()),
    }
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Address<NetworkUnchecked>>, D::Error> {
    let parse = |text: String| {
        text.parse().map_err(|error| D::Error::custom(format!("destinations: `{text}` is not an address: {error}")))
    };
    Vec::<String>::deserialize(deserializer)?.into_iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bound::Bound;

    #[test]
    fn the_default_bound_keeps_the_limits_on_fees_whole() {
        let usual = RulesConfig::default();
        assert_eq!((usual.bound_sat(), usual.repayments_sat(), usual.places()), (25_000_000, 100_000_000, 32));
        for sat in [0, 1_250_000, 1_250_001, 100_000_007] {
            let rules = RulesConfig { onchain_daily_fee_sat: sat, ..usual.clone() };
            assert_eq!(Bound::of(&rules).budgets().fees_sat, [sat, DAILY_FEES_SAT[1]]);
            assert_eq!(rules.bound_sat() == 25_000_000, sat <= 1_250_000);
            assert_eq!(RulesConfig { max_daily_loss_sat: Some(7), ..rules }.repayments_sat(), 28);
        }
    }
}
