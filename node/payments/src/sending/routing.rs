//! What a payer may say about the way of a payment: its first channels, its limits, hints, and records for the payee.

use std::collections::BTreeMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_gossip::hints;
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::calls::{limits, parse};
use holdfast_routing::{DEFAULT_MAX_PARTS, MAX_CLTV_DELTA};
use lightning::{
    ln::{channel_state::ChannelDetails, channelmanager::RecipientOnionFields, types::ChannelId},
    routing::router::{Payee, PaymentParameters},
};
use lightning_invoice::RouteHint;

use crate::routes::FINAL_CLTV_DELTA;

/// The size of an onion.
const MOST_RECORD_BYTES: usize = 1300;

#[derive(Default)]
pub struct RouteLimits {
    first: Vec<ChannelId>,
    last: Option<PublicKey>,
    max_parts: Option<u32>,
    max_cltv_delta: Option<u32>,
}

impl RouteLimits {
    pub fn parse(route: Option<v1::RouteLimits>) -> Result<Self, Error> {
        let Some(route) = route else { return Ok(Self::default()) };
        let id = |id: &String| parse::hash("route.first_channel_ids", id).map(ChannelId);
        let within = |field, value: Option<i32>, most| value.map(|it| limits::within(field, it, 1..=most)).transpose();
        Ok(Self {
            first: route.first_channel_ids.iter().map(id).collect::<Result<_, _>>()?,
            last: (!route.last_node_id.is_empty()).then(|| parse::node_id(&route.last_node_id)).transpose()?,
            max_parts: within("route.max_parts", route.max_parts, u8::MAX.into())?,
            max_cltv_delta: within("route.max_cltv_delta", route.max_cltv_delta, MAX_CLTV_DELTA)?,
        })
    }

    /// Limits a payment to another node. `channels` lists ours.
    pub fn apply(
        &self,
        params: &mut PaymentParameters,
        channels: impl FnOnce() -> Vec<ChannelDetails>,
    ) -> Result<(), Error> {
        if self.last.is_some() {
            return Err(Error::misuse("route.last_node_id", "works only with an invoice of this node, to rebalance"));
        }
        self.bound(params);
        if self.first.is_empty() { Ok(()) } else { self.leave(params, &channels(), |_| false) }
    }

    /// Leads a payment to ourselves out through some channels, and back through others.
    pub fn apply_to_circle(&self, params: &mut PaymentParameters, channels: &[ChannelDetails]) -> Result<(), Error> {
        self.bound(params);
        let returns = |channel: &ChannelDetails| {
            !self.first.contains(&channel.channel_id)
                && self.last.is_none_or(|last| channel.counterparty.node_id == last)
        };
        if !channels.iter().any(returns) {
            return Err(Error::misuse("route", "leaves no channel through which the payment could return"));
        }
        if let Payee::Clear { route_hints, .. } = &mut params.payee {
            *route_hints = channels.iter().filter(|channel| returns(channel)).filter_map(hints::through).collect();
        }
        self.leave(params, channels, returns)
    }

    fn bound(&self, params: &mut PaymentParameters) {
        params.max_path_count = self.max_parts.and_then(|parts| parts.try_into().ok()).unwrap_or(DEFAULT_MAX_PARTS);
        params.max_total_cltv_expiry_delta = self.max_cltv_delta.unwrap_or(MAX_CLTV_DELTA);
    }

    /// Bars channels by their aliases, which never change. The [router](holdfast_gossip::payment_router) looks for them.
    fn leave(
        &self,
        params: &mut PaymentParameters,
        channels: &[ChannelDetails],
        is_barred: impl Fn(&ChannelDetails) -> bool,
    ) -> Result<(), Error> {
        if let Some(id) = self.first.iter().find(|id| channels.iter().all(|channel| channel.channel_id != **id)) {
            return Err(Error::misuse("route.first_channel_ids", format!("no open channel has the id {id}")));
        }
        let is_other = |channel: &ChannelDetails| !self.first.is_empty() && !self.first.contains(&channel.channel_id);
        let barred = channels.iter().filter(|channel| is_other(channel) || is_barred(channel));
        params.previously_failed_channels.extend(barred.filter_map(|channel| channel.outbound_scid_alias));
        Ok(())
    }
}

/// The parameters of a payment to a node that has written no invoice.
pub fn to_node(
    payee: PublicKey,
    final_cltv_delta: Option<i32>,
    multi_part: bool,
    hints: &[v1::RouteHint],
) -> Result<PaymentParameters, Error> {
    let delta =
        final_cltv_delta.map(|delta| limits::within("final_cltv_delta", delta, 1..=MAX_CLTV_DELTA)).transpose()?;
    let hint = |hint: &v1::RouteHint| hint.hops.iter().map(hints::parse_hop).collect::<Result<_, _>>().map(RouteHint);
    let params = PaymentParameters::for_keysend(payee, delta.unwrap_or(FINAL_CLTV_DELTA), multi_part);
    let params = params.with_route_hints(hints.iter().map(hint).collect::<Result<_, _>>()?);
    params.map_err(|()| Error::Internal("LDK takes no hints for a payee in the clear".into()))
}

pub fn with_records(
    onion: RecipientOnionFields,
    records: &BTreeMap<String, String>,
) -> Result<RecipientOnionFields, Error> {
    let wrong = |why: &str| Error::misuse("custom_records", why);
    let record = |(kind, value): (&String, &String)| Some((kind.parse().ok()?, hex::decode(value).ok()?));
    let records: Option<Vec<(u64, Vec<u8>)>> = records.iter().map(record).collect();
    let records = records.ok_or_else(|| wrong("must map decimal types to hex"))?;
    if records.iter().map(|(_, value)| value.len() + 6).sum::<usize>() > MOST_RECORD_BYTES {
        return Err(wrong("do not fit into a payment, which has 1300 bytes for its whole route"));
    }
    onion
        .with_custom_tlvs(records)
        .map_err(|()| wrong("types must differ, be at least 65536, and not be keysend's own"))
}
