//! The loosest `[rules]` that a signer's configuration may have under a policy.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bitcoin::{Address, address::NetworkUnchecked};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{RulesConfig, cold::ColdWallet};

const BOUND: &str = "max_daily_loss_sat";
const REPAYMENTS: &str = "daily_repayments_sat";
const PLACES: &str = "channel_places";
const COMMITMENT_FEE: &str = "max_commitment_fee_sat";
const DESTINATIONS: &str = "destinations";
const UNLIMITED: &str = "unlimited";
const COLD: &str = "cold_descriptor";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedRules {
    #[serde(deserialize_with = "with_newer_settings")]
    ceilings: BTreeMap<String, u64>,
    floors: BTreeMap<String, u64>,
    destinations: BTreeSet<String>,
    cold_descriptors: BTreeSet<String>,
}

impl PinnedRules {
    pub fn of(rules: &RulesConfig) -> Self {
        // Names every field, so that a new setting cannot escape the policy.
        let RulesConfig {
            max_daily_loss_sat: _,
            daily_repayments_sat: _,
            channel_places: _,
            max_commitment_fee_sat,
            defended_fee_rate_sat_per_vb,
            holder_contest_delay,
            counterparty_contest_delay,
            splices: (),
            // It follows the machine, and a claim may be waiting for a higher one.
            max_records_mb: _,
            dust_exposure_sat,
            onchain_max_fee_sat,
            onchain_max_fee_rate_sat_per_vb,
            onchain_daily_fee_sat,
            onchain_daily_deadline_fee_sat,
            daily_funding_sat,
            destinations,
            cold_descriptor,
            invoice_max_expiry_secs,
        } = rules.clone();
        let ceilings = [
            (BOUND, rules.bound_sat()),
            (REPAYMENTS, rules.repayments_sat()),
            (PLACES, rules.places()),
            (COMMITMENT_FEE, max_commitment_fee_sat),
            ("holder_contest_delay.max", holder_contest_delay.max.into()),
            ("counterparty_contest_delay.max", counterparty_contest_delay.max.into()),
            ("dust_exposure_sat", dust_exposure_sat),
            ("onchain_max_fee_sat", onchain_max_fee_sat),
            ("onchain_max_fee_rate_sat_per_vb", onchain_max_fee_rate_sat_per_vb),
            ("onchain_daily_fee_sat", onchain_daily_fee_sat),
            ("onchain_daily_deadline_fee_sat", onchain_daily_deadline_fee_sat),
            ("daily_funding_sat", daily_funding_sat),
            ("invoice_max_expiry_secs", invoice_max_expiry_secs),
        ];
        let floors = [
            ("defended_fee_rate_sat_per_vb", u64::from(defended_fee_rate_sat_per_vb)),
            ("holder_contest_delay.min", holder_contest_delay.min.into()),
            ("counterparty_contest_delay.min", counterparty_contest_delay.min.into()),
        ];
        let owned = |(name, value): (&str, u64)| (name.to_owned(), value);
        Self {
            ceilings: ceilings.map(owned).into(),
            floors: floors.map(owned).into(),
            destinations: destinations.iter().map(|address| address.assume_checked_ref().to_string()).collect(),
            cold_descriptors: cold_descriptor.iter().map(ToString::to_string).collect(),
        }
    }

    /// Returns what a policy must [admit](Self::admit) of a signer's rules.
    ///
    /// The default limit on repayments rises with the bound, and yields to the policy. Otherwise, a quorum that raises only the
    /// bound would stop the signers.
    pub fn demanded_by(rules: &RulesConfig) -> Self {
        let mut demanded = Self::of(rules);
        if rules.daily_repayments_sat.is_none() {
            demanded.ceilings.remove(REPAYMENTS);
        }
        demanded
    }

    pub(crate) fn repayments_sat(&self) -> u64 {
        self.ceilings.get(REPAYMENTS).copied().unwrap_or(u64::MAX)
    }

    /// These rules with some values replaced. Spaces separate the items of a list.
    pub(super) fn with(&self, changes: &HashMap<String, String>) -> Result<Self, String> {
        let mut next = self.clone();
        let address = |text: &str| match text.parse::<Address<NetworkUnchecked>>() {
            Ok(address) => Ok(address.assume_checked().to_string()),
            Err(_) => Err(format!("rules.{DESTINATIONS}: {text:?} is not an address")),
        };
        let cold = |text: &str| match self.cold_descriptors.contains(text) {
            true => Ok(text.to_owned()),
            false => ColdWallet::try_from(text.to_owned()).map(|cold| cold.to_string()),
        };
        for (name, value) in changes {
            let items = value.split_whitespace();
            match name.as_str() {
                DESTINATIONS => next.destinations = items.map(address).collect::<Result<_, _>>()?,
                COLD if items.clone().count() > 2 => {
                    return Err(format!("rules.{COLD}: name at most the old and the new one"));
                }
                COLD => next.cold_descriptors = items.map(cold).collect::<Result<_, _>>()?,
                _ => {
                    let limit = next.ceilings.get_mut(name).or(next.floors.get_mut(name));
                    let limit =
                        limit.ok_or_else(|| format!("rules: {name:?} is unknown: `holdfast policy show` lists all"))?;
                    let number = if value == UNLIMITED { Ok(u64::MAX) } else { value.parse() };
                    *limit = number.map_err(|_| format!("rules.{name} must be a whole number"))?;
                }
            }
        }
        match next.ceilings.get(BOUND) {
            Some(&u64::MAX) => Err(format!(
                "needs a daily loss limit, or a compromised replica could spend without approvals: give rules.{BOUND} \
                 a number"
            )),
            _ => Ok(next),
        }
    }

    pub(super) fn to_wire(&self) -> HashMap<String, String> {
        let text = |value: u64| if value == u64::MAX { UNLIMITED.to_owned() } else { value.to_string() };
        let numbers = self.ceilings.iter().chain(&self.floors).map(|(name, value)| (name.clone(), text(*value)));
        let list = |name: &str, items: &BTreeSet<String>| (name.to_owned(), Vec::from_iter(items.clone()).join(" "));
        numbers.chain([list(DESTINATIONS, &self.destinations), list(COLD, &self.cold_descriptors)]).collect()
    }

    /// The first setting that allows more than `pinned` does.
    pub(super) fn beyond(&self, pinned: &Self) -> Option<&str> {
        let above =
            self.ceilings.iter().find(|(name, value)| pinned.ceilings.get(*name).is_some_and(|most| *value > most));
        let below =
            self.floors.iter().find(|(name, value)| pinned.floors.get(*name).is_some_and(|least| *value < least));
        let destination = (!self.destinations.is_subset(&pinned.destinations)).then_some(DESTINATIONS);
        let cold = (!self.cold_descriptors.is_subset(&pinned.cold_descriptors)).then_some(COLD);
        above.or(below).map(|(name, _)| name.as_str()).or(destination).or(cold)
    }

    /// Fails if a signer with the rules `own` must not sign.
    pub fn admit(&self, own: &Self) -> Result<(), String> {
        own.beyond(self).map_or(Ok(()), |name| {
            Err(format!(
                "the signer's rules.{name} allows more than the approval policy: loosen the policy before the signers, \
                 and tighten the signers before the policy. It is set in machines.toml (or in a handwritten signer.toml)"
            ))
        })
    }
}

/// A policy of version 0.5 pins each newer setting at its first default, whatever the default is today.
fn with_newer_settings<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, u64>, D::Error> {
    let mut ceilings = BTreeMap::from(
        [(REPAYMENTS, u64::MAX), (PLACES, u64::MAX), (COMMITMENT_FEE, 1_450_000)]
            .map(|(name, value)| (name.to_owned(), value)),
    );
    ceilings.append(&mut BTreeMap::deserialize(deserializer)?);
    Ok(ceilings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_of_version_0_5_can_pin_the_newer_settings() {
        const NEWER: [&str; 3] = [REPAYMENTS, PLACES, COMMITMENT_FEE];
        // These are above today's defaults, and such a signer must still start.
        let rules =
            RulesConfig { daily_repayments_sat: Some(1 << 40), channel_places: Some(1000), ..RulesConfig::default() };
        let signers = PinnedRules::of(&rules);
        let mut former = signers.clone();
        former.ceilings.retain(|name, _| !NEWER.contains(&name.as_str()));
        let stored: PinnedRules = postcard::from_bytes(&postcard::to_vec(&former).unwrap()).unwrap();
        stored.admit(&signers).unwrap();
        assert_eq!(stored.with(&stored.to_wire()).unwrap(), stored);
        let looser = RulesConfig { max_commitment_fee_sat: rules.max_commitment_fee_sat + 1, ..rules };
        assert_eq!(PinnedRules::of(&looser).beyond(&stored), Some("max_commitment_fee_sat"));
        for name in NEWER {
            let tighter = stored.with(&[(name.to_owned(), "32".to_owned())].into()).unwrap();
            assert_eq!(signers.beyond(&tighter), Some(name));
        }
    }
}
