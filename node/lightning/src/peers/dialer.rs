//! Connects to peers: right after a takeover, and again whenever a connection breaks.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    iter, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_gossip::{Graph, graph};
use holdfast_hub::{DialReason, Hub};
use holdfast_model::PeerRow;
use holdfast_ops::tick;
use holdfast_proto::{error::Error, rule::Rule};
use holdfast_requests::quarantine::{Quarantine, Suspect};
use lightning::ln::channel_state::ChannelDetails;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    time,
};

/// The address at which we last reached each peer. Every leader dials it first, so that an address that hangs, such as an
/// onion address while Tor is stuck, delays only one connection.
const WORKING_ADDRESSES: &str = "peer-addresses";
const FIRST_RETRY: Duration = Duration::from_millis(200);
const LONGEST_RETRY: Duration = Duration::from_secs(30);
/// Dials also fail through our own faults, such as a frozen front or an outage of the signers, and payments must resume soon
/// after the repair (P10). So the pauses stay short for this many dials, which take about five minutes.
const EARLY_DIALS: u32 = 80;
const LONGEST_EARLY_RETRY: Duration = Duration::from_secs(5);
/// A shorter connection does not count: a peer that hangs up at once is dialed less and less often.
const STEADY: Duration = Duration::from_secs(10);
/// How often the dialer looks at the connections at most, unless it gets a new peer or a front fails.
const LOOK: Duration = Duration::from_millis(250);
/// How many addresses of a node are tried to deliver a message.
const MAX_ADDRESSES: usize = 8;
/// How many nodes are dialed at a time to deliver messages.
const MAX_ONCE: usize = 32;
/// About the leader's time for resuming one channel. Dialing faster would only make all peers finish last.
const PER_CHANNEL: Duration = Duration::from_micros(200);
const LAST_TURN: Duration = Duration::from_millis(500);

/// Keeps the node connected to the peers that it wants.
pub struct Dialer {
    hub: Arc<Hub>,
    graph: Arc<Graph>,
    quarantine: Arc<Quarantine>,
    kv: Arc<BufferedKv>,
    wanted: Mutex<HashMap<PublicKey, WantedPeer>>,
    dialed_once: DialedOnce,
    look: Notify,
}

/// Nodes that are being dialed to deliver a message.
#[derive(Default)]
struct DialedOnce(Mutex<HashSet<PublicKey>>);

impl DialedOnce {
    /// Returns false if the node is being dialed already, or too many are.
    fn begin(&self, node_id: PublicKey) -> bool {
        let mut dialed_once = self.lock();
        dialed_once.len() < MAX_ONCE && dialed_once.insert(node_id)
    }

    fn end(&self, node_id: &PublicKey) {
        self.lock().remove(node_id);
    }

    fn lock(&self) -> MutexGuard<'_, HashSet<PublicKey>> {
        self.0.lock()
    }
}

#[derive(Debug)]
struct WantedPeer {
    /// As `host:port`. The addresses that the peer announces are tried after these.
    addresses: Vec<String>,
    /// The address of the last connection that we made.
    last: Option<String>,
    /// An operator added it, so it is kept even without a channel.
    persistent: bool,
    /// How often it was dialed since its last steady connection.
    dials: u32,
    next: Instant,
    /// When the last dial succeeded. `None` if it failed.
    connected: Option<Instant>,
    dialing: bool,
    /// How long its first dial after the takeover waits for busier peers.
    turn: Duration,
}

/// A peer that the node connects to by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownPeer {
    pub node_id: PublicKey,
    pub address: Option<String>,
    pub persistent: bool,
}

impl Dialer {
    pub fn new(hub: Arc<Hub>, graph: Arc<Graph>, quarantine: Arc<Quarantine>, kv: Arc<BufferedKv>) -> Self {
        Self {
            hub,
            graph,
            quarantine,
            kv,
            wanted: Mutex::default(),
            dialed_once: DialedOnce::default(),
            look: Notify::new(),
        }
    }

    pub fn hub(&self) -> &Arc<Hub> {
        &self.hub
    }

    /// Keeps the node connected to the peers that operators added, and to those with a channel. `updates` counts a channel's
    /// changes so far.
    pub fn add_all(&self, known: &[PeerRow], channels: &[ChannelDetails], updates: impl Fn(&ChannelDetails) -> u64) {
        for peer in known {
            match PublicKey::from_slice(&peer.node_id) {
                Ok(node_id) => self.lock().entry(node_id).or_insert_with(WantedPeer::new).add(&peer.address),
                Err(error) => tracing::warn!(%error, "the database has a peer with an invalid node id"),
            }
        }
        let activity = |channel: &ChannelDetails| {
            let is_idle = channel.pending_inbound_htlcs.is_empty() && channel.pending_outbound_htlcs.is_empty();
            (channel.counterparty.node_id, if is_idle { updates(channel) } else { u64::MAX })
        };
        for (node_id, turn) in turns(channels.iter().map(activity)) {
            self.lock().entry(node_id).or_insert_with(WantedPeer::new).turn = turn;
        }
    }

    /// Keeps the node connected to a peer that an operator added.
    pub fn add(&self, node_id: PublicKey, address: &str) {
        let mut wanted = self.lock();
        let peer = wanted.entry(node_id).or_insert_with(WantedPeer::new);
        // An operator's new address replaces the one that has worked so far.
        if peer.addresses.first().is_none_or(|first| first != address) {
            self.forget_working_address(&node_id);
        }
        peer.add(address);
        drop(wanted);
        self.look.notify_one();
    }

    /// Keeps the node connected to a peer that has a channel with us.
    pub fn has_channel(&self, node_id: PublicKey) {
        self.lock().entry(node_id).or_insert_with(WantedPeer::new);
        self.look.notify_one();
    }

    /// Keeps the node connected to a peer in order to recover a lost channel. The peer may be at these addresses.
    pub fn recovers(&self, node_id: PublicKey, addresses: &[String]) {
        let mut wanted = self.lock();
        let peer = wanted.entry(node_id).or_insert_with(WantedPeer::new);
        let new: Vec<_> = addresses.iter().filter(|address| !peer.addresses.contains(address)).cloned().collect();
        peer.addresses.extend(new);
        drop(wanted);
        self.look.notify_one();
    }

    /// Forgets a peer that an operator removed. If it has a channel, the node connects to it again later.
    pub fn remove(&self, node_id: &PublicKey, has_channel: bool) {
        let mut wanted = self.lock();
        if !has_channel {
            wanted.remove(node_id);
            self.forget_working_address(node_id);
        } else if let Some(peer) = wanted.get_mut(node_id) {
            // The peer stays disconnected for a moment.
            peer.next = Instant::now() + LONGEST_RETRY;
        }
    }

    /// Forgets a peer whose last channel has closed, unless an operator added the peer.
    pub(crate) fn has_no_channel(&self, node_id: &PublicKey) {
        let mut wanted = self.lock();
        if wanted.get(node_id).is_none_or(|peer| !peer.persistent) {
            wanted.remove(node_id);
            self.forget_working_address(node_id);
        }
    }

    /// The addresses at which a peer may be: those from operators, the last one that worked, and those that it
    /// announces.
    pub fn addresses(&self, node_id: &PublicKey) -> Vec<String> {
        let mut addresses = Vec::new();
        if let Some(peer) = self.lock().get(node_id) {
            addresses.extend(peer.addresses.iter().chain(&peer.last).cloned());
        }
        addresses.extend(graph::addresses_of(&self.graph, node_id));
        let mut seen = HashSet::new();
        addresses.retain(|address| seen.insert(address.clone()));
        addresses
    }

    pub fn known(&self) -> Vec<KnownPeer> {
        let known = |(node_id, peer): (&PublicKey, &WantedPeer)| KnownPeer {
            node_id: *node_id,
            address: peer.last.as_ref().or(peer.addresses.first()).cloned(),
            persistent: peer.persistent,
        };
        self.lock().iter().map(known).collect()
    }

    pub fn is_connected(&self, node_id: &PublicKey) -> bool {
        self.hub.is_connected(node_id)
    }

    /// Whether a channel with this peer may be usable soon, as far as we know.
    pub fn is_hopeful(&self, node_id: &PublicKey) -> bool {
        let is_coming = || self.lock().get(node_id).is_some_and(WantedPeer::is_hopeful);
        self.is_connected(node_id) || !self.is_held(node_id) && is_coming()
    }

    fn is_held(&self, node_id: &PublicKey) -> bool {
        self.quarantine.holds(&Suspect::Peer(*node_id))
    }

    /// Connects and completes the handshake, unless the peer is connected already.
    pub async fn connect(&self, node_id: PublicKey, address: &str) -> Result<(), Error> {
        let was_connected = self.is_connected(&node_id);
        let connected = self.hub.connect(node_id, address, DialReason::Peer).await;
        connected
            .map_err(|why| Error::refused(Rule::PeerUnreachable, format!("peer {node_id} at {address}: {why}")))?;
        if !was_connected && let Some(peer) = self.lock().get_mut(&node_id) {
            peer.last = Some(address.to_owned());
            self.save_working_address(&node_id, address);
        }
        Ok(())
    }

    fn working_address(&self, node_id: &PublicKey) -> Option<String> {
        stored::read_or_skip(&self.kv, WORKING_ADDRESSES, &node_id.to_string(), stored::text)
    }

    fn save_working_address(&self, node_id: &PublicKey, address: &str) {
        // A dial that hangs also counts as a success if the peer has connected to us meanwhile.
        let has_worked =
            || self.hub.peers().iter().any(|it| it.node_id == *node_id && !it.inbound && it.address == address);
        if self.working_address(node_id).as_deref() != Some(address) && has_worked() {
            self.kv.stage(WORKING_ADDRESSES, &node_id.to_string(), address.into());
        }
    }

    fn forget_working_address(&self, node_id: &PublicKey) {
        self.kv.stage_delete(WORKING_ADDRESSES, &node_id.to_string());
    }

    /// The order in which to try a peer's addresses. Whether a dial goes through Tor is the front's decision.
    fn dial_order(&self, node_id: &PublicKey) -> Vec<String> {
        let mut addresses = self.addresses(node_id);
        if let Some(working) = self.working_address(node_id) {
            addresses.retain(|other| *other != working);
            addresses.insert(0, working);
        }
        addresses
    }

    /// Tries each address once, in the background. Anyone can cause this with a message, and can announce the
    /// addresses, so the number of nodes and of addresses is limited.
    pub fn dial_in_background(self: &Arc<Self>, node_id: PublicKey, addresses: Vec<String>) {
        if !self.dialed_once.begin(node_id) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            // The node may be connected without LDK knowing of it.
            this.hub.introduce(&node_id).await;
            for address in addresses.into_iter().take(MAX_ADDRESSES) {
                match this.hub.connect(node_id, &address, DialReason::Message).await {
                    Ok(()) => break,
                    Err(error) => tracing::debug!(%node_id, error, "could not connect to a node to deliver a message"),
                }
            }
            this.dialed_once.end(&node_id);
        });
    }

    /// Keeps the wanted connections up, until dropped.
    pub async fn run(self: Arc<Self>) {
        let mut stranded = self.hub.stranded();
        let mut disconnections = self.hub.disconnections();
        loop {
            self.hub.has_front().await;
            for (turn, node_id, addresses) in self.due() {
                let this = self.clone();
                tokio::spawn(async move {
                    if !turn.is_zero() {
                        time::sleep(turn).await;
                    }
                    let mut last = Err(Error::unavailable(format!("peer {node_id}: no address is known")));
                    for address in addresses {
                        last = this.connect(node_id, &address).await;
                        if last.is_ok() {
                            break;
                        }
                    }
                    this.dialed(&node_id, last);
                });
            }
            let first = tokio::select! {
                () = self.look.notified() => None,
                () = self.until_due(&mut disconnections) => None,
                peer = stranded.recv() => peer.ok(),
            };
            // It was not their fault that these peers lost their connection, so they need not wait.
            for node_id in first.into_iter().chain(iter::from_fn(|| stranded.try_recv().ok())) {
                if let Some(peer) = self.lock().get_mut(&node_id) {
                    (peer.dials, peer.next) = (0, Instant::now());
                }
            }
        }
    }

    /// Waits for the first tick at which [`Self::due`] may have work. None comes while all connections are steady.
    async fn until_due(&self, disconnections: &mut watch::Receiver<()>) {
        let now = Instant::now();
        let next_look = |(node_id, peer): (&PublicKey, &WantedPeer)| peer.next_look(self.is_connected(node_id), now);
        let next = self.lock().iter().filter_map(next_look).min();
        let next = next.map(|next| tick::after(time::Instant::now().max(next.into()), LOOK));
        let disconnected = async {
            // Fails only if the hub is dropped.
            let _ = disconnections.changed().await;
            tick::next(LOOK).await;
        };
        match next {
            Some(next) => _ = time::timeout_at(next, disconnected).await,
            None => disconnected.await,
        }
    }

    /// The peers to dial now, with their turns and addresses. Marks them as being dialed.
    fn due(&self) -> Vec<(Duration, PublicKey, Vec<String>)> {
        let now = Instant::now();
        let mut due = Vec::new();
        for (node_id, peer) in self.lock().iter_mut().filter(|(_, peer)| !peer.dialing && peer.next <= now) {
            let turn = mem::take(&mut peer.turn);
            if self.is_connected(node_id) {
                peer.is_there(now);
            } else if !self.is_held(node_id) {
                peer.dialing = true;
                due.push((turn, *node_id));
            }
        }
        due.sort_unstable();
        due.into_iter().map(|(turn, node_id)| (turn, node_id, self.dial_order(&node_id))).collect()
    }

    fn dialed(&self, node_id: &PublicKey, result: Result<(), Error>) {
        if let Some(peer) = self.lock().get_mut(node_id) {
            peer.dialing = false;
            match result {
                Ok(()) => {
                    tracing::info!(peer = %node_id, "connected to a peer");
                    peer.connected = Some(Instant::now());
                }
                Err(error) => {
                    peer.connected = None;
                    if peer.dials == 0 {
                        tracing::info!(%error, "cannot connect to a peer; trying again");
                    }
                }
            }
            peer.wait(Instant::now(), chance());
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<PublicKey, WantedPeer>> {
        self.wanted.lock()
    }
}

impl WantedPeer {
    fn new() -> Self {
        Self {
            addresses: Vec::new(),
            last: None,
            persistent: false,
            dials: 0,
            next: Instant::now(),
            connected: None,
            dialing: false,
            turn: Duration::ZERO,
        }
    }

    /// Notes an address from an operator.
    fn add(&mut self, address: &str) {
        self.persistent = true;
        self.addresses.retain(|known| known != address);
        self.addresses.insert(0, address.to_owned());
    }

    /// Whether the peer was not dialed yet, or the last dial succeeded.
    fn is_hopeful(&self) -> bool {
        self.dials == 0 || self.connected.is_some()
    }

    /// When the dialer must look at the peer again. `None` if only a disconnection can change anything.
    fn next_look(&self, is_connected: bool, now: Instant) -> Option<Instant> {
        if self.dialing {
            return Some(now);
        }
        (!is_connected || self.dials > 0).then_some(self.next)
    }

    /// Schedules the next dial. This does not depend on the last one's success: the connection may not last.
    fn wait(&mut self, now: Instant, chance: f64) {
        self.next = now + pause_after(self.dials, chance);
        self.dials += 1;
    }

    /// Notes that the peer is connected at `now`. After a steady connection, a peer is dialed again immediately.
    fn is_there(&mut self, now: Instant) {
        if self.connected.is_none_or(|since| now.duration_since(since) >= STEADY) {
            self.dials = 0;
        }
    }
}

/// When to dial each peer, given each channel's peer and activity. The peer with the busiest channel comes first.
fn turns(channels: impl Iterator<Item = (PublicKey, u64)>) -> Vec<(PublicKey, Duration)> {
    let mut peers = HashMap::<PublicKey, (u64, u32)>::new();
    for (peer, activity) in channels {
        let (most, count) = peers.entry(peer).or_default();
        (*most, *count) = (activity.max(*most), *count + 1);
    }
    let (mut peers, mut next, mut turns) = (Vec::from_iter(peers), Duration::ZERO, Vec::new());
    peers.sort_unstable_by_key(|(peer, (most, _))| (Reverse(*most), *peer));
    for (peer, (_, count)) in peers {
        turns.push((peer, next.min(LAST_TURN)));
        next += PER_CHANNEL * count;
    }
    turns
}

/// The pause doubles with each dial, up to the longest one, and is then shortened by up to half. `chance` (0 to 1) says
/// by how much, so that peers that disconnected together are not always dialed together.
fn pause_after(dials: u32, chance: f64) -> Duration {
    let limit = if dials < EARLY_DIALS { LONGEST_EARLY_RETRY } else { LONGEST_RETRY };
    let longest = FIRST_RETRY.saturating_mul(1 << dials.min(16)).min(limit);
    longest.mul_f64(1.0 - chance / 2.0)
}

fn chance() -> f64 {
    // If the kernel has no random numbers, the pauses are only less varied.
    f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use holdfast_gossip::logger::TracingLogger;
    use holdfast_hub::Relation;
    use holdfast_requests::metrics::NodeMetrics;
    use holdfast_rig::{Rig, listen, soon, until};
    use holdfast_wire::{bolt8::Keypair, testing::Peer};

    use super::*;

    fn node(number: u16) -> PublicKey {
        let mut bytes = [1; 32];
        bytes[..2].copy_from_slice(&number.to_be_bytes());
        SecretKey::from_slice(&bytes).unwrap().public_key(&Secp256k1::new())
    }

    #[test]
    fn a_peer_waits_briefly_for_the_channels_of_busier_ones() {
        let channels = [(node(1), 0), (node(2), 9), (node(2), 0)].into_iter().chain(iter::repeat_n((node(3), 1), 5000));
        assert_eq!(turns(channels), [(node(2), Duration::ZERO), (node(3), 2 * PER_CHANNEL), (node(1), LAST_TURN)]);
    }

    #[test]
    fn few_nodes_are_dialed_at_a_time_for_messages_and_each_only_once() {
        let dialed_once = DialedOnce::default();
        assert!(dialed_once.begin(node(0)) && !dialed_once.begin(node(0)));
        for other in 1..MAX_ONCE as u16 {
            assert!(dialed_once.begin(node(other)));
        }
        assert!(!dialed_once.begin(node(999)));
        dialed_once.end(&node(5));
        assert!(dialed_once.begin(node(999)));
    }

    #[test]
    fn a_peer_that_hangs_up_at_once_is_dialed_less_and_less_often() {
        let (mut peer, start) = (WantedPeer::new(), Instant::now());
        for dials in 0..20 {
            peer.connected = Some(start);
            peer.wait(start, 0.0);
            peer.is_there(start + STEADY / 2);
            assert_eq!(peer.next - start, pause_after(dials, 0.0));
            assert!(peer.is_hopeful());
        }
        peer.connected = None;
        assert!(!peer.is_hopeful());
        peer.connected = Some(start);
        peer.is_there(start + STEADY);
        assert_eq!(peer.dials, 0);
        assert!(peer.next <= start + LONGEST_RETRY);
    }

    #[test]
    fn the_dialer_rests_only_while_a_connection_is_steady() {
        let (mut peer, start) = (WantedPeer::new(), Instant::now());
        peer.connected = Some(start);
        peer.wait(start, 0.0);
        let next = Some(start + FIRST_RETRY);
        assert_eq!([true, false].map(|is_connected| peer.next_look(is_connected, start)), [next, next]);
        peer.is_there(start + STEADY);
        assert_eq!([true, false].map(|is_connected| peer.next_look(is_connected, start)), [None, next]);
        peer.dialing = true;
        assert_eq!(peer.next_look(true, start), Some(start));
    }

    #[tokio::test]
    async fn p10_a_resting_dialer_dials_a_peer_that_has_hung_up() {
        let rig = Rig::new(Keypair::random());
        let key = Keypair::random();
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let (listener, address) = listen();
        let leader = rig.leader(1);
        let _front = rig.built_in_front(&leader).await;
        let graph = Arc::new(Graph::new(bitcoin::Network::Regtest, Arc::new(TracingLogger)));
        let quarantine = Quarantine::load(kv.clone(), 1, NodeMetrics::default(), |_| Relation::Channel);
        let dialer = Arc::new(Dialer::new(leader.hub.clone(), graph, Arc::new(quarantine), kv));
        soon(leader.hub.has_front()).await;
        let address = address.to_string();
        let answer = async { soon(Peer::answer(soon(listener.accept()).await.unwrap().0, &key)).await.unwrap() };
        let (connected, peer) = tokio::join!(dialer.connect(key.public, &address), answer);
        connected.unwrap();
        dialer.recovers(key.public, &[address]);
        let mut disconnections = leader.hub.disconnections();
        assert!(dialer.due().is_empty());
        drop(peer);
        soon(dialer.until_due(&mut disconnections)).await;
        assert_eq!(dialer.due().len(), 1);
    }

    #[test]
    fn pauses_grow_up_to_a_limit() {
        assert_eq!(pause_after(0, 0.0), FIRST_RETRY);
        assert_eq!(pause_after(1, 0.0), FIRST_RETRY * 2);
        assert_eq!(pause_after(EARLY_DIALS - 1, 0.0), LONGEST_EARLY_RETRY);
        assert_eq!(pause_after(EARLY_DIALS, 0.0), LONGEST_RETRY);
    }

    #[test]
    fn chance_shortens_a_pause_by_up_to_a_half() {
        assert_eq!(pause_after(EARLY_DIALS, 1.0), LONGEST_RETRY / 2);
        assert_eq!(pause_after(0, 0.5), FIRST_RETRY.mul_f64(0.75));
        let drawn: Vec<f64> = (0..50).map(|_| chance()).collect();
        assert!(drawn.iter().all(|chance| (0.0..=1.0).contains(chance)));
        assert!(drawn.iter().any(|other| *other != drawn[0]));
    }

    #[tokio::test]
    async fn p10_the_next_leader_first_dials_the_address_that_has_worked() {
        let rig = Rig::new(Keypair::random());
        let key = Keypair::random();
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let (broken, added) = listen();
        let (working, other) = listen();
        for term in [1, 2] {
            let leader = rig.leader(term);
            let _front = rig.built_in_front(&leader).await;
            let graph = Arc::new(Graph::new(bitcoin::Network::Regtest, Arc::new(TracingLogger)));
            let quarantine = Quarantine::load(kv.clone(), term, NodeMetrics::default(), |_| Relation::Channel);
            let dialer = Arc::new(Dialer::new(leader.hub.clone(), graph, Arc::new(quarantine), kv.clone()));
            dialer.add_all(&[PeerRow { node_id: key.public.serialize(), address: added.to_string() }], &[], |_| 0);
            dialer.recovers(key.public, &[other.to_string()]);
            let dialing = tokio::spawn(dialer.clone().run());
            if term == 1 {
                drop(soon(broken.accept()).await.unwrap());
            }
            let socket = tokio::select! {
                _ = broken.accept() => panic!("leader {term} waits for the broken address"),
                accepted = soon(working.accept()) => accepted.unwrap().0,
            };
            let _peer = soon(Peer::answer(socket, &key)).await.unwrap();
            until(|| dialer.known()[0].address == Some(other.to_string())).await;
            dialing.abort();
            if term == 2 {
                dialer.add(key.public, "127.0.0.1:1");
                assert_eq!(dialer.dial_order(&key.public)[0], "127.0.0.1:1");
            }
        }
    }
}
