//! Finds routes to a node.

use std::sync::Arc;

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
};
use lightning::{
    ln::channel_state::ChannelDetails,
    routing::router::{InFlightHtlcs, Path, PaymentParameters, Route, RouteParameters, Router as _},
};

use super::{graph, scid};
use crate::{
    calls::{limits, parse},
    ldk::{ChannelManager, Graph, Router},
};

/// BOLT 11's default `min_final_cltv_expiry_delta` is 18. The rest is room for blocks that are found while the payment
/// travels.
pub const FINAL_CLTV_DELTA: u32 = 42;
/// The longest route that fits into an onion, by LDK's count.
const MOST_HOPS: u32 = 19;
/// The most blocks for which a payment may lock the money: LDK's limit. BOLT 4 allows 2016.
const MOST_BLOCKS: u32 = 1008;
const MOST_PARTS: u32 = 10;

/// The constraints that a route must satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Constraints {
    payee: PublicKey,
    amount_msat: u64,
    max_fee_msat: Option<u64>,
    max_hops: u32,
    max_cltv_delta: u32,
    max_parts: u32,
}

/// Finds routes, without sending anything.
pub struct Routes {
    pub(crate) manager: Arc<ChannelManager>,
    pub(crate) router: Arc<Router>,
    pub(crate) graph: Arc<Graph>,
}

impl Routes {
    /// The route that a payment would take now, according to the graph, our channels' balances and the scorer.
    pub fn find(&self, request: &v1::FindRouteRequest) -> Result<v1::FindRouteResponse, Error> {
        let constraints = Constraints::of(request)?;
        if constraints.payee == self.manager.get_our_node_id() {
            return Err(Error::misuse("node_id", "is this node's own"));
        }
        let channels = self.manager.list_usable_channels();
        Ok(match self.try_route(&constraints, &channels) {
            Ok(route) => found(&route),
            Err(why) => {
                let explanation = self.why_none(&constraints, &channels, why);
                v1::FindRouteResponse { explanation, ..Default::default() }
            }
        })
    }

    fn try_route(&self, constraints: &Constraints, channels: &[ChannelDetails]) -> Result<Route, &'static str> {
        let first_hops: Vec<_> = channels.iter().collect();
        let inflight: InFlightHtlcs = self.manager.compute_inflight_htlcs();
        self.router.find_route(&self.manager.get_our_node_id(), &constraints.params(), Some(&first_hops), inflight)
    }

    /// Finds out why there is no route, by dropping one constraint after the other.
    fn why_none(&self, constraints: &Constraints, channels: &[ChannelDetails], why: &str) -> String {
        if channels.is_empty() {
            return "the node has no usable channel: it has no channels, or their peers are not connected".into();
        }
        let sendable: u64 = channels.iter().map(|channel| channel.next_outbound_htlc_limit_msat).sum();
        if sendable < constraints.amount_msat {
            return format!(
                "the node can send {sendable}msat now, less than the {}msat of the payment",
                constraints.amount_msat
            );
        }
        let is_peer = channels.iter().any(|channel| channel.counterparty.node_id == constraints.payee);
        let nodes = {
            let graph = self.graph.read_only();
            (!is_peer && !graph::knows(&graph, &constraints.payee)).then(|| graph.nodes().len())
        };
        if let Some(nodes) = nodes {
            return format!("the payee has no public channel among the {nodes} nodes of the graph");
        }
        if constraints.max_fee_msat.is_some()
            && let Ok(route) = self.try_route(&Constraints { max_fee_msat: None, ..*constraints }, channels)
        {
            return format!("the cheapest route costs {}msat", route.get_total_fees());
        }
        if constraints.max_hops < MOST_HOPS
            && let Ok(route) = self.try_route(&Constraints { max_hops: MOST_HOPS, ..*constraints }, channels)
        {
            let hops = route.paths.iter().map(|path| path.hops.len()).max().unwrap_or_default();
            return format!("the route needs {hops} hops");
        }
        if constraints.max_cltv_delta < MOST_BLOCKS
            && let Ok(route) = self.try_route(&Constraints { max_cltv_delta: MOST_BLOCKS, ..*constraints }, channels)
        {
            let blocks = route.paths.iter().map(cltv_delta).max().unwrap_or_default();
            return format!("the route may lock the funds for {blocks} blocks");
        }
        if constraints.max_parts < MOST_PARTS
            && let Ok(route) = self.try_route(&Constraints { max_parts: MOST_PARTS, ..*constraints }, channels)
        {
            return format!("the route needs {} parts", route.paths.len());
        }
        let small = Constraints { amount_msat: 1000, max_fee_msat: None, ..*constraints };
        match constraints.amount_msat > 1000 && self.try_route(&small, channels).is_ok() {
            true => format!("a route exists for small amounts, but its channels cannot carry this one ({why})"),
            false => format!("no route leads to the payee ({why})"),
        }
    }
}

impl Constraints {
    fn of(request: &v1::FindRouteRequest) -> Result<Self, Error> {
        let payee = parse::node_id(&request.node_id)?;
        let up_to = |field: &str, value: Option<i32>, least: u32, most: u32| match value {
            None => Ok(most),
            Some(value) => limits::within(field, value, least..=most),
        };
        Ok(Self {
            payee,
            amount_msat: limits::payable_msat("amount_msat", request.amount_msat)?,
            max_fee_msat: limits::optional_msat("max_fee_msat", request.max_fee_msat)?,
            max_hops: up_to("max_hops", request.max_hops, 1, MOST_HOPS)?,
            max_cltv_delta: up_to("max_cltv_delta", request.max_cltv_delta, FINAL_CLTV_DELTA, MOST_BLOCKS)?,
            max_parts: up_to("max_parts", request.max_parts, 1, MOST_PARTS)?,
        })
    }

    fn params(&self) -> RouteParameters {
        let mut params = PaymentParameters::for_keysend(self.payee, FINAL_CLTV_DELTA, self.max_parts > 1);
        // Both are bounded, and fit.
        params.max_path_length = u8::try_from(self.max_hops).unwrap_or(u8::MAX);
        params.max_path_count = u8::try_from(self.max_parts).unwrap_or(u8::MAX);
        params.max_total_cltv_expiry_delta = self.max_cltv_delta;
        let mut route = RouteParameters::from_payment_params_and_value(params, self.amount_msat);
        // Without this, LDK sets a limit of its own.
        route.max_total_routing_fee_msat = self.max_fee_msat;
        route
    }
}

fn found(route: &Route) -> v1::FindRouteResponse {
    v1::FindRouteResponse {
        found: true,
        explanation: String::new(),
        fee_msat: signed(route.get_total_fees()),
        cltv_delta: count(route.paths.iter().map(cltv_delta).max().unwrap_or_default()),
        parts: route.paths.iter().map(part).collect(),
    }
}

fn part(path: &Path) -> v1::RoutePart {
    // Each node receives its own fee and everything that it forwards.
    let mut arrives: Vec<u64> = Vec::with_capacity(path.hops.len());
    for hop in path.hops.iter().rev() {
        arrives.push(arrives.last().copied().unwrap_or_default() + hop.fee_msat);
    }
    let last = path.hops.len().saturating_sub(1);
    let hops =
        path.hops.iter().zip(arrives.into_iter().rev()).enumerate().map(|(index, (hop, amount_msat))| v1::RouteHop {
            node_id: hop.pubkey.to_string(),
            short_channel_id: scid::format(hop.short_channel_id),
            amount_msat: signed(amount_msat),
            fee_msat: if index == last { 0 } else { signed(hop.fee_msat) },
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
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use lightning::{
        routing::router::RouteHop,
        types::features::{ChannelFeatures, NodeFeatures},
    };

    use super::*;

    fn key(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::new())
    }

    #[test]
    fn constraints_out_of_bounds_are_refused_by_name() {
        let good = v1::FindRouteRequest { node_id: key(1).to_string(), amount_msat: 1, ..Default::default() };
        let constraints = Constraints::of(&good).unwrap();
        assert_eq!((constraints.max_hops, constraints.max_cltv_delta, constraints.max_parts), (19, 1008, 10));
        assert_eq!(constraints.params().max_total_routing_fee_msat, None);
        for (request, field) in [
            (v1::FindRouteRequest { node_id: "02".into(), ..good.clone() }, "node_id"),
            (v1::FindRouteRequest { amount_msat: 0, ..good.clone() }, "amount_msat"),
            (v1::FindRouteRequest { amount_msat: i64::MAX, ..good.clone() }, "amount_msat"),
            (v1::FindRouteRequest { max_fee_msat: Some(i64::MAX), ..good.clone() }, "max_fee_msat"),
            (v1::FindRouteRequest { max_hops: Some(20), ..good.clone() }, "max_hops"),
            (v1::FindRouteRequest { max_cltv_delta: Some(41), ..good.clone() }, "max_cltv_delta"),
            (v1::FindRouteRequest { max_cltv_delta: Some(1009), ..good.clone() }, "max_cltv_delta"),
            (v1::FindRouteRequest { max_parts: Some(11), ..good.clone() }, "max_parts"),
        ] {
            let Err(Error::Misuse { field: named, .. }) = Constraints::of(&request) else { panic!("{request:?}") };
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
