//! Decides which gossip enters the graph, and tells the fronts. It checks everything again, because a front may lie.

mod early;
mod postponed;

use std::{
    collections::BTreeMap,
    mem,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{ScriptBuf, TxOut, constants::ChainHash};
use futures::{StreamExt, future::BoxFuture, stream};
use holdfast_proto::{
    error::Error,
    front::v1,
    node::v1::{DescribeGraphRequest, DescribeGraphResponse},
};
use holdfast_requests::clock::unix_now;
use holdfast_wire::{
    gossip::{Gossip, Spends, Subject, funding_script},
    message::encode,
};
use lightning::{
    ln::msgs::{ChannelAnnouncement, ErrorAction},
    routing::{
        gossip::NodeId,
        utxo::{UtxoLookup, UtxoLookupError, UtxoResult},
    },
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, broadcast, mpsc},
    task::{block_in_place, yield_now},
    time::timeout,
};

use self::{early::EarlyPolicies, postponed::Postponed};
use super::funding::{Announced, Funding};
use crate::Graph;

/// How many messages are checked at a time. About a third of them wait for bitcoind.
const AT_A_TIME: usize = 8;
/// We route through a closed channel for this many blocks, because a splice may continue it (BOLT 7).
pub(super) const SPLICE_DELAY: u32 = 72;
/// How many accepted messages a front may fall behind.
const BACKLOG: usize = 1 << 14;
/// How long we retry gossip about our own channels. A peer sends its policy only once, and often before our own
/// announcement of the channel is in the graph. Without it, nobody could route through the channel towards us.
const PATIENCE: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_secs(1);
/// We use larger messages, but do not pass them on.
const MAX_PASSED_ON: usize = 4096;

/// Finds the unspent output that a short channel id points to.
pub type FindFunding = Box<dyn Fn(Announced) -> BoxFuture<'static, Funding> + Send + Sync>;

/// The lookup of a postponed channel.
type Lookup = BoxFuture<'static, (Box<ChannelAnnouncement>, Option<TxOut>)>;

pub struct Intake {
    pub(super) graph: Arc<Graph>,
    find_funding: FindFunding,
    offers: mpsc::Sender<Gossip>,
    changes: broadcast::Sender<v1::GossipResponse>,
    own: Mutex<BTreeMap<Subject, (Gossip, Instant)>>,
    published: Notify,
    postponed: Mutex<Postponed>,
    lookups: mpsc::UnboundedSender<Lookup>,
    /// The closed channels that the graph still has, and the blocks that closed them. Fronts do not get these.
    closed: Arc<Mutex<BTreeMap<u64, u32>>>,
    newest_stored_block: Option<u32>,
    /// See [`Self::exclusively`].
    turn: Mutex<()>,
}

impl Intake {
    /// Also returns the task that does the work.
    pub fn new(graph: Arc<Graph>, find_funding: FindFunding) -> (Arc<Self>, BoxFuture<'static, ()>) {
        let ((offers, offered), changes) = (mpsc::channel(AT_A_TIME), broadcast::Sender::new(BACKLOG));
        let ((own, published, postponed), (lookups, running)) = (Default::default(), mpsc::unbounded_channel());
        let newest_stored_block = {
            let graph = graph.read_only();
            let checked = graph.channels().unordered_iter().filter(|(_, c)| c.announcement_message.is_some());
            checked.map(|(id, _)| (id >> 40) as u32).max()
        };
        let closed = Arc::default();
        let intake = Arc::new(Self {
            graph,
            find_funding,
            offers,
            changes,
            own,
            published,
            postponed,
            lookups,
            closed,
            newest_stored_block,
            turn: Mutex::default(),
        });
        let this = intake.clone();
        let work = async move {
            tokio::join!(this.take_offers(offered), this.take_own(), this.take_postponed(running));
        };
        (intake, Box::pin(work))
    }

    /// The block of the newest channel that the graph had when this term began.
    pub(crate) fn newest_stored_block(&self) -> Option<u32> {
        self.newest_stored_block
    }

    /// Runs a change of the graph, or a walk through all of it. Otherwise the change would wait for the walk at LDK's
    /// lock, and payments would queue behind the change. Blocks.
    pub fn exclusively<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.turn.lock();
        work()
    }

    /// One page of the graph. Blocks, unless it is about the nodes or the channel that the request names: that needs no walk.
    pub fn describe(&self, request: &DescribeGraphRequest) -> Result<DescribeGraphResponse, Error> {
        let page = || super::graph::describe(&self.graph.read_only(), request);
        let walks = request.node_id.is_empty() && request.node_ids.is_empty() && request.short_channel_id.is_empty();
        if walks { self.exclusively(page) } else { page() }
    }

    /// Takes the channels that a block has closed from the fronts. The graph keeps them until [`Self::forget_closed`].
    /// Blocks.
    pub fn close(&self, spends: v1::Spends) {
        let closed: Vec<_> = self.exclusively(|| {
            let (spent, graph) = (Spends::from(&spends), self.graph.read_only());
            let announced =
                graph.channels().unordered_iter().filter_map(|(id, c)| Some((*id, c.announcement_message.as_ref()?)));
            let closed = announced.filter(|(id, announcement)| spent.closes(*id, &funding_script(announcement)));
            closed.map(|(id, _)| id).collect()
        });
        lock(&self.closed).extend(closed.into_iter().map(|id| (id, spends.height)));
        // Fails only if no front listens.
        let _ = self.changes.send(v1::GossipResponse { spends: Some(spends), ..Default::default() });
    }

    /// Removes the channels that were closed too long before this tip. Blocks.
    pub fn forget_closed(&self, tip: u32) {
        let height = tip.saturating_sub(SPLICE_DELAY);
        let due: Vec<_> = lock(&self.closed).iter().filter(|(_, at)| **at <= height).map(|(id, _)| *id).collect();
        for id in due {
            self.exclusively(|| self.graph.channel_failed_permanent(id));
            lock(&self.closed).remove(&id);
        }
    }

    /// Removes the channels whose policies are two weeks old, both by the clock and by the newest block's time. Peers do not
    /// repeat their gossip, so a clock that is ahead must not empty the graph. Blocks.
    pub fn prune(&self, now_s: u64, tip_time: u32) {
        self.exclusively(|| self.graph.remove_stale_channels_and_tracking_with_time(now_s.min(tip_time.into())));
    }

    /// Keeps the order, so that a policy finds its channel.
    async fn take_offers(&self, mut offered: mpsc::Receiver<Gossip>) {
        let offered = stream::poll_fn(|context| offered.poll_recv(context));
        let mut checked =
            pin!(offered.map(|gossip| async { (self.funding(&gossip).await, gossip) }).buffered(AT_A_TIME));
        let mut early = EarlyPolicies::default();
        while let Some((funding, gossip)) = checked.next().await {
            match (self.consider(&gossip, funding), gossip.subject()) {
                (false, Subject::Policy(..)) => early.keep(gossip),
                (true, Subject::Channel(id)) => {
                    for policy in early.take(id) {
                        self.consider(&policy, Funding::Now(None));
                    }
                }
                _ => {}
            }
        }
    }

    async fn take_own(&self) {
        loop {
            let waiting = mem::take(&mut *self.own());
            for (subject, (gossip, since)) in waiting {
                if !self.consider(&gossip, self.funding(&gossip).await) && since.elapsed() < PATIENCE {
                    self.own().entry(subject).or_insert((gossip, since));
                }
            }
            if self.own().is_empty() {
                self.published.notified().await;
            } else {
                let _ = timeout(RETRY, self.published.notified()).await;
            }
        }
    }

    async fn take_postponed(&self, mut running: mpsc::UnboundedReceiver<Lookup>) {
        let mut ended = pin!(stream::poll_fn(|context| running.poll_recv(context)).buffer_unordered(usize::MAX));
        while let Some((announcement, output)) = ended.next().await {
            let all = self.postponed().take(&announcement);
            for gossip in all.iter().filter(|_| output.is_some()) {
                self.accept(gossip, FoundOutput(output.clone()));
            }
            // A scan ends thousands of lookups at once.
            yield_now().await;
        }
    }

    /// Asks bitcoind about an announced channel, unless the graph has done so before.
    async fn funding(&self, gossip: &Gossip) -> Funding {
        let Gossip::Channel(announcement) = gossip else { return Funding::Now(None) };
        let announced = &announcement.contents;
        let is_checked = self.graph.read_only().channel(announced.short_channel_id).is_some_and(|known| {
            known.capacity_sats.is_some()
                && [known.node_one, known.node_two] == [announced.node_id_1, announced.node_id_2]
        });
        let is_wanted = !is_checked && {
            let postponed = self.postponed();
            !postponed.has(announcement) && postponed.has_room_for(announcement)
        };
        if !is_wanted || !gossip.is_authentic(None) {
            return Funding::Now(None);
        }
        let script = ScriptBuf::new_p2wsh(&funding_script(announcement));
        (self.find_funding)(Announced { channel: announced.short_channel_id, script }).await
    }

    /// Accepts the message, or postpones it until its channel's output is known. Returns whether it did either.
    fn consider(&self, gossip: &Gossip, funding: Funding) -> bool {
        match (funding, gossip) {
            (Funding::Later(lookup), Gossip::Channel(announcement)) => {
                let (is_new, announcement) = (self.postponed().add(announcement), announcement.clone());
                is_new && self.lookups.send(Box::pin(async { (announcement, lookup.await) })).is_ok()
            }
            (Funding::Later(_), _) => false,
            (Funding::Now(output), _) => {
                // Even if the graph takes it: LDK forgets the policies of a channel from rapid sync once it is checked.
                let is_kept = self.postponed().keep(gossip);
                self.accept(gossip, FoundOutput(output)) || is_kept
            }
        }
    }

    /// Returns whether the graph now has this message, or a newer one.
    fn accept(&self, gossip: &Gossip, funding: FoundOutput) -> bool {
        // This waits while a route is searched, or the graph is saved.
        let change = || match gossip {
            Gossip::Channel(message) => {
                let added = self.graph.update_channel_from_announcement(message, &Some(&funding));
                added.or_else(|refusal| self.bring_back(message, &funding).ok_or(refusal))
            }
            Gossip::Policy(message) => self.graph.update_channel(message),
            Gossip::Node(message) => self.graph.update_node_from_announcement(message),
        };
        let is_news = match block_in_place(|| self.exclusively(change)) {
            Ok(()) => true,
            Err(error) if matches!(error.action, ErrorAction::IgnoreDuplicateGossip) => self.proves_unsigned(gossip),
            Err(error) => {
                tracing::trace!(subject = ?gossip.subject(), why = error.err, "ignored gossip");
                return false;
            }
        };
        if let Some(bytes) = is_news.then(|| gossip.encode()).filter(|bytes| bytes.len() <= MAX_PASSED_ON) {
            // Fails only if no front listens.
            let _ = self.changes.send(v1::GossipResponse { messages: vec![bytes], ..Default::default() });
        }
        true
    }

    /// LDK refuses a channel for a week after it was pruned, although its nodes may have returned. Only the way that rapid
    /// gossip sync takes has no such check.
    fn bring_back(&self, announcement: &ChannelAnnouncement, funding: &FoundOutput) -> Option<()> {
        let (known, output) = (&announcement.contents, funding.0.as_ref()?);
        let (id, first, second) = (known.short_channel_id, known.node_id_1, known.node_id_2);
        let is_real = self.graph.read_only().channel(id).is_none()
            && known.chain_hash == self.graph.get_chain_hash()
            && first < second
            && output.script_pubkey == ScriptBuf::new_p2wsh(&funding_script(announcement))
            && Gossip::Channel(announcement.clone().into()).is_authentic(None);
        let (sat, features) = (Some(output.value.to_sat()), known.features.clone());
        is_real
            .then(|| self.graph.add_channel_from_partial_announcement(id, sat, unix_now(), features, first, second))?
            .ok()
    }

    /// When the newest policy of another node was signed, in seconds since 1970. Blocks.
    pub fn newest_policy_s(&self, ours: NodeId) -> Option<u32> {
        self.exclusively(|| {
            let graph = self.graph.read_only();
            let policies = graph.channels().unordered_iter().flat_map(|(_, channel)| {
                [(channel.node_one, &channel.one_to_two), (channel.node_two, &channel.two_to_one)]
            });
            policies
                .filter(|(author, _)| *author != ours)
                .filter_map(|(_, policy)| Some(policy.as_ref()?.last_update))
                .max()
        })
    }

    /// Whether the graph knows the subject only from rapid gossip sync, without signatures, and this message has them. The
    /// fronts need it then.
    fn proves_unsigned(&self, gossip: &Gossip) -> bool {
        let chain = match gossip {
            Gossip::Channel(message) => message.contents.chain_hash,
            // LDK has checked it.
            Gossip::Policy(_) | Gossip::Node(_) => self.graph.get_chain_hash(),
        };
        let nodes = |id| self.graph.read_only().channel(id).map(|channel| [channel.node_one, channel.node_two]);
        chain == self.graph.get_chain_hash()
            && signed(&self.graph, gossip.subject()).is_none()
            && gossip.is_authentic(gossip.subject().channel().and_then(nodes))
    }

    fn postponed(&self) -> MutexGuard<'_, Postponed> {
        self.postponed.lock()
    }

    fn own(&self) -> MutexGuard<'_, BTreeMap<Subject, (Gossip, Instant)>> {
        self.own.lock()
    }
}

impl holdfast_hub::Graph for Intake {
    fn offers(&self) -> mpsc::Sender<Gossip> {
        self.offers.clone()
    }

    fn publish(&self, gossip: Gossip) {
        let mut own = self.own();
        if own.get(&gossip.subject()).is_none_or(|(waiting, _)| waiting.timestamp() <= gossip.timestamp()) {
            own.insert(gossip.subject(), (gossip, Instant::now()));
            self.published.notify_one();
        }
    }

    fn changes(&self) -> broadcast::Receiver<v1::GossipResponse> {
        self.changes.subscribe()
    }

    fn messages(&self) -> Box<dyn Iterator<Item = Vec<u8>> + Send> {
        let (mut channels, nodes): (Vec<u64>, Vec<Subject>) = self.exclusively(|| {
            let now = self.graph.read_only();
            let channels = now.channels().unordered_keys().copied().collect();
            let nodes = now.nodes().unordered_keys().copied().map(Subject::Node).collect();
            (channels, nodes)
        });
        channels.sort_unstable();
        let subjects = channels.into_iter().flat_map(Subject::of_channel).chain(nodes);
        let (graph, closed) = (self.graph.clone(), self.closed.clone());
        let is_open = move |subject: &Subject| subject.channel().is_none_or(|id| !lock(&closed).contains_key(&id));
        Box::new(subjects.filter(is_open).filter_map(move |subject| signed(&graph, subject)))
    }
}

fn lock(closed: &Mutex<BTreeMap<u64, u32>>) -> MutexGuard<'_, BTreeMap<u64, u32>> {
    closed.lock()
}

/// The graph's signed message about a subject.
fn signed(graph: &Graph, subject: Subject) -> Option<Vec<u8>> {
    let graph = graph.read_only();
    match subject {
        Subject::Channel(id) => graph.channel(id)?.announcement_message.as_ref().map(encode),
        Subject::Policy(id, node) => {
            let channel = graph.channel(id)?;
            [&channel.one_to_two, &channel.two_to_one][node].as_ref()?.last_update_message.as_ref().map(encode)
        }
        Subject::Node(id) => graph.node(&id)?.announcement_info.as_ref()?.announcement_message().map(encode),
    }
}

/// The answer that bitcoind has given, for LDK.
struct FoundOutput(Option<TxOut>);

impl UtxoLookup for FoundOutput {
    fn get_utxo(&self, _: &ChainHash, _: u64) -> UtxoResult {
        UtxoResult::Sync(self.0.clone().ok_or(UtxoLookupError::UnknownTx))
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, Network};
    use holdfast_hub::Graph as _;
    use holdfast_requests::clock::since_epoch;
    use holdfast_wire::{
        bolt8::Keypair,
        testing::{Channel, node_announcement},
    };
    use lightning::ln::chan_utils::make_funding_redeemscript;

    use super::*;
    use crate::logger::TracingLogger;

    /// Only channel 7 is on the chain.
    fn start() -> (Arc<Intake>, Channel, u32) {
        let channel = Channel::new(7, [Keypair::random(), Keypair::random()]);
        let script_pubkey = make_funding_redeemscript(&channel.nodes[0].public, &channel.nodes[1].public).to_p2wsh();
        let output = TxOut { value: Amount::ONE_BTC, script_pubkey };
        let find: FindFunding = Box::new(move |announced| {
            Box::pin(std::future::ready(Funding::Now((announced.channel == 7).then(|| output.clone()))))
        });
        let (intake, work) = Intake::new(Arc::new(Graph::new(Network::Regtest, Arc::new(TracingLogger))), find);
        tokio::spawn(work);
        (intake, channel, since_epoch().as_secs() as u32)
    }

    async fn expect(changes: &mut broadcast::Receiver<v1::GossipResponse>, all: &[Gossip]) {
        for gossip in all {
            let change = timeout(Duration::from_secs(30), changes.recv()).await.unwrap().unwrap();
            assert_eq!(Gossip::decode(&change.messages[0]).as_ref(), Some(gossip));
        }
    }

    /// Offers forged and unfunded gossip before each valid message.
    async fn offer_among_lies(intake: &Intake, channel: &Channel, now: u32) -> Vec<Gossip> {
        let impostor = Channel::new(7, [Keypair::random(), Keypair::random()]);
        let mut forged = channel.announcement();
        forged.node_signature_2 = forged.node_signature_1;
        let mut lies = vec![Gossip::Channel(forged.into()), node_announcement(&impostor.nodes[0], now)];
        lies.extend([impostor.gossip(now), Channel::new(8, channel.nodes.clone()).gossip(now)].concat());
        let truth = [&channel.gossip(now)[..], &[node_announcement(&channel.nodes[0], now)]].concat();
        let mut changes = intake.changes();
        for gossip in truth.iter().flat_map(|gossip| lies.iter().chain([gossip])) {
            intake.offers().send(gossip.clone()).await.unwrap();
        }
        expect(&mut changes, &truth).await;
        truth
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_front_cannot_plant_gossip() {
        let (intake, channel, now) = start();
        let truth = offer_among_lies(&intake, &channel, now).await;
        assert!(intake.messages().eq(truth.iter().map(Gossip::encode)));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_closed_channel_serves_our_routes_for_a_while_but_no_front() {
        let (intake, channel, now) = start();
        let truth = offer_among_lies(&intake, &channel, now).await;
        let (mut changes, script) = (intake.changes(), funding_script(&channel.announcement()));
        let spends = v1::Spends { height: 100, scripts: vec![script[..].to_vec()] };
        intake.close(spends.clone());
        assert_eq!(changes.try_recv().unwrap().spends, Some(spends));
        assert!(intake.messages().eq([truth[3].encode()]), "only the node is left");
        let is_kept = |height| {
            intake.forget_closed(height);
            intake.graph.read_only().channel(7).is_some()
        };
        assert_eq!([171, 172].map(is_kept), [true, false]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fronts_get_the_signed_messages_that_rapid_sync_has_left_out() {
        let (intake, channel, now) = start();
        let known = channel.announcement().contents;
        let (graph, first, second) = (&intake.graph, known.node_id_1, known.node_id_2);
        graph.add_channel_from_partial_announcement(7, Some(1000), now.into(), known.features, first, second).unwrap();
        graph.update_channel_unsigned(&channel.policy(0, now).contents).unwrap();
        offer_among_lies(&intake, &channel, now).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_clock_that_is_ahead_of_the_chain_prunes_nothing() {
        let (intake, channel, now) = start();
        offer_among_lies(&intake, &channel, now).await;
        let next_month = now + 30 * 24 * 3600;
        let messages_left = |tip_time| {
            intake.prune(next_month.into(), tip_time);
            intake.messages().count()
        };
        assert_eq!([now, next_month].map(messages_left), [4, 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pruned_channel_returns_with_its_nodes() {
        let (intake, channel, now) = start();
        let stranger = NodeId::from_pubkey(&Keypair::random().public);
        offer_among_lies(&intake, &channel, now).await;
        intake.graph.remove_stale_channels_and_tracking_with_time(u64::from(now) + 15 * 24 * 3600);
        assert_eq!(intake.newest_policy_s(stranger), None);
        offer_among_lies(&intake, &channel, now + 1).await;
        assert_eq!(intake.newest_policy_s(stranger), Some(now + 1));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_may_overtake_the_announcement_of_its_channel() {
        let (intake, channel, now) = start();
        let ([announcement, first, second], mut changes) = (channel.gossip(now), intake.changes());
        for gossip in [&second, &announcement, &first] {
            intake.offers().send(gossip.clone()).await.unwrap();
        }
        expect(&mut changes, &[announcement, second, first]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_early_policy_of_our_channel_is_applied_later() {
        let (intake, channel, now) = start();
        let ([announcement, policy, _], mut changes) = (channel.gossip(now), intake.changes());
        intake.publish(policy.clone());
        assert!(timeout(Duration::from_millis(100), changes.recv()).await.is_err());
        intake.publish(announcement.clone());
        expect(&mut changes, &[announcement, policy]).await;
    }
}
