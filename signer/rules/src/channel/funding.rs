//! The rules for a channel's parameters: `channel-id-reuse`, `channel-type`, `contest-delay`,
//! `funding-script`.

use std::collections::BTreeMap;

use holdfast_proto::signer::v1;
use prost::Message;

use super::{
    holder,
    state::{ChannelState, Funding, FundingOutpoint, Parameters},
    step::{Countersigned, Delays},
    verdict::Verdict,
};
use crate::{Blocks, Refusal, Rule, RulesConfig};

/// `channel-type`. Checked before the parameters are parsed, because LDK knows channel types that the contract does
/// not.
pub fn check_type(parameters: &v1::ChannelParameters) -> Result<(), Refusal> {
    match v1::ChannelType::try_from(parameters.channel_type) {
        Ok(v1::ChannelType::StaticRemoteKey | v1::ChannelType::AnchorsZeroFeeHtlc) => Ok(()),
        _ => Rule::ChannelType.refuse("the channel type is neither static remote key nor zero-fee anchors"),
    }
}

/// `channel-id-reuse`, for a new funding output. If the peer's funding key is ours in another channel on that output,
/// the signer would sign for both ends. Naming the output alone proves nothing: any peer can do that.
///
/// With this channel's own funding key or revocation basepoint, one transaction could be a commitment of both sides.
pub fn check_other_end<'a>(
    channels: impl Iterator<Item = &'a ChannelState>,
    outpoint: FundingOutpoint,
    parameters: &v1::ChannelParameters,
) -> Result<(), Refusal> {
    let keys = |of: &v1::ChannelParameters| {
        [&of.holder_pubkeys, &of.counterparty_pubkeys].map(|keys| keys.as_ref().map(|keys| keys.funding_pubkey.clone()))
    };
    if let (Some(ours), Some(theirs)) = (&parameters.holder_pubkeys, &parameters.counterparty_pubkeys)
        && (ours.funding_pubkey == theirs.funding_pubkey || ours.revocation_basepoint == theirs.revocation_basepoint)
    {
        return Rule::ChannelIdReuse.refuse("the peer's funding key or revocation basepoint is a copy of ours");
    }
    let [ours, theirs] = keys(parameters);
    let (mirrored, others) = ([theirs, ours], channels.filter_map(|channel| channel.funding(outpoint)));
    let mut others = others.filter_map(|other| v1::ChannelParameters::decode(&other.parameters.encoded[..]).ok());
    match others.any(|other| keys(&other) == mirrored) {
        true => Rule::ChannelIdReuse.refuse("the other end of this channel is registered too"),
        false => Ok(()),
    }
}

pub(super) fn register(
    limits: &RulesConfig,
    state: &ChannelState,
    outpoint: FundingOutpoint,
    parameters: &Parameters,
    delays: Delays,
    paid_msat: u64,
    early: Option<&Countersigned>,
) -> Result<Verdict, Refusal> {
    if let Some(known) = state.funding(outpoint) {
        return match known.parameters == *parameters {
            true => Ok(Verdict::Same),
            false => Rule::ChannelIdReuse.refuse("this funding output is registered with different parameters"),
        };
    }
    // The limits apply to new outputs only: the signer must still be able to close a channel that was opened under
    // wider limits, and to punish its peer.
    check_limits(limits, parameters, delays)?;
    if !state.fundings.is_empty() {
        return Rule::ChannelIdReuse.refuse("the channel is registered with another funding output");
    }
    let mut with_funding = state.clone();
    with_funding.fundings.push(Funding {
        outpoint,
        parameters: parameters.clone(),
        counterparty: BTreeMap::new(),
        holder: BTreeMap::new(),
    });
    with_funding.ledger.fund(paid_msat);
    // A commitment that arrived before its parameters takes effect now, if it is valid.
    if let Some(early) = early {
        with_funding.holder.early = None;
        if let Verdict::Next(validated) = holder::validate(&with_funding, outpoint, early)? {
            return Ok(Verdict::Next(validated));
        }
    }
    Ok(Verdict::Next(Box::new(with_funding)))
}

fn check_limits(limits: &RulesConfig, parameters: &Parameters, delays: Delays) -> Result<(), Refusal> {
    if parameters.parent.is_some() {
        return refuse_splice();
    }
    let check = |who: &str, blocks: u16, limit: Blocks| match limit.contains(blocks) {
        true => Ok(()),
        false => Rule::ContestDelay
            .refuse(format!("{who} would wait {blocks} blocks, outside the limits of {} to {}", limit.min, limit.max)),
    };
    check("the counterparty", delays.for_counterparty, limits.holder_contest_delay)?;
    check("we", delays.for_holder, limits.counterparty_contest_delay)
}

/// `funding-script`. The signer cannot tell a splice that the peer agreed to from one that a compromised replica invents.
pub fn refuse_splice<T>() -> Result<T, Refusal> {
    Rule::FundingScript.refuse("the signer signs no splices: close the channel, and open another")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_type_without_a_name_is_refused() {
        for channel_type in [-1, 0, 3, i32::MAX] {
            let wire = v1::ChannelParameters { channel_type, ..Default::default() };
            assert_eq!(check_type(&wire).unwrap_err().rule, Rule::ChannelType);
        }
        for channel_type in [1, 2] {
            check_type(&v1::ChannelParameters { channel_type, ..Default::default() }).unwrap();
        }
    }
}
