//! What a step costs beyond its grants. The daily allowance or a pass pays for all of it, or the step is refused.

use super::{
    books::Books,
    budget::{allowance_left_msat, use_pass},
};
use crate::{
    Refusal, Rule,
    channel::Digest,
    orders::Purpose,
    pass::Pass,
    purses::{self, Limit, PaidFrom, Payer, sizes, with_kernel},
};

/// Each cost has the rule that refuses it, and its amount in millisatoshi.
#[derive(Default)]
pub(crate) struct Costs(Vec<(Rule, Cost, u64)>);

#[derive(Clone, Copy)]
pub(crate) enum Cost {
    /// The money leaves without an HTLC.
    Gone,
    /// No incoming HTLC will repay this part of a forward.
    Uncovered(Digest),
    /// A payment of ours needs a larger grant.
    Grant { hash: Digest, purse: PaidFrom, total_msat: u64 },
}

impl Costs {
    pub(crate) fn add(&mut self, rule: Rule, cost: Cost, msat: u64) {
        if msat > 0 {
            self.0.push((rule, cost, msat));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn total_msat(&self) -> u64 {
        self.0.iter().fold(0, |sum, (.., msat)| sum.saturating_add(*msat))
    }

    pub(crate) fn pay(self, books: &mut dyn Books, keys_id: &[u8; 32]) -> Result<(), Refusal> {
        if self.is_empty() {
            return Ok(());
        }
        books.node().check_pause()?;
        let payer = self.payer(books, keys_id)?;
        for (_, cost, msat) in self.0 {
            let paid = match cost {
                Cost::Gone => with_kernel(books, |kernel| kernel.spend(Limit::Allowance, msat, payer)),
                // A pass for a late forward must not let its incoming HTLC go as well.
                Cost::Uncovered(_) if payer == Payer::Pass => Ok(()),
                Cost::Uncovered(hash) => with_kernel(books, |kernel| kernel.write_off(&hash.0, msat)),
                Cost::Grant { hash, purse, total_msat } => Ok(purses::raise(books, &hash, purse, total_msat, payer)?),
            };
            paid.or_else(|full| sizes::refuse(books, full))?;
        }
        Ok(())
    }

    /// Uses up the pass for these costs if there is one. Otherwise, they must fit into the allowance.
    fn payer(&self, books: &mut dyn Books, keys_id: &[u8; 32]) -> Result<Payer, Refusal> {
        let pass = Pass {
            purpose: Purpose::loss(keys_id, self.0.iter().map(|(_, cost, _)| cost.hash())),
            msat: self.total_msat(),
        };
        if use_pass(books, &pass) {
            return Ok(Payer::Pass);
        }
        for (rule, cost, msat) in &self.0 {
            if let Cost::Grant { hash, purse: PaidFrom::Order, .. } = cost {
                return pass.refuse(*rule, format!("payment {hash:?} exceeds its order by {}sat", msat.div_ceil(1000)));
            }
        }
        let left_msat = allowance_left_msat(books);
        match self.0.iter().max_by_key(|(.., msat)| *msat) {
            Some((rule, cost, _)) if self.total_msat() > left_msat => {
                let subject = cost.hash().map_or_else(|| "our balance".to_owned(), |hash| format!("payment {hash:?}"));
                let lost = self.total_msat().div_ceil(1000);
                let left = left_msat / 1000;
                pass.refuse(
                    *rule,
                    format!("{subject}: {lost}sat could be lost, and the daily allowance has {left}sat left"),
                )
            }
            _ => Ok(Payer::Purse),
        }
    }
}

impl Cost {
    fn hash(&self) -> Option<Digest> {
        match self {
            Self::Gone => None,
            Self::Uncovered(hash) | Self::Grant { hash, .. } => Some(*hash),
        }
    }
}
