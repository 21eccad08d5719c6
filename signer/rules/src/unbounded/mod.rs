//! The rules that apply only to a node without a loss bound. To understand the standard node, you can skip this module.
//!
//! Such a node has no closing cost and no budget for forwards, so its daily allowance pays for those risks. Where other
//! modules ask for the bound, they skip a rule that needs one. `docs/reference/older-nodes.md` lists both kinds.

mod undefended;

pub use self::undefended::note_market;
use crate::{
    Refusal, Rule, RulesConfig,
    channel::{ChannelState, Digest},
    ledger::{Ledger, Listed},
    purses::Limit,
    spending::{
        Books,
        budget::allowance_msat,
        costs::{Cost, Costs},
    },
};

/// A forward's hash, the rule that it breaks, and the millisatoshi that nothing covers.
type Uncovered = (Digest, (Rule, u64));

/// Returns the size of a purse. Only the allowance has one.
pub(crate) fn limit_msat(books: &dyn Books, limit: Limit) -> Option<u64> {
    (limit == Limit::Allowance).then(|| books.node().limits.daily_allowance_msat(|| books.held_msat()))
}

/// Returns the limits that take the bound's place in the worst day. Revoked commitments can freeze all that goes into new
/// channels.
pub(crate) fn daily_limits_sat(books: &dyn Books, rules: &RulesConfig) -> [u64; 4] {
    [
        allowance_msat(books) / 1000,
        rules.daily_funding_sat,
        rules.onchain_daily_fee_sat,
        rules.onchain_daily_deadline_fee_sat,
    ]
}

/// Refuses a new forward if no watchtower could defend it, and the allowance has no room for that risk.
pub(crate) fn check_forward(
    books: &dyn Books,
    incoming: &Listed,
    sources: &[&ChannelState],
    onward: &[&ChannelState],
) -> Result<(), Refusal> {
    if applies(books) { undefended::check_forward(books, incoming, sources, onward) } else { Ok(()) }
}

/// Judges the same risk in a channel's next record, for whose ledger `uncovered` has returned `found`.
pub(crate) fn check_step(
    books: &dyn Books,
    keys_id: &[u8; 32],
    next: &mut ChannelState,
    offered: &[Listed],
    found: &[Uncovered],
    uncovered: impl Fn(&Ledger) -> Vec<Uncovered>,
) -> Result<(), Refusal> {
    if !applies(books) {
        return Ok(());
    }
    let paid = found.iter().map(|(hash, (_, msat))| (*hash, *msat)).collect();
    undefended::admit(books, keys_id, next, offered, &paid)?;
    if uncovered(&next.ledger) != found {
        return Rule::PaymentCovered.refuse("a payment relies on a new incoming HTLC that no watchtower could claim");
    }
    Ok(())
}

/// Applies `htlc-fees` and `penalty`. With a bound, these fees are a part of the closing cost.
///
/// Only one commitment can confirm, so the fees beyond the limits are lost once. The peer can publish any commitment
/// that we have ever signed, so we lose what exceeds the least penalty.
pub(crate) fn fees(books: &dyn Books, before: &ChannelState, next: &mut ChannelState) -> Costs {
    let mut costs = Costs::default();
    if !applies(books) {
        return costs;
    }
    costs.add(Rule::HtlcFees, Cost::Gone, next.lost_claims_msat.saturating_sub(before.lost_claims_msat));
    if let Some(penalty_msat) = &mut next.penalty_msat {
        let lacking_msat = next.ledger.most_msat().saturating_sub(*penalty_msat);
        costs.add(Rule::Penalty, Cost::Gone, lacking_msat);
        *penalty_msat += lacking_msat;
    }
    costs
}

fn applies(books: &dyn Books) -> bool {
    books.bound().is_none()
}
