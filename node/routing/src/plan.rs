//! Splits an amount into parts, or finds the obstacle.
//!
//! A plan always covers the whole amount: a payee holds the parts of an incomplete payment for a minute or more.

use lightning::routing::router::MAX_PATH_LENGTH_ESTIMATE;

use crate::{
    DEFAULT_MAX_PARTS, Obstacle,
    map::{Edge, Kind},
    memory::Moment,
    search::{Part, Planned, Search},
};

/// A node that has been away for longer is not just restarting.
const RESTART_S: u64 = 30;
/// A path with less risk is taken whole.
const LOW_RISK: f64 = 1.0;

impl<'a> Search<'a> {
    /// The search keeps only the best way from each node, which may break a limit that another would keep. So the later
    /// tries weigh only fees, and only length.
    pub fn plan(self) -> Option<Vec<Part<'a>>> {
        let short = Self { risk_price_msat: self.amount_msat as f64, length_weight: 100.0, ..self };
        let afresh = Self { proven: &[], ..self };
        let parts = self.split(false).or_else(|| self.proven.first().and_then(|_| afresh.split(false)));
        let parts = parts.or_else(|| afresh.cheapest());
        if parts.as_ref().is_some_and(|parts| parts.len() == 1) {
            return parts;
        }
        // A good first part may have left only bad paths for the others.
        let whole = Self { max_parts: 1, proven: &[], ..if parts.is_some() { self } else { short } }.split(false);
        let cost = |parts: &[Part<'_>]| parts.iter().map(|part| self.cost(part.way, part.amount_msat)).sum::<f64>();
        whole.into_iter().chain(parts).min_by(|one, other| cost(one).total_cmp(&cost(other)))
    }

    /// Explains why there is no plan, by lifting one limit after the other.
    pub fn obstacle(mut self, may_split: bool) -> Obstacle {
        self.proven = &[];
        self.hurry();
        let balance = Obstacle::Balance { sendable_msat: self.view.sendable_msat };
        if self.view.sendable_msat < self.amount_msat {
            return balance;
        }
        if self.view.edges_into(self.view.payee, 0).next().is_none() {
            return Obstacle::UnknownPayee;
        }
        for (is_recent, outages_end_from_s) in [(true, self.moment.now_s.saturating_sub(RESTART_S)), (false, 0)] {
            let later = Self { moment: Moment { outages_end_from_s, ..self.moment }, ..self };
            if self.moment.round < self.memory.serial && later.split(false).is_some() {
                return Obstacle::Offline { is_recent };
            }
        }
        let mut free = Self { max_fee_msat: u64::MAX, ..self };
        let fee_msat = free.cheapest().map_or(0, |parts| parts.iter().map(|part| part.fee_msat).sum());
        if fee_msat > self.max_fee_msat {
            return Obstacle::FeeLimit { fee_msat };
        }
        (free.max_blocks, free.max_hops) = (u32::MAX, MAX_PATH_LENGTH_ESTIMATE);
        free.max_parts = if may_split { self.max_parts.max(DEFAULT_MAX_PARTS) } else { self.max_parts };
        if let Some(parts) = free.split(false) {
            let blocks = parts.iter().map(|part| part.way.blocks).max().unwrap_or(0);
            return match parts.iter().map(|part| part.way.hops).max().unwrap_or(0) {
                hops if hops > self.max_hops => Obstacle::HopLimit { hops: hops.into() },
                _ if blocks > self.max_blocks => Obstacle::ExpiryLimit { blocks },
                _ if may_split && parts.len() > self.max_parts.into() => Obstacle::PartLimit { parts: parts.len() },
                _ => Obstacle::Liquidity,
            };
        }
        let others = [
            (Self { ignores_balance: true, ..free }, balance),
            (Self { avoided: None, ..free }, Obstacle::Avoided),
            (
                Self { amount_msat: (self.amount_msat / 100).max(999).min(self.amount_msat), ..free },
                Obstacle::Liquidity,
            ),
        ];
        match others.into_iter().find(|(search, _)| search.split(false).is_some()) {
            Some((_, obstacle)) => obstacle,
            None if self.is_exhausted() => Obstacle::Liquidity,
            None => Obstacle::Unreachable,
        }
    }

    fn cheapest(self) -> Option<Vec<Part<'a>>> {
        let risk_price_msat = 0.1 + self.max_fee_msat.min(self.amount_msat / 100) as f64 / 200.0;
        Self { risk_price_msat, ..self }.split(true)
    }

    fn split(mut self, is_thorough: bool) -> Option<Vec<Part<'a>>> {
        if self.amount_msat == 0 || (self.view.sendable_msat < self.amount_msat && !self.ignores_balance) {
            return None;
        }
        let (mut parts, mut planned, mut left_msat) = (Vec::new(), Planned::default(), self.amount_msat);
        let (mut size_msat, mut proven) = (left_msat, self.proven.iter());
        while left_msat > 0 {
            let kept = proven.find_map(|path| {
                let amount_msat = path.final_value_msat();
                (amount_msat == left_msat || (amount_msat < left_msat && self.max_parts > 1)).then_some(())?;
                self.part(&self.view.edges(path)?, amount_msat, &planned)
            });
            let is_new = kept.is_none();
            let part = kept.or_else(|| self.next_part(left_msat, size_msat, &planned, is_thorough))?;
            for leg in &part.legs {
                let cost_msat = if matches!(leg.edge.kind, Kind::Ours { .. }) { self.view.htlc_cost_msat } else { 0 };
                *planned.entry(leg.edge.link).or_default() += leg.amount_msat + cost_msat;
            }
            left_msat -= part.amount_msat;
            size_msat = if is_new { left_msat.min(2 * part.amount_msat) } else { left_msat };
            self.max_fee_msat -= part.fee_msat;
            self.max_parts -= 1;
            parts.push(part);
        }
        Some(self.merge(parts))
    }

    /// Joins the parts that take the same path, unless the sum exceeds a channel's largest HTLC.
    fn merge(&self, parts: Vec<Part<'a>>) -> Vec<Part<'a>> {
        let mut merged: Vec<Part<'a>> = Vec::new();
        for part in parts {
            let edges: Vec<_> = part.legs.iter().map(|leg| leg.edge).collect();
            let joined = merged.iter_mut().find_map(|other| {
                other.legs.iter().map(|leg| leg.edge.link).eq(edges.iter().map(|edge| edge.link)).then_some(())?;
                // Rounding must not raise the fee.
                let search = Self { max_fee_msat: part.fee_msat + other.fee_msat, ..*self };
                Some((search.part(&edges, part.amount_msat + other.amount_msat, &Planned::default())?, other))
            });
            match joined {
                Some((both, other)) => *other = both,
                None => merged.push(part),
            }
        }
        merged
    }

    /// Halves the size for as long as that lowers the cost of each millisatoshi.
    fn next_part(&self, left_msat: u64, mut size_msat: u64, planned: &Planned, is_thorough: bool) -> Option<Part<'a>> {
        let least_msat = left_msat.div_ceil(self.max_parts.into());
        let mut best: Option<Part<'a>> = None;
        loop {
            size_msat = size_msat.max(least_msat);
            let edges = self.path(size_msat, planned);
            match edges.and_then(|edges| self.fill(&edges, size_msat, left_msat, planned)) {
                Some(part) if best.as_ref().is_none_or(|best| part.cost_per_msat < best.cost_per_msat) => {
                    if (!is_thorough && part.way.risk < LOW_RISK) || self.effort() > 0.6 {
                        return Some(part);
                    }
                    best = Some(part);
                }
                Some(_) if !is_thorough => return best,
                _ => {}
            }
            if size_msat == least_msat {
                return best;
            }
            size_msat = size_msat.div_ceil(2);
        }
    }

    /// The best amount for a path, from `size_msat` up to all that is left.
    fn fill(&self, edges: &[&'a Edge], size_msat: u64, left_msat: u64, planned: &Planned) -> Option<Part<'a>> {
        const STEPS: u64 = 8;
        let (mut fits, mut too_much) = (size_msat, left_msat + 1);
        while fits + 1 < too_much {
            let middle = fits.midpoint(too_much);
            *(if self.part(edges, middle, planned).is_some() { &mut fits } else { &mut too_much }) = middle;
        }
        // A tiny rest would be below the minimum of most channels.
        let amounts = (0..=STEPS).map(|step| size_msat + (fits - size_msat) * step / STEPS);
        let amounts = amounts.filter(|msat| *msat == size_msat || !(1..1000).contains(&(left_msat - msat)));
        let parts = amounts.filter_map(|amount_msat| self.part(edges, amount_msat, planned));
        parts.min_by(|one, other| one.cost_per_msat.total_cmp(&other.cost_per_msat))
    }
}
