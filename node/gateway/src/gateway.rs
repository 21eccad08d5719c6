//! The state that all calls share, and how a handler asks the node.

use std::{sync::Arc, time::Duration};

use holdfast_client::{Answer, Error, Failure, Node, Patience, Replicas, v1};
use holdfast_proto::{Message, encoded::Raw, for_each_node_call, node};
use hyper::{body::Bytes, http::uri::PathAndQuery};
use tokio::{sync::Mutex, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, client::Grpc};

use crate::{
    access::Access,
    clock::LeaderClock,
    config::Limits,
    feed::Feed,
    metrics::Metrics,
    receiving::Receiving,
    submit::{Ticket, Tickets},
    token::{Token, TokenKey},
};

/// How often streams look for changes that have no event, such as a new block.
pub const POLL: Duration = Duration::from_secs(1);

pub struct Gateway {
    pub node: Node,
    /// Absent without pins.
    pub receiving: Option<Receiving>,
    pub feed: Feed,
    pub access: Access,
    pub metrics: Metrics,
    pub clock: LeaderClock,
    pub tickets: Tickets,
    /// Cancelled when the gateway begins to shut down.
    pub stopping: CancellationToken,
    pub polled_info: Polled<v1::GetInfoResponse>,
    pub polled_channels: Polled<Vec<v1::Channel>>,
}

impl Gateway {
    pub fn new(
        replicas: Replicas,
        patience: Duration,
        key: TokenKey,
        limits: Limits,
        receiving: Option<Receiving>,
    ) -> Self {
        Self {
            node: Node::new(replicas.clone(), patience).pinned(receiving.as_ref().map(|it| &it.pins)),
            receiving,
            feed: Feed::new(replicas, patience),
            access: Access::new(key, limits, patience),
            metrics: Metrics::default(),
            clock: LeaderClock::default(),
            tickets: Tickets::default(),
            stopping: CancellationToken::new(),
            polled_info: Polled(Mutex::default()),
            polled_channels: Polled(Mutex::default()),
        }
    }
}

/// An answer that all streams share, so that their number does not burden the leader.
pub struct Polled<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Polled<T> {
    pub async fn get(&self, ask: impl Future<Output = Result<T, Status>>) -> Result<Arc<T>, Status> {
        let mut known = self.0.lock().await;
        match &*known {
            Some((at, answer)) if at.elapsed() < POLL / 2 => Ok(answer.clone()),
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
}

/// Calls a method of the leader, through takeovers.
macro_rules! ask {
    ($call:expr, $method:ident, $request:expr) => {
        $crate::gateway::Leader($call.clone()).$method($request)
    };
}

/// Has a method for each unary call of the node.
pub struct Leader(pub Call);

macro_rules! leader {
    ($($call:ident $name:literal ($request:ident) -> $answer:ident;)*) => {
        #[allow(dead_code)]
        impl Leader {
            $(pub async fn $call(self, request: v1::$request) -> Result<v1::$answer, Status> {
                let answer = self.0.on_leader($name, request.encode_to_vec().into()).await?;
                Message::decode(answer).map_err(|error| Status::internal(error.to_string()))
            })*
        }
    };
}

for_each_node_call!(leader);

/// Collects the list `$items` from all pages of a method.
macro_rules! ask_all {
    ($call:expr, $method:ident, $items:ident, $request:expr) => {
        async {
            let (mut request, mut all) = ($request, Vec::new());
            loop {
                let page = $crate::gateway::ask!($call, $method, request.clone()).await?;
                all.extend(page.$items);
                if page.next_page_token.is_empty() {
                    return Ok::<_, tonic::Status>(all);
                }
                request.page_token = page.next_page_token;
            }
        }
    };
}

pub(crate) use {ask, ask_all};

impl Call {
    /// See [`Node::on_leader`]. [`is_certain`] tells whether an error means that nothing was done.
    pub async fn on_leader(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        match &self.gateway.receiving {
            Some(receiving) => receiving.ask(self, method, request).await,
            None => self.unchecked(method, request).await,
        }
    }

    /// The same, without [`Receiving`]'s checks. Pass nothing of the answer to a client.
    pub async fn unchecked(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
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

    pub async fn info(&self) -> Result<v1::GetInfoResponse, Status> {
        let info = self.gateway.node.info().await.map_err(|failure| failure.status())?;
        self.gateway.receiving.iter().try_for_each(|receiving| receiving.check(&info))?;
        Ok(info)
    }

    /// The channels that have not closed, or else the closed ones.
    pub async fn channels(&self, closed: bool) -> Result<Vec<v1::Channel>, Status> {
        ask_all!(self.quickly(), list_channels, channels, v1::ListChannelsRequest { closed, ..Default::default() })
            .await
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
        true => node::status(Error::refused(node::PEER_UNREACHABLE, status.message())),
        false => status,
    }
}

pub fn misuse(field: &str, why: impl Into<String>) -> Status {
    node::status(Error::misuse(field, why))
}

pub fn new_key() -> Result<String, Status> {
    holdfast_client::new_key().map_err(node::status)
}
