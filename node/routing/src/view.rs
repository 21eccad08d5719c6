//! The network as one payment sees it: the public map, our own channels, and the payee's hints or blinded paths.

use std::collections::BTreeSet;

use lightning::{
    blinded_path::{Direction, IntroductionNode, payment::BlindedPaymentPath},
    ln::channel_state::ChannelDetails,
    routing::{
        gossip::{NodeId, ReadOnlyNetworkGraph, RoutingFees},
        router::{BlindedTail, Path, Payee, RouteHint, RouteHop, RouteParameters},
    },
    types::features::{ChannelFeatures, NodeFeatures},
};
use secp256k1::PublicKey;

use crate::{
    FastMap, Obstacle,
    map::{Edge, Kind, Link, Map, Policy, tag},
};

/// Hints name no capacity.
const HINTED_CAPACITY_MSAT: u64 = 1000 * 100_000_000_000;

/// A request for a route.
pub struct Query<'a> {
    pub graph: &'a ReadOnlyNetworkGraph<'a>,
    pub payer: PublicKey,
    /// Of its failed channels, only ours count. They are barred, by short id or by alias.
    pub params: &'a RouteParameters,
    /// Our usable channels, each with the largest HTLC that the node would offer as its `next_outbound_htlc_limit_msat`.
    pub channels: &'a [&'a ChannelDetails],
    /// Why those cannot send the amount although they have the money. A search would see only a lack of balance.
    pub hindrance: Option<Obstacle>,
    /// Seconds since the Unix epoch.
    pub now_s: u64,
}

impl Query<'_> {
    pub(crate) fn payee(&self) -> Option<PublicKey> {
        match &self.params.payment_params.payee {
            Payee::Clear { node_id, .. } => Some(*node_id),
            Payee::Blinded { .. } => None,
        }
    }

    pub(crate) fn may_split(&self) -> bool {
        let announced = |id: PublicKey| {
            Some(self.graph.node(&id.into())?.announcement_info.as_ref()?.features().supports_basic_mpp())
        };
        match &self.params.payment_params.payee {
            Payee::Clear { node_id, features, .. } => {
                features.as_ref().is_some_and(|it| it.supports_basic_mpp()) || announced(*node_id) == Some(true)
            }
            Payee::Blinded { features, .. } => features.as_ref().is_some_and(|it| it.supports_basic_mpp()),
        }
    }

    /// The channels that the payment may use. The smallest ample one comes first, which keeps large balances whole.
    pub(crate) fn first_hops(&self) -> Vec<&ChannelDetails> {
        let barred: FastMap<_, _> =
            self.params.payment_params.previously_failed_channels.iter().map(|id| (Some(*id), ())).collect();
        let mut open = self.channels.to_vec();
        open.retain(|it| !barred.contains_key(&it.outbound_scid_alias) && !barred.contains_key(&it.short_channel_id));
        open.sort_by_key(|channel| match channel.next_outbound_htlc_limit_msat {
            ample if ample / 3 >= self.params.final_value_msat => ample,
            scarce => u64::MAX - scarce,
        });
        open
    }

    fn introduction(&self, path: &BlindedPaymentPath) -> Option<NodeId> {
        match path.introduction_node() {
            IntroductionNode::NodeId(id) => Some((*id).into()),
            IntroductionNode::DirectedShortChannelId(end, id) => {
                path.public_introduction_node_id(self.graph).copied().or_else(|| {
                    let ours = self.channels.iter().find(|it| it.get_outbound_payment_scid() == Some(*id))?;
                    let (us, peer) = (NodeId::from(self.payer), NodeId::from(ours.counterparty.node_id));
                    Some(if matches!(end, Direction::NodeOne) { us.min(peer) } else { us.max(peer) })
                })
            }
        }
    }
}

/// Further conditions for a quote.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Wishes {
    pub ignored_nodes: BTreeSet<NodeId>,
    /// No channel leads from the first node to the second.
    pub ignored_pairs: BTreeSet<(NodeId, NodeId)>,
    /// The node before the payee.
    pub last_hop: Option<NodeId>,
    pub ignores_memory: bool,
}

impl Wishes {
    pub(crate) fn allow(&self, edge: &Edge, view: &View<'_>) -> bool {
        let (from, to) = (view.id(edge.from), view.id(edge.to));
        (edge.from == view.payer || !self.ignored_nodes.contains(&from))
            && !self.ignored_pairs.contains(&(from, to))
            && (edge.to != view.payee || self.last_hop.is_none_or(|last| last == from))
    }
}

/// An edge of a route, the amount that it carries, and the blocks that its first node keeps.
pub struct Leg<'a> {
    pub edge: &'a Edge,
    pub amount_msat: u64,
    pub cltv_delta: u16,
}

/// Nodes are numbered as in the map. Those that it lacks follow.
pub struct View<'a> {
    map: &'a Map,
    nodes: Vec<NodeId>,
    numbers: FastMap<NodeId, usize>,
    incoming: FastMap<usize, Vec<Edge>>,
    blinded: &'a [BlindedPaymentPath],
    pub payer: usize,
    /// Has a number of its own if it is blinded, or if we pay ourselves.
    pub payee: usize,
    /// For each peer, the most that one channel of ours can send to it.
    pub peers: FastMap<usize, u64>,
    pub final_cltv_delta: u32,
    pub sendable_msat: u64,
    /// What each further HTLC may take from the balance of a channel of ours, for the commitment's fee.
    pub htlc_cost_msat: u64,
}

impl<'a> View<'a> {
    pub fn new(map: &'a Map, query: &Query<'a>, first_hops: &[&ChannelDetails]) -> Self {
        const HTLC_WEIGHT: u64 = 172;
        let fee_rate = first_hops.iter().filter_map(|it| it.feerate_sat_per_1000_weight).max().unwrap_or(0);
        let mut view = Self {
            map,
            nodes: vec![query.payer.into()],
            numbers: FastMap::default(),
            incoming: FastMap::default(),
            blinded: &[],
            payer: 0,
            payee: map.nodes.len(),
            peers: FastMap::default(),
            final_cltv_delta: 0,
            sendable_msat: first_hops.iter().map(|it| it.next_outbound_htlc_limit_msat).sum(),
            // The node leaves room for twice the rate.
            htlc_cost_msat: 2 * HTLC_WEIGHT * u64::from(fee_rate),
        };
        view.payer = view.number(query.payer.into());
        for channel in first_hops {
            view.add_ours(channel);
        }
        match &query.params.payment_params.payee {
            Payee::Clear { node_id, route_hints, final_cltv_expiry_delta, .. } => {
                if *node_id != query.payer {
                    view.payee = view.number((*node_id).into());
                }
                view.final_cltv_delta = *final_cltv_expiry_delta;
                route_hints.iter().for_each(|hint| view.add_hint(hint));
            }
            Payee::Blinded { route_hints, .. } => {
                view.blinded = route_hints;
                for (number, path) in (0..u16::MAX).zip(route_hints) {
                    if let Some(introduction) = query.introduction(path).filter(|_| !path.blinded_hops().is_empty()) {
                        view.add_blinded(number, introduction, path);
                    }
                }
            }
        }
        view
    }

    pub fn node_count(&self) -> usize {
        self.map.nodes.len() + self.nodes.len()
    }

    pub fn id(&self, node: usize) -> NodeId {
        *self.map.nodes.get(node).unwrap_or_else(|| &self.nodes[node - self.map.nodes.len()])
    }

    /// The edges into a node, without the public ones that are too small for the amount.
    pub fn edges_into(&self, node: usize, amount_msat: u64) -> impl Iterator<Item = &Edge> {
        let public = self.public_into(node).iter().take_while(move |edge| edge.policy.max_msat >= amount_msat);
        let all = self.incoming.get(&node).into_iter().flatten().chain(public);
        all.filter(|edge| edge.from != self.payer || matches!(edge.kind, Kind::Ours { .. }))
    }

    /// LDK's form of a route. `None` if the id of a node is no key.
    pub fn path(&self, legs: &[Leg<'_>]) -> Option<Path> {
        let mut path = Path { hops: Vec::new(), blinded_tail: None };
        for (at, Leg { edge, amount_msat, cltv_delta }) in legs.iter().enumerate() {
            let maybe_announced_channel = match edge.kind {
                Kind::Ours { is_public } => is_public,
                Kind::Public => true,
                Kind::Hinted => self.public_into(edge.to).iter().any(|other| other.from == edge.from),
                Kind::Blinded(number) => {
                    let blinded = &self.blinded[usize::from(number)];
                    let is_payee = blinded.blinded_hops().len() == 1;
                    path.blinded_tail = Some(BlindedTail {
                        trampoline_hops: vec![],
                        hops: blinded.blinded_hops().to_vec(),
                        blinding_point: blinded.blinding_point(),
                        // Core Lightning looks for these blocks in the onion.
                        excess_final_cltv_expiry_delta: if is_payee { (*cltv_delta).into() } else { 0 },
                        final_value_msat: *amount_msat,
                    });
                    break;
                }
            };
            let next = legs.get(at + 1);
            path.hops.push(RouteHop {
                pubkey: self.id(edge.to).as_pubkey().ok()?,
                node_features: NodeFeatures::empty(),
                short_channel_id: edge.link.channel,
                channel_features: ChannelFeatures::empty(),
                fee_msat: amount_msat - next.map_or(0, |next| next.amount_msat),
                cltv_expiry_delta: next.map_or(self.final_cltv_delta, |next| next.cltv_delta.into()),
                maybe_announced_channel,
            });
        }
        Some(path)
    }

    /// The reverse of [`Self::path`], for a payee in the clear. `None` if a channel is gone.
    pub fn edges(&self, path: &Path) -> Option<Vec<&Edge>> {
        let (mut edges, mut node) = (Vec::new(), self.payee);
        for hop in path.hops.iter().rev() {
            let edge = self.edges_into(node, 0).find(|edge| edge.link.channel == hop.short_channel_id)?;
            edges.insert(0, edge);
            node = edge.from;
        }
        (node == self.payer).then_some(edges)
    }

    fn public_into(&self, node: usize) -> &[Edge] {
        self.map.incoming.get(node).map_or(&[], Vec::as_slice)
    }

    fn add_ours(&mut self, channel: &ChannelDetails) {
        let Some(id) = channel.get_outbound_payment_scid() else { return };
        let (from, to) = (self.payer, self.number(channel.counterparty.node_id.into()));
        let most_msat = self.peers.entry(to).or_default();
        *most_msat = channel.next_outbound_htlc_limit_msat.max(*most_msat);
        let policy = Policy { min_msat: channel.next_outbound_htlc_minimum_msat, ..Policy::FREE };
        let (link, kind) = (self.link(id, from, to), Kind::Ours { is_public: channel.is_announced });
        self.add(Edge { link, from, to, kind, policy, capacity_msat: channel.next_outbound_htlc_limit_msat });
    }

    fn add_hint(&mut self, hint: &RouteHint) {
        let mut to = self.payee;
        for hop in hint.0.iter().rev() {
            let from = self.number(hop.src_node_id.into());
            let link = self.link(hop.short_channel_id, from, to);
            let policy = Policy {
                fees: hop.fees,
                cltv_delta: hop.cltv_expiry_delta,
                min_msat: hop.htlc_minimum_msat.unwrap_or(0),
                max_msat: hop.htlc_maximum_msat.unwrap_or(u64::MAX),
            };
            if self.public_into(to).iter().all(|edge| edge.link != link) {
                self.add(Edge { link, from, to, kind: Kind::Hinted, policy, capacity_msat: HINTED_CAPACITY_MSAT });
            }
            to = from;
        }
    }

    fn add_blinded(&mut self, number: u16, introduction: NodeId, path: &BlindedPaymentPath) {
        let info = &path.payinfo;
        let fees =
            RoutingFees { base_msat: info.fee_base_msat, proportional_millionths: info.fee_proportional_millionths };
        let free = Policy { cltv_delta: info.cltv_expiry_delta, ..Policy::FREE };
        let policy = match path.blinded_hops().len() {
            1 => free,
            _ => Policy { fees, min_msat: info.htlc_minimum_msat, max_msat: info.htlc_maximum_msat, ..free },
        };
        let (link, kind) = (Link::blinded(tag(introduction), path.blinding_point()), Kind::Blinded(number));
        let (from, to) = (self.number(introduction), self.payee);
        if !info.features.requires_unknown_bits() {
            self.add(Edge { link, from, to, kind, policy, capacity_msat: HINTED_CAPACITY_MSAT });
        }
    }

    fn add(&mut self, edge: Edge) {
        self.incoming.entry(edge.to).or_default().push(edge);
    }

    fn link(&self, channel: u64, from: usize, to: usize) -> Link {
        Link { channel, from: tag(self.id(from)), to: tag(self.id(to)) }
    }

    fn number(&mut self, id: NodeId) -> usize {
        let next = self.node_count();
        let number = self.map.numbers.get(&id).copied().unwrap_or_else(|| *self.numbers.entry(id).or_insert(next));
        if number == next {
            self.nodes.push(id);
        }
        number
    }
}
