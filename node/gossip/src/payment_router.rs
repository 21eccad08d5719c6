//! Connects LDK's channel manager to the [`Pathfinder`].
//!
//! LDK gets a route only during a call that the node makes [for that purpose](PaymentRouter::answer), and only one.
//!
//! To decrypt a failure, the pathfinder needs the session key of the onion. LDK draws one for each path right after it
//! has got a route, on the same thread. So the router is also the manager's source of entropy, and notes those keys.

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bitcoin::secp256k1::{PublicKey, Secp256k1, Signing, Verification};
use holdfast_model::RoutingPolicy;
use holdfast_requests::clock::unix_now;
use holdfast_routing::{Map, Memory, Obstacle, Pathfinder, Query, Step, Time, Wishes};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    blinded_path::{
        IntroductionNode, NodeIdLookUp,
        payment::{BlindedPaymentPath, ReceiveTlvs},
    },
    ln::{channel_state::ChannelDetails, channelmanager::PaymentId, msgs::UpdateFailHTLC},
    routing::router::{InFlightHtlcs, Path, Payee, Route, RouteHop, RouteParameters, Router},
    sign::EntropySource,
    types::{
        features::{ChannelFeatures, NodeFeatures},
        payment::PaymentHash,
    },
    util::ser::{Readable, Writeable},
};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::{log_pause::LogPause, payment_paths::hops_to_us, setbacks::Setbacks};
use crate::{
    Graph,
    first_hop::{
        close_limits::CloseLimits,
        outbound::{as_first_hop, hindrance},
        small_payments::{SmallPayments, is_small},
    },
};

thread_local! {
    /// The HTLCs whose session keys LDK draws next.
    static LEAVING: RefCell<VecDeque<(PaymentId, PaymentHash, Path)>> = const { RefCell::new(VecDeque::new()) };
    static REQUEST: RefCell<Option<Request>> = const { RefCell::new(None) };
    static ANSWER: RefCell<Option<Step>> = const { RefCell::new(None) };
    /// The last question of LDK that got no route for lack of a request.
    static DECLINED: RefCell<Option<RouteParameters>> = const { RefCell::new(None) };
}

/// How many blocks our invoices and offers ask a payer to leave us, unless an operator names a number.
///
/// If a peer goes offline just after we claim its payment, LDK force-closes the channel 36 blocks before the HTLC expires.
/// So this gives the peer 108 blocks to come back. We still accept LDK's minimum, because programs that build their own
/// routes may not read the invoice.
pub const ASKED_CLTV_DELTA: u16 = 144;

/// No channel has this short id, and LDK does not use it as an alias.
const NO_CHANNEL: u64 = 0;

/// Says how to answer LDK's next question for a route.
pub struct Request {
    /// The payment that the HTLCs count towards, whichever id LDK has for them.
    pub id: PaymentId,
    pub choice: Choice,
    /// The amount that the payee shall wait for.
    pub total_msat: u64,
    /// LDK gets no route with a higher fee, because the signers have not set it aside.
    pub granted_fee_msat: u64,
}

pub enum Choice {
    Search(Time),
    Given(Vec<Path>),
}

pub struct PaymentRouter {
    pub graph: Arc<Graph>,
    pub policy: RoutingPolicy,
    pub setbacks: Setbacks,
    pub close_limits: Arc<CloseLimits>,
    pub small: SmallPayments,
    keys: Arc<RemoteKeys>,
    pathfinder: Mutex<Pathfinder>,
    /// As the pathfinder has them, whose lock a search holds for long.
    avoided: RwLock<BTreeSet<PublicKey>>,
    no_path_log: LogPause,
}

impl PaymentRouter {
    pub fn new(graph: Arc<Graph>, memory: Memory, policy: RoutingPolicy, keys: Arc<RemoteKeys>) -> Self {
        let avoided = policy.avoid_nodes.iter().map(|node| (*node).into()).collect();
        Self {
            graph,
            avoided: RwLock::new(policy.avoid_nodes.clone()),
            policy,
            setbacks: Setbacks::default(),
            close_limits: Arc::new(CloseLimits::new(&keys.info().loss.unwrap_or_default())),
            small: SmallPayments::default(),
            keys,
            pathfinder: Mutex::new(Pathfinder::new(memory, avoided)),
            no_path_log: LogPause::default(),
        }
    }

    /// Whether the node is blocked, or in `routing.avoid_nodes`.
    pub fn avoids(&self, node: &PublicKey) -> bool {
        self.avoided.read().contains(node)
    }

    pub fn set_blocked(&self, node: PublicKey, is_blocked: bool) {
        let is_avoided = is_blocked || self.policy.avoid_nodes.contains(&node);
        self.pathfinder().set_avoided(node.into(), is_avoided);
        let mut avoided = self.avoided.write();
        _ = if is_avoided { avoided.insert(node) } else { avoided.remove(&node) };
    }

    /// Do not call LDK while you hold it.
    pub fn pathfinder(&self) -> MutexGuard<'_, Pathfinder> {
        self.pathfinder.lock()
    }

    /// Copies the graph if the last copy expires `within` this time, so that no payment does that under the commit mutex.
    pub fn renew_map(&self, within: Duration) {
        if self.pathfinder().map.expires_within(within) {
            let map = Arc::new(Map::of(&self.graph.read_only()));
            self.pathfinder().map = map;
        }
    }

    /// The next route of a payment, or without an id, the first route of a new one. `channels` are our usable ones.
    pub fn route(
        &self,
        id: Option<PaymentId>,
        asked: &RouteParameters,
        channels: &[&ChannelDetails],
    ) -> Result<Route, Obstacle> {
        match id {
            Some(id) => self.ask(asked, asked.final_value_msat, channels, |pathfinder, query, seed| {
                pathfinder.route(id, query, seed)
            }),
            None => self.quote(asked, channels, &Wishes::default()).map(|(route, _)| route),
        }
    }

    /// The first route of a new payment, and the probability that it works.
    pub fn quote(
        &self,
        asked: &RouteParameters,
        channels: &[&ChannelDetails],
        wishes: &Wishes,
    ) -> Result<(Route, f64), Obstacle> {
        self.ask(asked, asked.final_value_msat, channels, |pathfinder, query, seed| {
            pathfinder.quote(query, wishes, seed)
        })
    }

    /// Runs a call of LDK that sends a payment. LDK gets a route if the step that this returns is to send, and its
    /// fee is granted.
    pub fn answer<R>(&self, request: Request, call: impl FnOnce() -> R) -> (R, Option<Step>) {
        REQUEST.set(Some(request));
        let result = call();
        REQUEST.take();
        LEAVING.take();
        (result, ANSWER.take())
    }

    /// Runs a call of LDK that would send a payment, and returns the parameters for which it wanted a route.
    pub fn decline<R>(&self, call: impl FnOnce() -> R) -> (R, Option<RouteParameters>) {
        DECLINED.take();
        (call(), DECLINED.take())
    }

    /// Runs a call that gives LDK these paths. Their failures count towards the payment `id`.
    pub fn watch<R>(&self, id: PaymentId, hash: PaymentHash, paths: &[Path], call: impl FnOnce() -> R) -> R {
        will_send(id, hash, paths);
        let result = call();
        LEAVING.take();
        result
    }

    /// `total_msat` is the whole payment, of which `asked` may be the missing part.
    fn ask<R>(
        &self,
        asked: &RouteParameters,
        total_msat: u64,
        channels: &[&ChannelDetails],
        question: impl FnOnce(&mut Pathfinder, &Query<'_>, u64) -> R,
    ) -> R {
        let (payer, mut params) = (self.keys.node_id(), asked.clone());
        if let Payee::Blinded { route_hints, .. } = &mut params.payment_params.payee {
            // A peer's path may begin with us. LDK opens our hop only for BOLT 12.
            route_hints.retain_mut(|path| {
                *path.introduction_node() != IntroductionNode::NodeId(payer)
                    || (path.blinded_hops().len() > 1
                        && path.advance_path_by_one(&self.keys, &&Peers(channels), &Secp256k1::new()).is_ok())
            });
        }
        let random = self.keys.get_secure_random_bytes();
        let (seed, graph) = (u64::from_be_bytes(std::array::from_fn(|at| random[at])), self.graph.read_only());
        let mut first_hops: Vec<_> = channels.iter().map(|channel| as_first_hop(channel, &self.close_limits)).collect();
        if is_small(total_msat) {
            self.small.restrict(&mut first_hops, &mut params);
        }
        for open in first_hops.iter().filter(|channel| channel.next_outbound_htlc_limit_msat > 0) {
            // A payee can make us split a payment, and all its parts may take this channel.
            let parts = &mut params.payment_params.max_path_count;
            *parts = self.close_limits.most_parts(open).min(*parts);
        }
        let query = Query {
            graph: &graph,
            payer,
            params: &params,
            channels: &first_hops.iter().collect::<Vec<_>>(),
            hindrance: hindrance(&first_hops, &params),
            now_s: unix_now(),
        };
        question(&mut self.pathfinder(), &query, seed)
    }

    /// Learns from a failure before LDK reports it. `channels` lists those with the message's sender.
    pub fn saw_failure(&self, message: &UpdateFailHTLC, channels: impl FnOnce() -> Vec<ChannelDetails>) {
        /// LDK shows the packet only in the encoded message, after the ids of channel and HTLC.
        const PACKET_AT: usize = 32 + 8;
        if !self.pathfinder().has_htlcs() {
            return;
        }
        let channel = channels().into_iter().filter(|channel| channel.channel_id == message.channel_id);
        if let Some(htlc) =
            channel.flat_map(|it| it.pending_outbound_htlcs).find(|it| it.htlc_id == Some(message.htlc_id))
            && let Ok(packet) = <Vec<u8> as Readable>::read(&mut &message.encode()[PACKET_AT..])
        {
            self.pathfinder().returned(htlc.payment_hash, &packet, unix_now());
        }
    }
}

impl Router for PaymentRouter {
    fn find_route(
        &self,
        _: &PublicKey,
        params: &RouteParameters,
        first_hops: Option<&[&ChannelDetails]>,
        _: InFlightHtlcs,
    ) -> Result<Route, &'static str> {
        self.route(None, params, first_hops.unwrap_or_default()).map_err(|_| "no route")
    }

    fn find_route_with_id(
        &self,
        payer: &PublicKey,
        params: &RouteParameters,
        first_hops: Option<&[&ChannelDetails]>,
        _: InFlightHtlcs,
        hash: PaymentHash,
        _: PaymentId,
    ) -> Result<Route, &'static str> {
        let Some(Request { id, choice, total_msat, granted_fee_msat }) = REQUEST.take() else {
            DECLINED.set(Some(params.clone()));
            return Err("the node makes its own attempts");
        };
        let step = match choice {
            Choice::Given(paths) => Step::Send(paths),
            Choice::Search(time) => {
                self.ask(params, total_msat, first_hops.unwrap_or_default(), |pathfinder, query, seed| {
                    pathfinder.step(id, query, time, seed)
                })
            }
        };
        ANSWER.set(Some(step.clone()));
        let Step::Send(mut paths) = step else { return Err("no route") };
        if paths.iter().map(Path::fee_msat).sum::<u64>() > granted_fee_msat {
            return Err("the route needs a larger reservation");
        }
        will_send(id, hash, &paths);
        let rest_msat = total_msat.saturating_sub(paths.iter().map(Path::final_value_msat).sum());
        paths.extend((rest_msat > 0).then(|| filler(*payer, rest_msat)));
        Ok(Route { paths, route_params: Some(params.clone()) })
    }

    fn create_blinded_payment_paths<T: Signing + Verification>(
        &self,
        recipient: PublicKey,
        first_hops: Vec<ChannelDetails>,
        tlvs: ReceiveTlvs,
        amount_msat: Option<u64>,
        secp: &Secp256k1<T>,
    ) -> Result<Vec<BlindedPaymentPath>, ()> {
        let max_cltv_expiry = tlvs.tlvs().payment_constraints.max_cltv_expiry;
        let blind = |hops: &Vec<_>| {
            BlindedPaymentPath::new(hops, recipient, tlvs.clone(), u64::MAX, ASKED_CLTV_DELTA, &*self.keys, secp).ok()
        };
        let ways = hops_to_us(&first_hops, amount_msat, max_cltv_expiry, self, recipient);
        let paths: Vec<_> = ways.iter().filter_map(blind).collect();
        if paths.is_empty() {
            if self.no_path_log.is_due() {
                tracing::warn!(
                    "cannot make a BOLT 12 invoice: the node has no public channel, and no usable one with a peer that \
                     forwards blinded payments"
                );
            }
            return Err(());
        }
        Ok(paths)
    }
}

impl EntropySource for PaymentRouter {
    fn get_secure_random_bytes(&self) -> [u8; 32] {
        let bytes = self.keys.get_secure_random_bytes();
        if let Some((id, hash, path)) = LEAVING.with_borrow_mut(VecDeque::pop_front) {
            self.pathfinder().sent(id, hash, path, Some(bytes.into()), unix_now());
        }
        bytes
    }
}

/// LDK tells the payee to wait for the sum of a route's paths. This one adds to the sum, and cannot leave the node.
fn filler(pubkey: PublicKey, amount_msat: u64) -> Path {
    let hop = RouteHop {
        pubkey,
        node_features: NodeFeatures::empty(),
        short_channel_id: NO_CHANNEL,
        channel_features: ChannelFeatures::empty(),
        fee_msat: amount_msat,
        cltv_expiry_delta: 0,
        maybe_announced_channel: false,
    };
    Path { hops: vec![hop], blinded_tail: None }
}

pub fn is_filler(path: &Path) -> bool {
    matches!(&path.hops[..], [hop] if hop.short_channel_id == NO_CHANNEL)
}

fn will_send(id: PaymentId, hash: PaymentHash, paths: &[Path]) {
    LEAVING.set(paths.iter().map(|path| (id, hash, path.clone())).collect());
}

struct Peers<'a>(&'a [&'a ChannelDetails]);

impl NodeIdLookUp for Peers<'_> {
    fn next_node_id(&self, id: u64) -> Option<PublicKey> {
        let channel = self.0.iter().find(|it| [it.short_channel_id, it.outbound_scid_alias].contains(&Some(id)))?;
        Some(channel.counterparty.node_id)
    }
}
