//! The rules of a channel. They take the guard's record and the next step, and return a verdict.
//!
//! - [`Step`]: the requested change; [`ChannelState`]: the guard's record; [`Endorsement`]: its part for a rescue;
//! - [`funding`]: `channel-id-reuse`, `channel-type`, `contest-delay`, `funding-script`;
//! - [`counterparty`], [`holder`]: the rules of each side's commitments; [`relay`]: `commitment-relay`;
//! - [`close`]: `close-destination`, `close-htlcs`, `lost-channel`; [`decide`]: `guard-behind` for a lost record.
//!
//! They use no IO, no clock, and no cryptography but BOLT 3's chain of secrets, so that property tests can drive them
//! through millions of steps. The caller has built the transactions and checked the signatures, and puts the results
//! into the step.

pub mod close;
mod closing;
mod counterparty;
mod endorsement;
mod former;
pub mod funding;
mod holder;
pub mod relay;
mod secrets;
mod state;
mod step;
mod verdict;

#[cfg(test)]
mod tests;

pub(crate) use self::closing::Admission;
pub use self::{
    closing::Closing,
    endorsement::Endorsement,
    former::Risk,
    secrets::RevealedSecrets,
    state::{ChannelState, Commitment, Counterparty, Early, Funding, FundingOutpoint, Holder, Parameters},
    step::{Countersigned, Delays, Step},
    verdict::Verdict,
};
pub use super::bytes::{Bytes, Digest, Point, TxId};
use super::{Refusal, Rule, RulesConfig};

/// Decides whether a channel with the record `state` permits `step`.
pub fn decide(limits: &RulesConfig, state: &ChannelState, step: &Step) -> Result<Verdict, Refusal> {
    // Each leader registers a channel before anything else, also to close it.
    let closes = matches!(
        step,
        Step::Register { .. } | Step::SignClose { .. } | Step::SignCounterpartyHtlc { .. } | Step::SignAnchor { .. }
    );
    if state.lost && !closes {
        return Rule::GuardBehind.refuse("the newest record of this channel was lost: it can only be closed");
    }
    match step {
        Step::Register { funding, parameters, delays, paid_msat, early } => {
            funding::register(limits, state, *funding, parameters, *delays, *paid_msat, early.as_ref())
        }
        Step::SignCounterparty { funding, number, point, commitment, money } => {
            counterparty::sign(state, *funding, *number, *point, *commitment, money)
        }
        Step::CounterpartyRevokes { number, secret, point } => counterparty::revokes(state, *number, *secret, *point),
        Step::SignCounterpartyHtlc { funding, txid, point } => counterparty::sign_htlc(state, *funding, *txid, *point),
        Step::Validate { funding, commitment } => holder::validate(state, *funding, commitment),
        Step::ValidateEarly { early, number, htlcs, signatures } => {
            holder::validate_early(state, early, *number, *htlcs, *signatures)
        }
        Step::ReleaseSecret { number } => holder::release(state, *number),
        Step::SignHolder { funding, number, content } => holder::sign(state, *funding, *number, *content),
        Step::SignHolderHtlc { funding, number, txid } => holder::sign_htlc(state, *funding, *number, *txid),
        Step::SignAnchor { funding, txid } => holder::sign_anchor(state, *funding, *txid),
        Step::SignClose { funding, payee, money } => close::sign(state, *funding, payee, money),
    }
}
