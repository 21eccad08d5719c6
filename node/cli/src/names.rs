//! Finds channels, peers and payments by any name that Holdfast or LND prints for them.
//!
//! A whole id needs no call. Any other name is looked up, and must fit exactly one id. A payee is never looked up,
//! because a replica must not decide who is paid.
//!
//! A channel has its short channel id (`121x1x2`, `121:1:2` or the number), its funding outpoint and its user channel
//! id. A payment has its hash, also in Base64. The 16 digits that tables show suffice for a channel, a channel's peer,
//! and the newest 1000 payments.

use std::{collections::BTreeSet, str::FromStr};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use bitcoin::{OutPoint, hex::DisplayHex};
use holdfast_input::value::pasted;
use holdfast_ops::exit::Exit;
use holdfast_proto::{node::v1, scid};

use crate::{
    cluster::{Call, Client, Cluster, pages},
    failure::Failure,
    values::{Hex32, NodeId},
};

/// Tables and the status page shorten an id to this many digits.
const SHORTENED: usize = 16;
/// The API cannot search by a prefix, so a shortened id finds only one of this many newest payments.
const NEWEST_PAYMENTS: i32 = 1000;

/// A channel's id or its beginning, its user channel id, its short channel id, or its funding outpoint.
#[derive(Clone, Debug)]
pub struct ChannelName(String);

impl ChannelName {
    pub async fn id(&self, cluster: &Cluster) -> Result<String, Failure> {
        if let Ok(Hex32(id)) = self.0.parse() {
            return Ok(id);
        }
        let mut ids = BTreeSet::new();
        // A failed attempt to open a channel, or a reorganisation, can leave a closed one with the same name.
        for closed in [false, true] {
            if ids.is_empty() {
                let all = channels(cluster, closed).await?.into_iter();
                ids.extend(all.filter(|channel| self.fits(channel)).map(|channel| channel.channel_id));
            }
        }
        only(ids, "channel", &self.0, "`holdfast channel list` shows the ids")
    }

    fn fits(&self, channel: &v1::Channel) -> bool {
        let name = &self.0;
        *name == channel.user_channel_id
            || *name == channel.funding_outpoint
            || name.len() >= SHORTENED && channel.channel_id.starts_with(name)
            || short_channel_id(name).is_some_and(|id| scid::format(id) == channel.short_channel_id)
    }
}

impl FromStr for ChannelName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = pasted(text).to_ascii_lowercase();
        if short_channel_id(&name).is_some() || name.parse::<OutPoint>().is_ok() {
            return Ok(Self(name));
        }
        prefix(text).map(Self).ok_or(
            "must be a channel id or its first 16 digits, a short channel id such as 121x1x2, or a funding outpoint",
        )
    }
}

/// Reads BOLT 7's form, and LND's two: with colons, and as one number.
fn short_channel_id(text: &str) -> Option<u64> {
    scid::parse(&text.replace(':', "x")).or_else(|| text.parse::<u64>().ok().filter(|id| id >> 40 > 0))
}

/// Lists all open channels, or all closed ones.
pub async fn channels(cluster: &Cluster, closed: bool) -> Result<Vec<v1::Channel>, Failure> {
    pages(async |page_token: String| {
        let request = v1::ListChannelsRequest { page_token, closed, ..Default::default() };
        let call = async |mut c: Client| c.list_channels(request.clone()).await;
        let list = cluster.on_leader(Call::Quick(None), call).await?;
        Ok((list.channels, list.next_page_token))
    })
    .await
}

/// A node's id, or the beginning of it if we have a channel with that node.
#[derive(Clone, Debug)]
pub struct NodeName(String);

impl NodeName {
    pub async fn id(&self, cluster: &Cluster) -> Result<String, Failure> {
        if let Ok(NodeId(id)) = self.0.parse() {
            return Ok(id);
        }
        let all = [channels(cluster, false).await?, channels(cluster, true).await?].into_iter().flatten();
        let ids = all.map(|channel| channel.counterparty).filter(|id| id.starts_with(&self.0));
        only(ids.collect(), "peer of a channel", &self.0, "give all 66 digits of the node id")
    }
}

impl FromStr for NodeName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(|NodeId(id)| id).or_else(|why| prefix(text).ok_or(why)).map(Self)
    }
}

/// A payment's id or hash, or the beginning of either.
#[derive(Clone, Debug)]
pub struct PaymentName(String);

impl PaymentName {
    pub async fn payment(&self, cluster: &Cluster) -> Result<v1::Payment, Failure> {
        let payment_id = self.whole(cluster).await?;
        let get = async |direction: v1::PaymentDirection| {
            let request = v1::GetPaymentRequest {
                payment_id: payment_id.clone(),
                direction: direction.into(),
                ..Default::default()
            };
            cluster.on_any(async |mut c: Client| c.get_payment(request.clone()).await).await
        };
        match get(v1::PaymentDirection::Unspecified).await {
            // With this direction, the node also looks for a payment that has such a hash and another id.
            Err(unknown) if unknown.exit == Exit::Data => get(v1::PaymentDirection::Outbound).await,
            found => found,
        }
    }

    /// Returns all 64 digits of the id or hash.
    pub async fn whole(&self, cluster: &Cluster) -> Result<String, Failure> {
        if let Ok(Hex32(id)) = self.0.parse() {
            return Ok(id);
        }
        let request = v1::ListPaymentsRequest { page_size: NEWEST_PAYMENTS, ..Default::default() };
        let list = cluster.on_any(async |mut c: Client| c.list_payments(request.clone()).await).await?;
        let all = list.payments.into_iter().flat_map(|payment| [payment.payment_id, payment.payment_hash]);
        let hint = "an older payment needs all 64 digits, which `holdfast payment list` shows";
        only(all.filter(|id| id.starts_with(&self.0)).collect(), "recent payment", &self.0, hint)
    }
}

impl FromStr for PaymentName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        prefix(text).or_else(|| from_base64(text)).map(Self).ok_or("must be 64 hex digits, or the first 16 of them")
    }
}

/// Reads a hash as LND's REST API prints it.
fn from_base64(text: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(pasted(text)).or_else(|_| BASE64_URL_SAFE.decode(pasted(text))).ok()?;
    (bytes.len() == 32).then(|| bytes.to_lower_hex_string())
}

/// A transaction's id, alone or as part of an outpoint.
#[derive(Clone, Debug)]
pub struct TransactionName(pub String);

impl FromStr for TransactionName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match pasted(text).parse::<OutPoint>() {
            Ok(outpoint) => Ok(Self(outpoint.txid.to_string())),
            Err(_) => text.parse().map(|Hex32(txid)| Self(txid)),
        }
    }
}

/// Reads the beginning of an id, with or without the ellipsis that a table adds.
fn prefix(text: &str) -> Option<String> {
    let digits = pasted(text).trim_end_matches(['…', '.']);
    let is_id = (SHORTENED..=64).contains(&digits.len()) && digits.chars().all(|c| c.is_ascii_hexdigit());
    is_id.then(|| digits.to_ascii_lowercase())
}

fn only(mut ids: BTreeSet<String>, kind: &str, name: &str, hint: &str) -> Result<String, Failure> {
    match ids.pop_first() {
        Some(id) if ids.is_empty() => Ok(id),
        Some(_) => Err(Failure::new(Exit::Data, format!("more than one {kind} matches {name}: give the whole id"))),
        None => Err(Failure::new(Exit::Data, format!("no {kind} matches {name}")).hint(hint)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_may_be_in_base64() {
        for text in [BASE64_STANDARD.encode([0xfb; 32]), BASE64_URL_SAFE.encode([0xfb; 32])] {
            assert_eq!(text.parse::<PaymentName>().unwrap().0, "fb".repeat(32));
        }
        assert!(BASE64_STANDARD.encode([0xfb; 31]).parse::<PaymentName>().is_err());
    }

    #[test]
    fn an_outpoint_names_its_transaction() {
        let txid = "0123abcd".repeat(8);
        for text in [txid.clone(), format!("{txid}:1")] {
            assert_eq!(text.parse::<TransactionName>().unwrap().0, txid);
        }
        assert!(format!("{txid}:").parse::<TransactionName>().is_err());
    }
}
