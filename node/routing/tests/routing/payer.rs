//! The payers that the benchmark compares.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use holdfast_routing::{Map, Memory, Obstacle, Pathfinder, Query, Report, Step, Time, Wishes};
use lightning::{
    ln::channelmanager::PaymentId,
    routing::{
        router::{InFlightHtlcs, Path, Route, RouteParameters, ScorerAccountingForInFlightHtlcs, find_route},
        scoring::{ProbabilisticScorer, ScoreUpdate},
    },
    types::payment::PaymentHash,
};

use crate::{
    lnd::Lnd,
    network::{Graph, Network, Silent, US, encrypt},
    payment::Htlc,
};

pub const ID: PaymentId = PaymentId([1; 32]);
pub const HASH: PaymentHash = PaymentHash([1; 32]);
pub const PROBE: PaymentHash = PaymentHash([2; 32]);

pub struct Payer {
    graph: Arc<Graph>,
    router: Router,
    /// When the next payment begins.
    pub clock_s: u64,
    pub has_takeovers: bool,
}

enum Router {
    Ours(Box<Pathfinder>),
    /// LDK's router and scorer with their defaults, used as version 0.3 does.
    Ldk(Box<ProbabilisticScorer<Arc<Graph>, &'static Silent>>),
    Lnd(Box<Lnd>),
}

impl Payer {
    pub fn ours(network: &Network, avoided: &[usize]) -> Self {
        let avoided = avoided.iter().map(|node| network.nodes[*node].id.into()).collect();
        let router = Router::Ours(Box::new(Pathfinder::new(Memory::default(), avoided)));
        Self { graph: network.graph(), router, clock_s: 1_800_000_000, has_takeovers: false }
    }

    pub fn ldk(network: &Network) -> Self {
        let payer = Self::ours(network, &[]);
        let scorer = ProbabilisticScorer::new(Default::default(), payer.graph.clone(), &Silent);
        Self { router: Router::Ldk(Box::new(scorer)), ..payer }
    }

    pub fn lnd(program: &str, network: &Network) -> Self {
        Self { router: Router::Lnd(Box::new(Lnd::start(program, network))), ..Self::ours(network, &[]) }
    }

    pub fn pathfinder(&mut self) -> Option<&mut Pathfinder> {
        if let Router::Ours(pathfinder) = &mut self.router { Some(pathfinder) } else { None }
    }

    /// The node does this in the background.
    pub fn renew_map(&mut self) {
        if let Router::Ours(pathfinder) = &mut self.router
            && pathfinder.map.expires_within(Duration::from_secs(10))
        {
            pathfinder.map = Arc::new(Map::of(&self.graph.read_only()));
        }
    }

    /// Keeps only the stored memory, and the graph.
    pub fn take_over(&mut self, stored: &[u8]) {
        let pathfinder = self.pathfinder().unwrap();
        let last = std::mem::replace(pathfinder, Pathfinder::new(Memory::decode(stored).unwrap(), BTreeSet::new()));
        pathfinder.map = last.map;
    }

    pub fn quote(&mut self, network: &Network, params: &RouteParameters, wishes: &Wishes) -> Option<(Route, f64)> {
        let (graph, channels, payer, now_s) =
            (self.graph.clone(), network.our_channels(), network.nodes[US].id, self.clock_s);
        let query = Query {
            graph: &graph.read_only(),
            payer,
            params,
            channels: &channels.iter().collect::<Vec<_>>(),
            hindrance: None,
            now_s,
        };
        self.pathfinder()?.quote(&query, wishes, 0).ok()
    }

    pub fn step(&mut self, network: &Network, mut params: RouteParameters, sent: &[&Path], time: Time) -> Step {
        let now_s = self.clock_s + time.age.as_secs();
        let (channels, payer) = (network.our_channels(), network.nodes[US].id);
        let channels: &[_] = &channels.iter().collect::<Vec<_>>();
        match &mut self.router {
            Router::Ours(pathfinder) => {
                let graph = self.graph.read_only();
                let query = Query { graph: &graph, payer, params: &params, channels, hindrance: None, now_s };
                pathfinder.step(ID, &query, time, now_s)
            }
            Router::Lnd(lnd) => {
                lnd.route(network, &params, sent.len(), now_s).map_or(Step::Stuck, |path| Step::Send(vec![path]))
            }
            Router::Ldk(scorer) => {
                params.payment_params =
                    params.payment_params.with_max_path_count(10).with_max_total_cltv_expiry_delta(1008);
                let mut in_flight = InFlightHtlcs::new();
                sent.iter().for_each(|path| in_flight.process_path(path, payer));
                let scorer = ScorerAccountingForInFlightHtlcs::new(&**scorer, &in_flight);
                find_route(
                    &payer,
                    &params,
                    &self.graph,
                    Some(channels),
                    &Silent,
                    &scorer,
                    &Default::default(),
                    &[0; 32],
                )
                .map_or(Step::Stuck, |route| Step::Send(route.paths))
            }
        }
    }

    /// The last of the `nodes` has failed the HTLC.
    pub fn failed(&mut self, htlc: &Htlc, nodes: &[usize], message: &[u8], now_s: u64) {
        let (path, is_permanent) = (&htlc.path, message.first() == Some(&0x40));
        let channel = path.hops.get(nodes.len()).map(|hop| hop.short_channel_id);
        match (&mut self.router, channel) {
            (Router::Lnd(lnd), _) => lnd.failed(path, nodes.len(), message, now_s),
            (Router::Ours(pathfinder), _) => {
                pathfinder.returned(htlc.hash, &encrypt(nodes, htlc.ephemeral, message), now_s);
                let at_payee = if is_permanent { Report::Rejected } else { Report::Unknown };
                let failure = pathfinder.failed(htlc.hash, path, channel.map_or(at_payee, Report::Channel), now_s);
                let blamed = failure.map(|it| path.hops.get(it.hop + 1).map(|hop| hop.short_channel_id));
                assert!(blamed == Some(channel) || self.has_takeovers, "{failure:?} at {channel:?}");
            }
            (Router::Ldk(scorer), Some(channel)) => {
                if is_permanent {
                    self.graph.channel_failed_permanent(channel);
                }
                scorer.payment_path_failed(path, channel, Duration::from_secs(now_s));
            }
            (Router::Ldk(_), None) => {}
        }
    }

    pub fn finish(&mut self, settled: &[Path], now_s: u64) -> Option<Obstacle> {
        match &mut self.router {
            Router::Ours(pathfinder) => {
                settled.iter().for_each(|path| pathfinder.memory.settled(path, now_s));
                pathfinder.prune(now_s);
                pathfinder.finish(ID)
            }
            Router::Lnd(lnd) => {
                lnd.finish(settled);
                None
            }
            Router::Ldk(scorer) => {
                settled.iter().for_each(|path| scorer.payment_path_successful(path, Duration::from_secs(now_s)));
                scorer.time_passed(Duration::from_secs(now_s));
                None
            }
        }
    }
}
