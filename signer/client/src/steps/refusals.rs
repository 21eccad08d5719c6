//! Finds the channels that cannot continue, because the signer has refused a step.

use holdfast_proto::{
    error::Error,
    rule::Rule,
    signer::v1::{self, step::Call},
};
use lightning::chain::transaction::OutPoint;

use super::{Fact, KeysId, Steps};
use crate::session::{exceeds_limit, stops_node};

impl Steps {
    /// The refusal that holds a channel.
    pub(crate) fn refusal(&self, funding: &OutPoint) -> Option<Error> {
        let of_commitment = self.refused(funding).and_then(|fact| fact.refusal).filter(|error| !stops_node(error));
        of_commitment.or_else(|| self.channels.registered(funding)?.1.refusal())
    }

    /// The channel, and the number of a commitment of ours whose content the signer does not accept.
    pub(crate) fn refused_commitment(&self, funding: &OutPoint) -> Option<(KeysId, u64)> {
        let fact = self.refused(funding).filter(|fact| fact.refusal.as_ref().is_some_and(concerns_content))?;
        Some((fact.channel, fact.commitment()?.1))
    }

    fn refused(&self, funding: &OutPoint) -> Option<Fact> {
        let is_it = |fact: &&Fact| fact.refusal.is_some() && fact.commitment().is_some_and(|(of, _)| of == *funding);
        self.lock().facts.iter().find(is_it).cloned()
    }

    /// Adds the waiting facts to the signer's record of a channel, as far as they follow it without a gap.
    pub(crate) fn anticipate(&self, channel: &KeysId, record: &mut v1::GetChannelStateResponse) {
        for fact in self.lock().facts.iter().filter(|fact| fact.channel == *channel) {
            let (newest, number) = match (&fact.call, fact.commitment()) {
                (_, Some((_, number))) => (&mut record.holder_number, number),
                (Call::ValidateCounterpartyRevocation(of), _) => (&mut record.counterparty_revoked, of.number),
                _ => continue,
            };
            if *newest == number.checked_sub(1) {
                *newest = Some(number);
            }
        }
    }
}

/// Whether the signer objects to a commitment of ours as such. Other refusals mean that its record differs from ours, so
/// that the commitment before may be revoked.
pub(super) fn concerns_content(error: &Error) -> bool {
    match error {
        Error::Refused { rule, .. } => matches!(rule, Rule::HolderCountersigned | Rule::Paused) || exceeds_limit(error),
        _ => matches!(error, Error::Misuse { .. }),
    }
}
