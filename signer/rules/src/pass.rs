//! Passes: an operator permits one request that a limit has refused.
//!
//! A pass is an [`Order`](super::orders::Order) that the operator gives to the signer directly. The refusal names its
//! purpose and its amount, so the signer need not remember what it has refused.

use std::fmt;

use holdfast_proto::signers::ALLOW_COMMAND;

use super::{Refusal, Rule, orders::Purpose};

/// The permission that a request needs to exceed a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    pub purpose: Purpose,
    /// The most that the request can cost.
    pub msat: u64,
}

/// Tells whether an operator has given a pass.
pub type Passes<'a> = &'a dyn Fn(&Pass) -> bool;

impl Pass {
    /// Refuses, and says how to give this pass.
    pub fn refuse<T>(&self, rule: Rule, why: impl fmt::Display) -> Result<T, Refusal> {
        debug_assert!(rule.has_limit(), "replicas would not wait for {rule}");
        let (sat, id) = (self.msat.div_ceil(1000), self.purpose);
        rule.refuse(format!("{why}: to override this once, run `{ALLOW_COMMAND} {sat}sat {id}`"))
    }

    /// Refuses unless this pass was given.
    pub fn demand(&self, given: Passes<'_>, rule: Rule, why: impl fmt::Display) -> Result<(), Refusal> {
        if given(self) { Ok(()) } else { self.refuse(rule, why) }
    }
}
