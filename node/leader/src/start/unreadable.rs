//! Decides whether the node may start without a monitor that it cannot read.
//!
//! A monitor guards our money in its channel, so normally the node must stop. But any stranger can open a channel, and must
//! not stop us with it. So the node goes on if the signers' record proves that the channel never held money of ours. It
//! trusts none of the monitor's own bytes.

use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_lightning::{channels::backup, peers::storage::entry::BackupEntry};
use holdfast_proto::lightning::parse;
use holdfast_signer_client::{RemoteKeys, v1};
use lightning::ln::types::ChannelId;

use super::{error::StartError, load::LoadError};

pub struct Unreadable {
    pub channel: ChannelId,
    pub cause: LoadError,
}

impl Unreadable {
    /// Fails unless the channel has never held money of ours. Blocks while the signer is unavailable.
    pub(super) fn must_be_empty(&self, keys: &RemoteKeys, kv: &BufferedKv) -> Result<(), StartError> {
        let Some(keys_id) = self.keys_id(kv) else {
            return Err(self.is_needed("the channel backup does not say which record of the signers is its own"));
        };
        if keys.info().old_copies.is_some_and(|copies| copies.held) {
            return Err(self.is_needed("the guard is an old copy"));
        }
        match why_needed(self.channel, &keys.whole_record(keys_id)?) {
            Some(why) => Err(self.is_needed(why)),
            None => Ok(()),
        }
    }

    pub(super) fn is_needed(&self, why: impl Into<String>) -> StartError {
        StartError::MonitorNeeded { cause: self.cause.to_string(), why: why.into() }
    }

    fn keys_id(&self, kv: &BufferedKv) -> Option<[u8; 32]> {
        let name = hex::encode(self.channel.0);
        let entry: BackupEntry = stored::read_or_skip(kv, backup::NAMESPACE, &name, stored::json)?;
        hex::decode(entry.channel_keys_id).ok()?.try_into().ok()
    }
}

/// Returns why `record` does not prove that the channel is empty.
fn why_needed(channel: ChannelId, record: &v1::GetChannelStateResponse) -> Option<&'static str> {
    let is_of_channel = |funding: &&v1::RegisteredFunding| {
        let outpoint = funding.outpoint.as_ref().and_then(|outpoint| parse::outpoint("outpoint", outpoint).ok());
        outpoint.map(ChannelId::v1_from_funding_outpoint) == Some(channel)
    };
    let parameters = record.fundings.first().filter(is_of_channel).and_then(|funding| funding.parameters.as_ref());
    let (Some(parameters), Some(commitment), false) =
        (parameters, &record.holder_commitment, record.lost || record.uncertain)
    else {
        return Some("the signers have no current record of the channel");
    };
    if parameters.is_outbound_from_holder {
        Some("we have funded the channel")
    } else if record.holder_number > Some(0) || record.counterparty_number > Some(0) {
        Some("the channel has been used")
    } else if commitment.to_broadcaster_sat > 0 {
        Some("the peer has pushed money to us")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p8_only_a_current_record_of_an_unused_channel_proves_it_empty() {
        type Change = fn(&mut v1::GetChannelStateResponse);
        let rows: [(Change, Option<&str>); _] = [
            (|_| {}, None),
            (|it| *it = Default::default(), Some("no current record")),
            (|it| it.lost = true, Some("no current record")),
            (|it| it.uncertain = true, Some("no current record")),
            (|it| it.holder_commitment = None, Some("no current record")),
            (|it| it.fundings[0].outpoint.as_mut().unwrap().txid = vec![8; 32], Some("no current record")),
            (|it| it.fundings[0].parameters.as_mut().unwrap().is_outbound_from_holder = true, Some("we have funded")),
            (|it| it.holder_number = Some(1), Some("used")),
            (|it| it.counterparty_number = Some(1), Some("used")),
            (|it| it.holder_commitment.as_mut().unwrap().to_broadcaster_sat = 354, Some("pushed")),
        ];
        for (change, expected) in rows {
            let outpoint = Some(v1::OutPoint { txid: vec![7; 32], ..Default::default() });
            let mut record = v1::GetChannelStateResponse {
                known: true,
                holder_number: Some(0),
                counterparty_number: Some(0),
                fundings: vec![v1::RegisteredFunding { outpoint, parameters: Some(Default::default()) }],
                holder_commitment: Some(Default::default()),
                ..Default::default()
            };
            change(&mut record);
            let why = why_needed(ChannelId([7; 32]), &record);
            assert_eq!(why.is_some(), expected.is_some(), "{why:?}");
            assert!(why.unwrap_or_default().contains(expected.unwrap_or_default()), "{why:?}");
        }
    }
}
