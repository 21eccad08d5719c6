//! The policy: how many of which approvers an order needs.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::signer::v1;
use serde::{Deserialize, Serialize};

use super::pinned::PinnedRules;

const LONGEST_LIFETIME_S: u64 = 7 * 24 * 3600;
const MOST_APPROVERS: usize = 32;
pub(crate) const MOST_TIERS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Public keys by name. No two are equal.
    approvers: BTreeMap<String, Vec<u8>>,
    /// Enough for anything.
    pub(super) quorum: Quorum,
    pub(super) tiers: Vec<Tier>,
    /// How long an order may wait.
    pub(super) lifetime_s: u64,
    pub rules: PinnedRules,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Quorum {
    approvals: u32,
    of: BTreeSet<String>,
    pub(super) delay_s: u64,
}

/// Approvers who are enough for small amounts. Each tier has a daily total of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tier {
    pub(super) quorum: Quorum,
    pub(super) max_sat: u64,
    pub(super) daily_sat: u64,
}

impl Policy {
    /// Takes the rules that `wire` does not name from `kept`.
    pub fn parse(wire: &v1::Policy, kept: &PinnedRules) -> Result<Self, String> {
        let approvers: BTreeMap<_, _> = wire.approvers.clone().into_iter().collect();
        if approvers.len() > MOST_APPROVERS || wire.tiers.len() > MOST_TIERS {
            return Err(format!("may have at most {MOST_APPROVERS} approvers and {MOST_TIERS} tiers"));
        }
        for (name, key) in &approvers {
            if !(1..=64).contains(&name.len()) || !name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c))
            {
                return Err(format!("the name {name:?} must have 1 to 64 letters, digits, `-` or `_`"));
            }
            // With a second encoding, one key could vote under two names.
            if key.len() != 65 || key[0] != 4 {
                return Err(format!("the key of {name} must be the 130 hex digits that `holdfast policy key` prints"));
            }
            if approvers.values().filter(|other| *other == key).count() > 1 {
                return Err(format!("{name} shares a key with another approver: give each their own"));
            }
        }
        if !(1..=LONGEST_LIFETIME_S).contains(&wire.lifetime_s) {
            return Err("the lifetime must be between a second and 7 days".into());
        }
        let quorum = Quorum::parse(wire.quorum.as_ref(), wire)?;
        if quorum.approvals == 0 {
            return Err("the quorum needs at least one approval".into());
        }
        let tier = |tier: &v1::Tier| {
            let quorum = Quorum::parse(tier.quorum.as_ref(), wire)?;
            Ok(Tier { quorum, max_sat: tier.max_sat, daily_sat: tier.daily_sat })
        };
        let tiers = wire.tiers.iter().map(tier).collect::<Result<_, String>>()?;
        Ok(Self { approvers, quorum, tiers, lifetime_s: wire.lifetime_s, rules: kept.with(&wire.rules)? })
    }

    pub fn to_wire(&self) -> v1::Policy {
        let tier =
            |it: &Tier| v1::Tier { quorum: Some(it.quorum.to_wire()), max_sat: it.max_sat, daily_sat: it.daily_sat };
        v1::Policy {
            approvers: self.approvers.clone().into_iter().collect(),
            quorum: Some(self.quorum.to_wire()),
            tiers: self.tiers.iter().map(tier).collect(),
            lifetime_s: self.lifetime_s,
            rules: self.rules.to_wire(),
        }
    }

    /// Whether one person may replace `old` with this. Removing an approver would remove a veto, and a larger quorum
    /// may never meet again. Tiers keep their places, because the day's totals go by place.
    pub fn only_tightens(&self, old: &Self) -> bool {
        let is_within = |(new, old): (&Tier, &Tier)| {
            new.max_sat <= old.max_sat
                && new.daily_sat <= old.daily_sat
                && new.quorum.approvals >= old.quorum.approvals
                && new.quorum.delay_s >= old.quorum.delay_s
                && new.quorum.of.is_subset(&old.quorum.of)
        };
        (&self.approvers, &self.quorum, self.lifetime_s) == (&old.approvers, &old.quorum, old.lifetime_s)
            && self.tiers.len() <= old.tiers.len()
            && self.tiers.iter().zip(&old.tiers).all(is_within)
            && self.rules.beyond(&old.rules).is_none()
    }

    /// This policy with one approver fewer. A tier that needed them keeps its place, and admits nothing.
    pub fn without(&self, name: &str) -> Result<Self, String> {
        let mut next = self.clone();
        next.approvers.remove(name).ok_or("is not among the approvers: see `holdfast policy show`")?;
        next.quorum.of.remove(name);
        if next.quorum.approvals as usize > next.quorum.of.len() {
            return Err(format!("the quorum cannot meet without {name}: change it with `holdfast policy set`"));
        }
        for tier in &mut next.tiers {
            tier.quorum.of.remove(name);
            if tier.quorum.approvals as usize > tier.quorum.of.len() {
                *tier = Tier { quorum: next.quorum.clone(), max_sat: 0, daily_sat: 0 };
            }
        }
        Ok(next)
    }

    pub fn daily_sat(&self, tier: usize) -> Option<u64> {
        self.tiers.get(tier).map(|tier| tier.daily_sat)
    }

    /// Returns the most that one order of a tier may cost.
    pub fn max_msat(&self, tier: usize) -> u64 {
        self.tiers.get(tier).map_or(0, |tier| tier.max_sat.saturating_mul(1000))
    }

    /// The least time that an order for this amount waits after its last approval.
    pub fn shortest_delay_s(&self, msat: u64) -> u64 {
        let tiers = self.tiers.iter().filter(|tier| msat.div_ceil(1000) <= tier.max_sat.min(tier.daily_sat));
        tiers.map(|tier| tier.quorum.delay_s).fold(self.quorum.delay_s, u64::min)
    }

    pub fn is_in_quorum(&self, name: &str) -> bool {
        self.quorum.of.contains(name)
    }

    pub fn name_of(&self, key: &[u8]) -> Option<&str> {
        self.approvers.iter().find(|(_, known)| *known == key).map(|(name, _)| name.as_str())
    }
}

impl Quorum {
    fn parse(wire: Option<&v1::Quorum>, policy: &v1::Policy) -> Result<Self, String> {
        let v1::Quorum { approvals, of, delay_s } = wire.ok_or("a quorum is missing")?.clone();
        let of: BTreeSet<_> = of.into_iter().collect();
        if let Some(unknown) = of.iter().find(|name| !policy.approvers.contains_key(*name)) {
            return Err(format!("{unknown:?} is not among the approvers"));
        }
        if approvals as usize > of.len() {
            return Err(format!("{approvals} approvals need as many names in `of`, which has {}", of.len()));
        }
        if delay_s >= policy.lifetime_s {
            return Err("each delay must be shorter than the lifetime, or its orders would expire first".into());
        }
        Ok(Self { approvals, of, delay_s })
    }

    fn to_wire(&self) -> v1::Quorum {
        v1::Quorum { approvals: self.approvals, of: self.of.iter().cloned().collect(), delay_s: self.delay_s }
    }

    /// When the deciding vote came for an order that was first shown at `since_ms`.
    pub(super) fn met_ms(&self, votes: &BTreeMap<&str, u64>, since_ms: u64) -> Option<u64> {
        let mut times: Vec<_> = self.of.iter().filter_map(|name| votes.get(name.as_str()).copied()).collect();
        times.sort_unstable();
        self.approvals.checked_sub(1).map_or(Some(since_ms), |last| times.get(last as usize).copied())
    }
}
