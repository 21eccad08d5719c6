//! Plans routes for payers who send along them themselves.

use bitcoin::secp256k1::PublicKey;
use holdfast_gossip::{first_hop::outbound::sendable_msat, hints};
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
    scid,
};
use holdfast_requests::calls::{limits, parse};
use holdfast_routing::{MAX_CLTV_DELTA, Wishes};
use lightning::{
    ln::channel_state::ChannelDetails,
    routing::{
        gossip::{NodeId, ReadOnlyNetworkGraph},
        router::{MAX_PATH_LENGTH_ESTIMATE, RouteHintHop, RouteParameters},
    },
};

use super::{
    Sending,
    routing::{RouteLimits, to_node},
    state::Peers,
};

/// A channel of a route, and the HTLC on it.
struct Leg {
    to: PublicKey,
    channel: u64,
    msat: u64,
    blocks: u32,
}

/// The legs from the payee back to us and their chance, or why there are none.
type Plan = Result<(Vec<Leg>, f64), String>;

impl Sending {
    pub fn plan_route(&self, request: &v1::PlanRouteRequest) -> Result<v1::PlanRouteResponse, Error> {
        // After a takeover, a part waits for its peer.
        let (peers, mut channels) = (self.peers(), self.manager.list_channels());
        channels.retain(|it| it.is_usable || (it.is_channel_ready && peers == Peers::Connecting));
        let blocks = limits::within("final_cltv_delta", request.final_cltv_delta, 1..=MAX_CLTV_DELTA)?;
        let plan = |channels: &[ChannelDetails]| match request.through_node_ids.is_empty() {
            true => self.search(request, blocks, channels),
            false => self.follow(request, blocks, channels),
        };
        let mut found = plan(&channels)?;
        if found.is_err() && peers == Peers::SomeMayCome {
            channels = self.manager.list_channels().into_iter().filter(|it| it.is_channel_ready).collect();
            found = plan(&channels)?;
        }
        Ok(match found {
            Ok((legs, probability)) => {
                let route = Some(self.exact_route(&legs, &channels));
                v1::PlanRouteResponse { route, probability, explanation: String::new() }
            }
            Err(explanation) => v1::PlanRouteResponse { explanation, ..Default::default() },
        })
    }

    pub fn reset_routing(&self) {
        self.router.pathfinder().memory.reset();
        self.router.setbacks.clear();
    }

    fn search(&self, request: &v1::PlanRouteRequest, blocks: u32, channels: &[ChannelDetails]) -> Result<Plan, Error> {
        let (payee, mut limits) = (parse::node_id(&request.node_id)?, request.route.clone().unwrap_or_default());
        let mut params = RouteParameters {
            payment_params: to_node(payee, Some(request.final_cltv_delta), false, &request.route_hints)?,
            final_value_msat: limits::payable_msat("amount_msat", request.amount_msat)?,
            max_total_routing_fee_msat: limits::optional_msat("max_fee_msat", request.max_fee_msat)?,
        };
        let id = |text: &String| parse::node_id(text).map(NodeId::from);
        let pair = |pair: &v1::NodePair| Ok::<_, Error>((id(&pair.from_node_id)?, id(&pair.to_node_id)?));
        let mut wishes = Wishes {
            ignored_nodes: request.ignored_node_ids.iter().map(id).collect::<Result<_, _>>()?,
            ignored_pairs: request.ignored_pairs.iter().map(pair).collect::<Result<_, _>>()?,
            last_hop: Some(&limits.last_node_id).filter(|text| !text.is_empty()).map(id).transpose()?,
            ignores_memory: request.ignore_history,
        };
        if !request.ignore_history {
            wishes.ignored_pairs.extend(self.router.setbacks.pairs(params.final_value_msat));
        }
        limits.max_parts = Some(1);
        let all = self.manager.list_channels();
        if payee == self.manager.get_our_node_id() {
            RouteLimits::parse(Some(limits))?.apply_to_circle(&mut params.payment_params, &all)?;
        } else {
            limits.last_node_id.clear();
            RouteLimits::parse(Some(limits))?.apply(&mut params.payment_params, || all)?;
        }
        let found = self.router.quote(&params, &channels.iter().collect::<Vec<_>>(), &wishes);
        Ok(found.map_err(|why| why.to_string()).map(|(route, probability)| {
            let mut legs = Vec::<Leg>::new();
            for hop in route.paths.iter().take(1).flat_map(|path| path.hops.iter().rev()) {
                let (msat, blocks) = match legs.last() {
                    Some(next) => (next.msat + hop.fee_msat, next.blocks + hop.cltv_expiry_delta),
                    None => (hop.fee_msat, blocks),
                };
                legs.push(Leg { to: hop.pubkey, channel: hop.short_channel_id, msat, blocks });
            }
            (legs, probability)
        }))
    }

    /// Chooses only the channels. A node may forward over any channel to the next one, so it gets its highest price.
    fn follow(&self, request: &v1::PlanRouteRequest, mut blocks: u32, ours: &[ChannelDetails]) -> Result<Plan, Error> {
        if request.through_node_ids.len() > usize::from(MAX_PATH_LENGTH_ESTIMATE) {
            return Err(Error::misuse("through_node_ids", "must have at most 19 nodes"));
        }
        let nodes = request.through_node_ids.iter().map(|id| parse::node_id(id)).collect::<Result<Vec<_>, _>>()?;
        let allowed = request.route.clone().unwrap_or_default().first_channel_ids;
        let with = |peer: PublicKey| ours.iter().filter(move |it| it.counterparty.node_id == peer);
        let first = with(nodes[0]).filter(|it| allowed.is_empty() || allowed.contains(&it.channel_id.to_string()));
        let first = first.max_by_key(|it| sendable_msat(it, &self.router.close_limits));
        let (us, graph) = (self.manager.get_our_node_id(), self.router.graph.read_only());
        let between = |pair: &[PublicKey]| match pair[1] == us {
            true => with(pair[0]).filter_map(hints::through).flat_map(|hint| hint.0).collect(),
            false => public_channels(&graph, pair[0], pair[1]),
        };
        let choices: Vec<Vec<RouteHintHop>> = nodes.windows(2).map(between).collect();
        let least = choices.iter().filter_map(|all| all.iter().filter_map(|it| it.htlc_minimum_msat).min());
        let mut msat = match limits::msat("amount_msat", request.amount_msat)? {
            0 => least.chain(first.map(|it| it.next_outbound_htlc_minimum_msat)).fold(1, u64::max),
            msat => msat,
        };
        let mut legs = Vec::new();
        for (index, mut channels) in choices.into_iter().enumerate().rev() {
            channels.retain(|it| it.htlc_minimum_msat <= Some(msat) && msat <= it.htlc_maximum_msat.unwrap_or(msat));
            let Some(dearest) = channels.iter().max_by_key(|it| fee_msat(it, msat)) else {
                return Ok(Err(format!("no channel from node {} to the next carries {msat}msat", nodes[index])));
            };
            legs.push(Leg { to: nodes[index + 1], channel: dearest.short_channel_id, msat, blocks });
            msat = msat.saturating_add(fee_msat(dearest, msat));
            blocks += channels.iter().map(|it| u32::from(it.cltv_expiry_delta)).max().unwrap_or(0);
        }
        let first = first.filter(|it| sendable_msat(it, &self.router.close_limits) >= msat);
        let Some(channel) = first.and_then(ChannelDetails::get_outbound_payment_scid) else {
            return Ok(Err(format!("no channel to node {} can send {msat}msat", nodes[0])));
        };
        legs.push(Leg { to: nodes[0], channel, msat, blocks });
        Ok(Ok((legs, 0.0)))
    }

    /// A rebalance returns by the peer's alias, which no list shows. This names the channel instead, while it is open.
    pub fn resolve_last_aliases(&self, parts: &mut [v1::PaymentPart]) {
        let us = self.manager.get_our_node_id().to_string();
        for part in parts {
            let [.., peer, last] = &mut part.hops[..] else { continue };
            let Some(Ok(peer)) = (last.node_id == us).then(|| peer.node_id.parse::<PublicKey>()) else { continue };
            let alias = scid::parse(&last.short_channel_id);
            let channels = self.manager.list_channels_with_counterparty(&peer);
            let channel = channels.iter().find(|it| it.get_inbound_payment_scid() == alias);
            let Some(id) = channel.and_then(|it| it.short_channel_id) else { continue };
            if part.failed_short_channel_id == last.short_channel_id {
                part.failed_short_channel_id = scid::format(id);
            }
            last.short_channel_id = scid::format(id);
        }
    }

    /// Names our channels as their list does, and not by their aliases.
    fn exact_route(&self, legs: &[Leg], channels: &[ChannelDetails]) -> v1::ExactRoute {
        let (height, us) = (self.manager.current_best_block().height, self.manager.get_our_node_id());
        let graph = self.router.graph.read_only();
        let hop = |(index, leg): (usize, &Leg)| {
            let ours = channels.iter().find(|it| match index {
                0 => it.get_outbound_payment_scid() == Some(leg.channel),
                _ => {
                    leg.to == us
                        && it.counterparty.node_id == legs[legs.len() - index].to
                        && it.get_inbound_payment_scid() == Some(leg.channel)
                }
            });
            let capacity_sat = ours.map(|it| it.channel_value_satoshis);
            v1::ExactHop {
                node_id: leg.to.to_string(),
                short_channel_id: scid::format(ours.and_then(|it| it.short_channel_id).unwrap_or(leg.channel)),
                amount_msat: signed(leg.msat),
                expiry_height: count(height + leg.blocks),
                capacity_sat: capacity_sat.or_else(|| graph.channel(leg.channel)?.capacity_sats).map(signed),
            }
        };
        v1::ExactRoute { hops: legs.iter().rev().enumerate().map(hop).collect() }
    }
}

fn public_channels(graph: &ReadOnlyNetworkGraph<'_>, from: PublicKey, to: PublicKey) -> Vec<RouteHintHop> {
    let ends = (NodeId::from(from), NodeId::from(to));
    let hop = |id: &u64| {
        let policy = match graph.channel(*id)? {
            it if (it.node_one, it.node_two) == ends => it.one_to_two.as_ref()?,
            it if (it.node_two, it.node_one) == ends => it.two_to_one.as_ref()?,
            _ => return None,
        };
        policy.enabled.then_some(RouteHintHop {
            src_node_id: from,
            short_channel_id: *id,
            fees: policy.fees,
            cltv_expiry_delta: policy.cltv_expiry_delta,
            htlc_minimum_msat: Some(policy.htlc_minimum_msat),
            htlc_maximum_msat: Some(policy.htlc_maximum_msat),
        })
    };
    graph.node(&ends.0).into_iter().flat_map(|node| &node.channels).filter_map(hop).collect()
}

fn fee_msat(hop: &RouteHintHop, msat: u64) -> u64 {
    msat.saturating_mul(hop.fees.proportional_millionths.into()) / 1_000_000 + u64::from(hop.fees.base_msat)
}
