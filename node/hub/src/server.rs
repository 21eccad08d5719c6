//! Lets separate fronts reach the hub, over gRPC and mutual TLS.

use std::sync::Arc;

use futures::{StreamExt, future, future::BoxFuture, stream::BoxStream};
use holdfast_net::Instance;
use holdfast_proto::{
    error::Error,
    front::v1::{self, follow_response, hub_server, relay_request, relay_response},
    identity::Role,
    rule::Rule,
    tls::{self, Credentials, PeerIdentity},
};
use holdfast_wire::link::{CALL_WINDOW, CONNECTION_WINDOW, Call, INSTANCE, Link, MAX_CALL_MESSAGE, Timeout, pump};
use http_body_util::BodyExt;
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, body::Body, codegen::http, transport::server::Connected};
use tower::util::MapRequestLayer;

use crate::{
    follow_calls::FollowCalls,
    fronts::MAX_CONNECTIONS,
    hub::Hub,
    memory::{Accounts, Charge},
};

/// Serves fronts until dropped. A standby has no `hub` yet. It keeps their `Follow` calls waiting, so that they hear of its
/// takeover at once.
pub fn serve(
    listener: TcpListener,
    credentials: Credentials,
    timeout: Timeout,
    hub: watch::Receiver<Option<Arc<Hub>>>,
    calls: Arc<FollowCalls>,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    let accounts = Arc::new(Accounts::default());
    let connections = tls::incoming(listener, credentials).filter_map({
        let accounts = accounts.clone();
        move |connection| {
            let place =
                |connection: &tls::TlsIncoming| accounts.of(&connection.connect_info().0.to_string()).connection();
            future::ready(
                connection.map(|connection| place(&connection).map(|place| connection.holding(place))).transpose(),
            )
        }
    });
    let router = tls::server()
        .http2_keepalive_interval(Some(timeout.ping_after()))
        .http2_keepalive_timeout(Some(timeout.answer_within()))
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_CONNECTIONS + 100)
        // Peers decide how quickly calls end. That must never look like an attack by their front.
        .http2_max_pending_accept_reset_streams(Some(MAX_CONNECTIONS as usize))
        .http2_max_local_error_reset_streams(Some(usize::MAX))
        .layer(MapRequestLayer::new(move |request| charged(request, &accounts)))
        .add_service(hub_server::HubServer::new(Service { hub, calls }).max_decoding_message_size(MAX_CALL_MESSAGE));
    Box::pin(router.serve_with_incoming(connections))
}

/// Charges a call for its bytes as gRPC reads them, because a message may never be completed.
fn charged(mut request: http::Request<Body>, accounts: &Accounts) -> http::Request<Body> {
    let Some(PeerIdentity(caller)) = request.extensions().get() else { return request };
    let charge = accounts.of(&caller.to_string()).call();
    request.extensions_mut().insert(charge.clone());
    request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            charge.read(frame.data_ref().map_or(0, |data| data.len()));
            frame
        }))
    })
}

struct Service {
    hub: watch::Receiver<Option<Arc<Hub>>>,
    calls: Arc<FollowCalls>,
}

type Answers<T> = BoxStream<'static, Result<T, Status>>;
type Answered<T> = Result<Response<Answers<T>>, Status>;

/// What differs between the calls.
struct Method<Q, A> {
    open: fn(&dyn Link) -> Call<Q, A>,
    /// How many messages of peers a request contains.
    messages: fn(&Q) -> usize,
    /// Whether an answer shows that the front cannot have many such calls.
    exempts: fn(&A) -> bool,
}

impl Service {
    fn answer<Q, A>(&self, request: Request<Streaming<Q>>, method: Method<Q, A>) -> Answered<A>
    where
        Q: Send + 'static,
        A: Send + 'static,
    {
        let (front, charge) = (name_of(&request)?, charge_of(&request)?);
        let hub = self.hub.borrow().clone().ok_or_else(|| Error::unavailable("this replica does not lead"))?;
        // Check the caller before reading anything that it sends.
        hub.fronts.must_not_be_cut(&front).map_err(|why| Error::refused(Rule::Identity, why))?;
        let Method { open, messages, exempts } = method;
        let Call { sender, receiver } = open(&*hub.charged_link(&front, Some(charge.clone())));
        let (answering, ended) = (Answering(charge.clone()), charge.ended.clone());
        let seen = move |request: &Q, waits| {
            charge.decoded(messages(request));
            if waits {
                charge.waits();
            }
        };
        tokio::spawn(ended.run_until_cancelled_owned(pump(request.into_inner(), sender, seen)));
        let answers = ReceiverStream::new(receiver).inspect(move |answer| answering.exempt_if(exempts(answer)));
        Ok(Response::new(answers.map(Ok).boxed()))
    }
}

/// A call is exempt only until its answers end.
struct Answering(Arc<Charge>);

impl Answering {
    fn exempt_if(&self, is_exempt: bool) {
        if is_exempt {
            self.0.exempt(true);
        }
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.exempt(false);
    }
}

#[tonic::async_trait]
impl hub_server::Hub for Service {
    type FollowStream = Answers<v1::FollowResponse>;
    type RelayStream = Answers<v1::RelayResponse>;
    type GossipStream = Answers<v1::GossipResponse>;

    async fn follow(&self, request: Request<Streaming<v1::FollowRequest>>) -> Answered<v1::FollowResponse> {
        name_of(&request)?;
        let (_waiting, charge, mut hub) = (self.calls.wait(), charge_of(&request)?, self.hub.clone());
        charge.waits();
        // If the replica stops instead, `answer` says that it does not lead.
        drop(charge.ended.run_until_cancelled(hub.wait_for(Option::is_some)).await);
        let exempts = |answer: &v1::FollowResponse| matches!(answer.kind, Some(follow_response::Kind::Leading(_)));
        self.answer(request, Method { open: |link| link.follow(), messages: |_| 0, exempts })
    }

    async fn relay(&self, request: Request<Streaming<v1::RelayRequest>>) -> Answered<v1::RelayResponse> {
        let messages = |request: &v1::RelayRequest| match &request.kind {
            Some(relay_request::Kind::Messages(batch)) => batch.messages.len(),
            _ => 0,
        };
        let exempts = |answer: &v1::RelayResponse| {
            matches!(answer.kind, Some(relay_response::Kind::Accepted(v1::Accepted { stranger: false, .. })))
        };
        self.answer(request, Method { open: |link| link.relay(), messages, exempts })
    }

    async fn gossip(&self, request: Request<Streaming<v1::Messages>>) -> Answered<v1::GossipResponse> {
        let messages = |batch: &v1::Messages| batch.messages.len();
        self.answer(request, Method { open: |link| link.gossip(), messages, exempts: |_| true })
    }
}

fn charge_of<T>(request: &Request<T>) -> Result<Arc<Charge>, Error> {
    let charge = request.extensions().get::<Arc<Charge>>().filter(|charge| !charge.ended.is_cancelled());
    charge.cloned().ok_or_else(|| Error::unavailable("the calls of this front have used up their memory"))
}

fn name_of<T>(request: &Request<T>) -> Result<String, Error> {
    let caller = tls::peer_identity(request)?;
    if caller.role != Role::Front {
        return Err(Error::refused(Rule::Identity, format!("this port is for fronts, not for {caller}")));
    }
    let instance = request.metadata().get(INSTANCE).map(|name| Instance::new(name.to_str().unwrap_or_default()));
    let instance = instance.transpose().map_err(|why| Error::refused(Rule::Identity, why))?;
    Ok(Instance::name(&caller.name, instance.as_ref()))
}
