//! The fronts that follow this leader, and those that are cut off.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_net::Instance;
use holdfast_proto::front::v1::{self, follow_response::Kind};
use holdfast_wire::{
    bolt8::{Initiator, Keypair},
    link::Call,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::connection::PeerInfo;

/// How many connections one front may relay.
pub const MAX_CONNECTIONS: u32 = 25_000;
/// How many fronts may share a certificate.
const MAX_INSTANCES: usize = 32;
/// How many ECDHs the fronts with one certificate may ask of the signer at a time, for peers that are not authenticated yet.
const INBOUND_ECDHS: usize = 4;
/// The same for peers that we have dialed.
const OUTBOUND_ECDHS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontInfo {
    pub name: String,
    pub state: FrontState,
    pub peers: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontState {
    Connected,
    Draining,
    Cut,
}

#[derive(Default)]
pub struct Fronts {
    state: watch::Sender<State>,
    /// Cancelled at a handover.
    pub closed: CancellationToken,
    /// How many fronts have left without draining first.
    pub lost: AtomicU64,
}

#[derive(Default)]
struct State {
    following: BTreeMap<String, Arc<Front>>,
    cut: BTreeSet<String>,
}

impl Fronts {
    /// Serves a front's `Follow` call. The front counts as connected for as long as that lasts.
    pub async fn lead(&self, name: &str, leading: v1::Leading, mut call: Call<v1::FollowResponse, v1::FollowRequest>) {
        let (orders, mut dials) = mpsc::channel(64);
        let front = match self.admit(Front::new(name, orders, self.closed.child_token())) {
            Ok(front) => front,
            Err(refusal) => {
                call.send(refusal).await;
                return;
            }
        };
        tracing::info!(front = name, "a front follows");
        let serve = async {
            call.send(Kind::Leading(leading)).await?;
            loop {
                tokio::select! {
                    request = call.receive() => front.hear(request?),
                    dial = dials.recv() => call.send(Kind::Dial(dial?)).await?,
                }
            }
        };
        let left: Option<Option<()>> = front.ended.run_until_cancelled(serve).await;
        front.ended.cancel();
        self.state.send_modify(|state| drop(state.following.remove(name)));
        if left.is_some() && !front.draining.load(Relaxed) {
            self.lost.fetch_add(1, Relaxed);
            tracing::warn!(front = name, "lost a front: dialing its peers through the others");
        } else {
            tracing::info!(front = name, "a front has left");
        }
    }

    pub fn get(&self, name: &str) -> Option<Arc<Front>> {
        self.state.borrow().following.get(name).filter(|front| !front.ended.is_cancelled()).cloned()
    }

    /// The fronts that take new peers, each with the time at which it says that its certificate expires.
    pub fn serving(&self) -> Vec<(String, Option<SystemTime>)> {
        let state = self.state.borrow();
        let serving = state.following.values().filter(|front| front.is_serving());
        serving.map(|front| (front.name.clone(), *front.certificate_expires.borrow())).collect()
    }

    /// The fronts that take new peers, each with the hashes of its settings.
    pub fn settings(&self) -> Vec<(String, HashMap<String, u32>)> {
        let state = self.state.borrow();
        let serving = state.following.values().filter(|front| front.is_serving());
        serving.map(|front| (front.name.clone(), front.setting_hashes.borrow().clone())).collect()
    }

    /// Waits for a front that can dial. Chooses at random, so that a front without a route cannot make a peer
    /// unreachable.
    pub async fn any(&self) -> Arc<Front> {
        let mut state = self.state.subscribe();
        loop {
            let able: Vec<_> =
                state.borrow_and_update().following.values().filter(|it| it.is_serving()).cloned().collect();
            if let Some(front) = fastrand::choice(able) {
                return front;
            }
            // Cannot fail, because we own the sender.
            let _ = state.changed().await;
        }
    }

    /// Refuses exactly the fronts with these certificates from now on, and ends their connections.
    pub fn cut(&self, names: BTreeSet<String>) {
        self.state.send_modify(|state| {
            let cut = state.following.values().filter(|front| names.contains(Instance::certificate(&front.name)));
            cut.for_each(|front| front.ended.cancel());
            state.cut = names;
        });
    }

    pub fn must_not_be_cut(&self, name: &str) -> Result<(), String> {
        if self.state.borrow().cut.contains(Instance::certificate(name)) { Err(is_cut(name)) } else { Ok(()) }
    }

    /// Sorted by name.
    pub fn list(&self, peers: &[PeerInfo]) -> Vec<FrontInfo> {
        let all = self.state.borrow();
        let mut states = BTreeMap::new();
        for (name, front) in &all.following {
            states
                .insert(name, if front.draining.load(Relaxed) { FrontState::Draining } else { FrontState::Connected });
        }
        states.extend(all.cut.iter().map(|name| (name, FrontState::Cut)));
        let peers = |name: &String| peers.iter().filter(|peer| peer.front == *name).count();
        states.into_iter().map(|(name, state)| FrontInfo { name: name.clone(), state, peers: peers(name) }).collect()
    }

    fn admit(&self, front: Front) -> Result<Arc<Front>, v1::FollowResponse> {
        let mut result = Err(v1::FollowResponse::default());
        self.state.send_modify(|state| result = state.admit(front));
        result
    }
}

impl State {
    fn admit(&mut self, mut front: Front) -> Result<Arc<Front>, v1::FollowResponse> {
        let (name, certificate) = (&front.name, Instance::certificate(&front.name));
        let group: Vec<_> =
            self.following.values().filter(|other| Instance::certificate(&other.name) == certificate).collect();
        let refuse = |why, twin| Err(v1::FollowResponse { kind: Some(Kind::Refused(why)), twin: Some(twin) });
        if self.cut.contains(certificate) {
            return refuse(is_cut(name), false);
        } else if self.following.contains_key(name) {
            let why = format!(
                "another front is connected as {name}: give each a certificate of its own, or set instance so that they \
                 differ"
            );
            return refuse(why, true);
        } else if group.len() >= MAX_INSTANCES {
            let why = format!("{MAX_INSTANCES} fronts share the certificate {certificate}: issue another one");
            return refuse(why, false);
        }
        // The holder of a certificate chooses its instances freely, and must not get more of the signer that way.
        if let Some(other) = group.first() {
            (front.inbound_ecdhs, front.outbound_ecdhs) = (other.inbound_ecdhs.clone(), other.outbound_ecdhs.clone());
        }
        let front = Arc::new(front);
        self.following.insert(front.name.clone(), front.clone());
        Ok(front)
    }
}

fn is_cut(name: &str) -> String {
    format!("an operator has cut off front {name}")
}

/// A front that currently follows this leader.
pub struct Front {
    pub name: String,
    /// Ends all calls of the front.
    pub ended: CancellationToken,
    pub connections: Semaphore,
    pub inbound_ecdhs: Arc<Semaphore>,
    pub outbound_ecdhs: Arc<Semaphore>,
    /// A front needs only one `Gossip` call.
    pub gossip_calls: Semaphore,
    draining: AtomicBool,
    certificate_expires: watch::Sender<Option<SystemTime>>,
    setting_hashes: watch::Sender<HashMap<String, u32>>,
    orders: mpsc::Sender<v1::Dial>,
    dials: Mutex<HashMap<u64, Dial>>,
}

/// A dial that waits for the peer's act two.
pub struct Dial {
    pub peer: PeerInfo,
    pub initiator: Initiator,
    pub caller: Caller,
}

pub struct Caller {
    pub purpose: DialReason,
    pub result: oneshot::Sender<Result<(), String>>,
}

/// Why we dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialReason {
    /// For a channel, or because an operator wants it.
    Peer,
    /// To deliver an onion message. Anybody can cause that, so the node stays a stranger.
    Message,
}

impl Front {
    fn new(name: &str, orders: mpsc::Sender<v1::Dial>, ended: CancellationToken) -> Self {
        Self {
            name: name.to_owned(),
            ended,
            connections: Semaphore::new(MAX_CONNECTIONS as usize),
            inbound_ecdhs: Semaphore::new(INBOUND_ECDHS).into(),
            outbound_ecdhs: Semaphore::new(OUTBOUND_ECDHS).into(),
            gossip_calls: Semaphore::new(1),
            draining: false.into(),
            certificate_expires: watch::Sender::default(),
            setting_hashes: watch::Sender::default(),
            orders,
            dials: Mutex::default(),
        }
    }

    fn hear(&self, report: v1::FollowRequest) {
        self.draining.store(report.draining, Relaxed);
        let expires = report.certificate_expires_s.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds.into()));
        self.certificate_expires.send_replace(expires);
        self.setting_hashes.send_replace(report.setting_hashes);
    }

    fn is_serving(&self) -> bool {
        !self.ended.is_cancelled() && !self.draining.load(Relaxed)
    }

    /// Asks the front to dial a peer, and waits for the result.
    pub async fn dial(&self, node_id: PublicKey, address: &str, purpose: DialReason) -> Result<(), String> {
        let (initiator, act_one) = Initiator::start(&node_id, Keypair::random());
        let peer = PeerInfo { node_id, address: address.to_owned(), inbound: false, front: self.name.clone() };
        let (id, (result, answered)) = (fastrand::u64(..), oneshot::channel());
        self.dials().insert(id, Dial { peer, initiator, caller: Caller { purpose, result } });
        let _forget = Forget(self, id);
        let order = v1::Dial { id, node_id: node_id.serialize().into(), address: address.to_owned(), act_one };
        self.orders.send(order).await.map_err(|_| "the front has left")?;
        answered.await.map_err(|_| "the connection ended during the handshake")?
    }

    /// Whether the front is draining or gone. If it has just died, its `Follow` ends a moment after other calls.
    pub async fn is_leaving(&self) -> bool {
        self.draining.load(Relaxed) || timeout(Duration::from_millis(200), self.ended.cancelled()).await.is_ok()
    }

    pub fn take_dial(&self, id: u64) -> Option<Dial> {
        self.dials().remove(&id)
    }

    fn dials(&self) -> MutexGuard<'_, HashMap<u64, Dial>> {
        self.dials.lock()
    }
}

/// Removes a dial that nobody waits for, so that the front cannot complete it later.
struct Forget<'a>(&'a Front, u64);

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.0.take_dial(self.1);
    }
}
