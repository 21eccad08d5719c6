//! Finds routes to a node.

use std::sync::Arc;

use holdfast_gossip::{Router, scid};
use holdfast_lightning::ldk::ChannelManager;
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
};
use holdfast_requests::calls::limits;
use holdfast_routing::{DEFAULT_MAX_PARTS, MAX_CLTV_DELTA, Obstacle};
use lightning::routing::router::{Path, Payee, Route, RouteParameters};

/// BOLT 11's default `min_final_cltv_expiry_delta` is 18. The rest is room for blocks that are found while the payment
/// travels.
pub(crate) const FINAL_CLTV_DELTA: u32 = 42;

/// The longest route that fits into an onion, by LDK's count.
const MOST_HOPS: u32 = 19;

/// Finds routes, without sending anything.
pub struct Routes {
    pub manager: Arc<ChannelManager>,
    pub router: Arc<Router>,
}

impl Routes {
    /// The route that a payment would try first. `params` name the request's payee and amount.
    pub fn find(
        &self,
        request: &v1::FindRouteRequest,
        mut params: RouteParameters,
    ) -> Result<v1::FindRouteResponse, Error> {
        limit(&mut params, request)?;
        if matches!(params.payment_params.payee, Payee::Clear { node_id, .. } if node_id == self.manager.get_our_node_id())
        {
            return Err(Error::misuse(
                if request.node_id.is_empty() { "invoice" } else { "node_id" },
                "is this node's own",
            ));
        }
        let channels = self.manager.list_usable_channels();
        Ok(match self.router.route(None, &params, &channels.iter().collect::<Vec<_>>()) {
            Ok(route) => found(&route),
            Err(why) => v1::FindRouteResponse {
                explanation: why.to_string(),
                obstacle: obstacle_message(why).into(),
                ..Default::default()
            },
        })
    }
}

pub(crate) fn obstacle_message(obstacle: Obstacle) -> v1::Obstacle {
    match obstacle {
        Obstacle::NoChannel => v1::Obstacle::NoChannel,
        Obstacle::Balance { .. } | Obstacle::Slots | Obstacle::FunderDrained => v1::Obstacle::Balance,
        Obstacle::FeeLimit { .. } => v1::Obstacle::FeeLimit,
        Obstacle::ExpiryLimit { .. } => v1::Obstacle::ExpiryLimit,
        Obstacle::HopLimit { .. } | Obstacle::OnionSize { .. } => v1::Obstacle::HopLimit,
        Obstacle::PartLimit { .. } => v1::Obstacle::PartLimit,
        Obstacle::Avoided => v1::Obstacle::Avoided,
        Obstacle::Offline { .. } => v1::Obstacle::Offline,
        Obstacle::Liquidity => v1::Obstacle::Liquidity,
        Obstacle::UnknownPayee => v1::Obstacle::UnknownPayee,
        Obstacle::Unreachable => v1::Obstacle::Unreachable,
    }
}

fn limit(route: &mut RouteParameters, request: &v1::FindRouteRequest) -> Result<(), Error> {
    let up_to = |field: &str, value: Option<i32>, least: u32, most: u32| match value {
        None => Ok(most),
        Some(value) => limits::within(field, value, least..=most),
    };
    let small = |field, value, most| up_to(field, value, 1, most).map(|it| u8::try_from(it).unwrap_or(u8::MAX));
    let params = &mut route.payment_params;
    params.max_path_length = small("max_hops", request.max_hops, MOST_HOPS)?;
    params.max_path_count = small("max_parts", request.max_parts, DEFAULT_MAX_PARTS.into())?;
    params.max_total_cltv_expiry_delta =
        up_to("max_cltv_delta", request.max_cltv_delta, FINAL_CLTV_DELTA, MAX_CLTV_DELTA)?;
    route.max_total_routing_fee_msat = limits::optional_msat("max_fee_msat", request.max_fee_msat)?;
    Ok(())
}

fn found(route: &Route) -> v1::FindRouteResponse {
    v1::FindRouteResponse {
        found: true,
        explanation: String::new(),
        obstacle: v1::Obstacle::Unspecified.into(),
        fee_msat: signed(route.get_total_fees()),
        cltv_delta: count(route.paths.iter().map(cltv_delta).max().unwrap_or_default()),
        parts: route.paths.iter().map(part).collect(),
    }
}

fn part(path: &Path) -> v1::RoutePart {
    // Each node receives its own fee and everything that it forwards.
    let mut arrives: Vec<u64> = Vec::with_capacity(path.hops.len());
    let beyond_msat = path.blinded_tail.as_ref().map_or(0, |tail| tail.final_value_msat);
    for hop in path.hops.iter().rev() {
        arrives.push(arrives.last().copied().unwrap_or(beyond_msat) + hop.fee_msat);
    }
    let last = path.hops.len().saturating_sub(1);
    let hops =
        path.hops.iter().zip(arrives.into_iter().rev()).enumerate().map(|(index, (hop, amount_msat))| v1::RouteHop {
            node_id: hop.pubkey.to_string(),
            short_channel_id: scid::format(hop.short_channel_id),
            amount_msat: signed(amount_msat),
            fee_msat: if index == last && path.blinded_tail.is_none() { 0 } else { signed(hop.fee_msat) },
            cltv_delta: count(hop.cltv_expiry_delta),
        });
    v1::RoutePart {
        amount_msat: signed(path.final_value_msat()),
        fee_msat: signed(path.fee_msat()),
        cltv_delta: count(cltv_delta(path)),
        hops: hops.collect(),
    }
}

fn cltv_delta(path: &Path) -> u32 {
    path.hops.iter().map(|hop| hop.cltv_expiry_delta).sum()
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{PublicKey, Secp256k1, SecretKey};
    use lightning::{
        routing::router::RouteHop,
        types::features::{ChannelFeatures, NodeFeatures},
    };

    use super::*;
    use crate::sending::destination;

    fn key(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::new())
    }

    #[test]
    fn constraints_out_of_bounds_are_refused_by_name() {
        let good = v1::FindRouteRequest { node_id: key(1).to_string(), amount_msat: 1, ..Default::default() };
        let parse = |request: &v1::FindRouteRequest| {
            let mut route = destination::parse(
                &request.node_id,
                &request.invoice,
                Some(request.amount_msat),
                bitcoin::Network::Regtest,
            )?;
            limit(&mut route, request).map(|()| route)
        };
        let RouteParameters { payment_params: params, max_total_routing_fee_msat, .. } = parse(&good).unwrap();
        assert_eq!((params.max_path_length, params.max_total_cltv_expiry_delta, params.max_path_count), (19, 2016, 32));
        assert_eq!(max_total_routing_fee_msat, None);
        for (request, field) in [
            (v1::FindRouteRequest { node_id: "02".into(), ..good.clone() }, "node_id"),
            (v1::FindRouteRequest { amount_msat: 0, ..good.clone() }, "amount_msat"),
            (v1::FindRouteRequest { amount_msat: i64::MAX, ..good.clone() }, "amount_msat"),
            (v1::FindRouteRequest { max_fee_msat: Some(i64::MAX), ..good.clone() }, "max_fee_msat"),
            (v1::FindRouteRequest { max_hops: Some(20), ..good.clone() }, "max_hops"),
            (v1::FindRouteRequest { max_cltv_delta: Some(41), ..good.clone() }, "max_cltv_delta"),
            (v1::FindRouteRequest { max_cltv_delta: Some(2017), ..good.clone() }, "max_cltv_delta"),
            (v1::FindRouteRequest { max_parts: Some(33), ..good.clone() }, "max_parts"),
        ] {
            let Err(Error::Misuse { field: named, .. }) = parse(&request) else { panic!("{request:?}") };
            assert_eq!(named, field);
        }
    }

    #[test]
    fn each_hop_shows_what_arrives_and_what_it_keeps() {
        let hop = |number: u8, fee_msat: u64, cltv_expiry_delta: u32| RouteHop {
            pubkey: key(number),
            node_features: NodeFeatures::empty(),
            short_channel_id: u64::from(number) << 40,
            channel_features: ChannelFeatures::empty(),
            fee_msat,
            cltv_expiry_delta,
            maybe_announced_channel: true,
        };
        let path = Path { hops: vec![hop(1, 30, 40), hop(2, 20, 50), hop(3, 1000, 18)], blinded_tail: None };
        let answer = found(&Route { paths: vec![path], route_params: None });
        assert!(answer.found && answer.explanation.is_empty());
        assert_eq!((answer.fee_msat, answer.cltv_delta), (50, 108));
        let [part] = &answer.parts[..] else { panic!("{answer:?}") };
        assert_eq!((part.amount_msat, part.fee_msat, part.cltv_delta), (1000, 50, 108));
        let hops: Vec<_> = part.hops.iter().map(|h| (h.short_channel_id.as_str(), h.amount_msat, h.fee_msat)).collect();
        assert_eq!(hops, [("1x0x0", 1050, 30), ("2x0x0", 1020, 20), ("3x0x0", 1000, 0)]);
    }
}
