//! The state that all calls share, and the state of one call.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bitcoin::Network;
use futures::FutureExt;
use holdfast_client::{Answer, Error, Failure, Node, Patience, Replicas, v1};
use holdfast_lookup::Lookups;
use holdfast_proto::{encoded::Raw, node, rule::Rule};
use hyper::{body::Bytes, http::uri::PathAndQuery};
use tokio::{
    sync::{Mutex, OnceCell},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, client::Grpc};

use crate::{
    access::Access,
    clock::LeaderClock,
    config::Limits,
    feed::Feed,
    metrics::Metrics,
    open_parts::OpenParts,
    pace::Pace,
    receiving::{Receiving, deposits::Deposits},
    tickets::{Ticket, Tickets},
    token::{Token, TokenKey},
};

/// How often streams look for changes that have no event, such as a new block.
pub const POLL: Duration = Duration::from_secs(1);

pub struct Gateway {
    pub node: Node,
    /// Absent without pins.
    pub receiving: Option<Receiving>,
    /// Absent unless the configuration enables them.
    pub lookups: Option<Lookups>,
    pub feed: Feed,
    pub access: Access,
    pub metrics: Metrics,
    pub clock: LeaderClock,
    pub tickets: Tickets,
    pub open_parts: OpenParts,
    /// Cancelled when the gateway begins to shut down.
    pub stopping: CancellationToken,
    pub pace: Pace,
    pub polled_info: Polled<v1::GetInfoResponse>,
    pub polled_channels: Polled<Vec<v1::Channel>>,
    pub polled_peers: Polled<Vec<v1::Peer>>,
    pub polled_ledger: Polled<v1::CheckLedgerResponse>,
    pub short_ids: Polled<ShortIds>,
    /// The node's network, once the pins or a leader have named it.
    pub network: OnceCell<Network>,
}

impl Gateway {
    pub fn new(
        replicas: Replicas,
        patience: Duration,
        key: TokenKey,
        limits: Limits,
        receiving: Option<Receiving>,
        lookups: Option<Lookups>,
    ) -> Self {
        Self {
            node: Node::new(replicas.clone(), patience).pinned(receiving.as_ref().map(|it| &*it.pins)),
            network: OnceCell::new_with(receiving.as_ref().map(|it| it.pins.network())),
            receiving,
            lookups,
            feed: Feed::new(replicas, patience),
            access: Access::new(key, limits, patience),
            metrics: Metrics::default(),
            clock: LeaderClock::default(),
            tickets: Tickets::default(),
            open_parts: OpenParts::default(),
            stopping: CancellationToken::new(),
            pace: Pace::default(),
            polled_info: Polled::default(),
            polled_channels: Polled::default(),
            polled_peers: Polled::default(),
            polled_ledger: Polled::default(),
            short_ids: Polled::default(),
        }
    }

    /// Returns `None` if this gateway believes the replicas about on-chain deposits.
    pub fn deposits(&self) -> Option<&Deposits> {
        self.receiving.as_ref()?.deposits.as_ref()
    }
}

/// The short id of each channel, by its id.
pub type ShortIds = HashMap<String, String>;

/// An answer that all streams share, so that their number does not burden the leader.
#[derive(Default)]
pub struct Polled<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Polled<T> {
    pub async fn get(&self, fresh: Duration, ask: impl Future<Output = Result<T, Status>>) -> Result<Arc<T>, Status> {
        let mut known = self.0.lock().await;
        match &*known {
            Some((at, answer)) if at.elapsed() < fresh => Ok(answer.clone()),
            _ => {
                let answer = Arc::new(ask.await?);
                Ok(known.insert((Instant::now(), answer)).1.clone())
            }
        }
    }
}

/// One call of a client.
#[derive(Clone)]
pub struct Call {
    pub gateway: Arc<Gateway>,
    pub token: Arc<Token>,
    pub patience: Patience,
    /// When the gateway took it in, by its own clock and by the leader's.
    pub arrival: (std::time::Instant, v1::Moment),
    pub ticket: Arc<Ticket>,
    pub is_subscription: bool,
    /// Why the client's idempotency key may begin nothing new, if it may not.
    pub key_flaw: Option<String>,
}

impl Call {
    /// Calls the leader at the token's pace, whatever its scope, and without [`Receiving`]'s checks.
    pub async fn unscoped(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let (call, name) = (self.clone(), method.to_owned());
        let ask = async move { call.unpaced(&name, request).await };
        self.gateway.pace.call(&self.token, method, self.is_subscription, ask.boxed()).await
    }

    async fn unpaced(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let path = PathAndQuery::try_from(format!("/{}/{method}", v1::node_server::SERVICE_NAME));
        let path = path.map_err(|error| Status::internal(error.to_string()))?;
        let work = |leader: Arc<Answer>| {
            let (request, path) = (Request::new(request.clone()), path.clone());
            async move {
                let mut grpc = Grpc::new(leader.channel.clone());
                grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
                grpc.unary(request, path, Raw).await.map(Response::into_inner).map_err(blame_peer)
            }
        };
        self.gateway.node.on_leader(self.patience, work).await.map_err(status_of)
    }

    /// For a step that changes nothing, so that there is no outcome to wait for.
    pub fn quickly(&self) -> Self {
        Self { patience: Patience::Limited, ..self.clone() }
    }

    /// One token's pace must not hold up the others.
    pub fn for_all(&self) -> Self {
        Self { token: Arc::new(Token::nobody()), ..self.quickly() }
    }
}

/// The error for the client. It is not [certain](is_certain) if an earlier attempt has got no answer.
pub fn status_of(failure: Failure) -> Status {
    let status = failure.status();
    match failure.may_be_done && is_certain(&status) {
        true => Status::unknown(format!("{}; an earlier attempt may have been carried out", status.message())),
        false => status,
    }
}

/// Whether this error proves that the call had no effect. Clients refund their users after such an error.
pub fn is_certain(status: &Status) -> bool {
    use Code::*;
    matches!(status.code(), InvalidArgument | NotFound | AlreadyExists | FailedPrecondition | PermissionDenied)
}

/// No other leader would reach a peer whose address does not answer, so there is nothing to wait for.
fn blame_peer(status: Status) -> Status {
    match node::is_peer_unavailable(&status) {
        true => node::status(Error::refused(Rule::PeerUnreachable, status.message())),
        false => status,
    }
}

pub fn misuse(field: &str, why: impl Into<String>) -> Status {
    node::status(Error::misuse(field, why))
}

pub fn new_key() -> Result<String, Status> {
    holdfast_client::new_key().map_err(node::status)
}
