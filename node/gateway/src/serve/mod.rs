//! The port for clients: TLS, and then gRPC, REST or a WebSocket, by the request's headers.

pub mod certificate;
mod drain;
mod graph;
mod grpc;
pub mod json;
mod key;
mod places;
mod rest;
mod sending;
mod unique;
mod websocket;

use std::{
    convert::Infallible,
    net::IpAddr,
    pin::pin,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use axum::body::Body;
use holdfast_ops::{outage::Outage, strangers::Tally};
use hyper::{HeaderMap, Request, Response, body::Incoming, header::CONTENT_TYPE, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Mutex, OwnedSemaphorePermit},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

use self::{
    certificate::Certificate,
    drain::{Counted, OpenCalls},
    places::{Busy, ConnectionPermit, Places},
};
use crate::{gateway::Gateway, methods::Method};

/// For a handshake, for the head of a request, and for its body.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// A connection without a valid token ends after this time, so that strangers cannot keep the places of clients.
const STRANGERS_TIME: Duration = Duration::from_secs(15);
/// A client that has been silent for this long gets a ping. That also keeps proxies from ending its connection.
const PING_AFTER: Duration = Duration::from_secs(30);
/// A client that does not answer a ping in this time is dropped. A frozen screening program would refuse every channel.
const PONG_WITHIN: Duration = Duration::from_secs(20);

/// Serves until the gateway stops, and then until the calls in flight have been answered.
pub async fn serve(gateway: Arc<Gateway>, listener: TcpListener, certificate: Arc<Certificate>, most: usize) {
    let (mut connections, outage) = (JoinSet::new(), Outage::default());
    let calls = OpenCalls::default();
    let places = Places::new(most);
    let mut crowding = Tally::default();
    loop {
        gateway.metrics.connections.set(connections.len() as i64);
        tokio::select! {
            () = gateway.stopping.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((tcp, address)) => {
                    outage.over();
                    let placed = gateway.stopping.run_until_cancelled(find_place(&places, address.ip(), &mut crowding));
                    let Some(place) = placed.await else { break };
                    let closed = place.closed.clone();
                    let serving = connection(gateway.clone(), calls.clone(), place, tcp, certificate.acceptor());
                    connections.spawn(async move { closed.run_until_cancelled(serving).await.unwrap_or(()) });
                }
                Err(error) => {
                    // Most likely out of file descriptors, until connections end.
                    if outage.failed() {
                        tracing::error!(%error, "cannot accept connections");
                    }
                    sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
    drop(listener);
    calls.drain(connections).await;
}

/// Waits while every connection has an open call.
async fn find_place(places: &Places, address: IpAddr, crowding: &mut Tally) -> ConnectionPermit {
    loop {
        let taken = places.take(address);
        if !matches!(taken, Some((_, None))) {
            crowding.add();
            match (crowding.due(Instant::now()), &taken) {
                (Some(_), Some((_, Some(holder)))) => tracing::warn!(
                    ?holder,
                    "closing idle connections to make room: let this client reuse or close its connections"
                ),
                (Some(_), None) => {
                    tracing::warn!("clients wait, because all connections are busy: raise limits.connections")
                }
                _ => {}
            }
        }
        match taken {
            Some((place, _)) => return place,
            None => sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn connection(
    gateway: Arc<Gateway>,
    calls: OpenCalls,
    place: ConnectionPermit,
    tcp: TcpStream,
    acceptor: TlsAcceptor,
) {
    // Without these, the connection only answers later, or stays longer after its client has vanished.
    let _ = tcp.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
    let _ = SockRef::from(&tcp).set_tcp_keepalive(&keepalive);
    let tls = match timeout(READ_WITHIN, acceptor.accept(tcp)).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return tracing::debug!(%error, "a handshake failed"),
        Err(_) => return,
    };
    let client = Arc::new(Connection { gateway: gateway.clone(), calls, place, session: Mutex::default() });
    let service = service_fn(|request| {
        let exchange = Exchange { connection: client.clone(), held: OnceLock::new() };
        async move { Ok::<_, Infallible>(exchange.answer(request).await) }
    });
    let mut http = auto::Builder::new(TokioExecutor::new());
    // The timeout also ends idle connections, and clients keep theirs for up to a few minutes.
    http.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(600)).max_buf_size(64 << 10);
    // Otherwise hyper may copy an answer into its own buffer, where it would count for nobody.
    http.http1().writev(true);
    http.http2().timer(TokioTimer::new()).max_concurrent_streams(4096).max_send_buf_size(32 << 10);
    http.http2().keep_alive_interval(PING_AFTER).keep_alive_timeout(PONG_WITHIN);
    let mut serving = pin!(http.serve_connection_with_upgrades(TokioIo::new(tls), service));
    let is_stranger = async {
        sleep(STRANGERS_TIME).await;
        if client.place.has_token() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        _ = &mut serving => return client.run_session().await,
        () = is_stranger => {}
        () = gateway.stopping.cancelled() => {}
    }
    // Not at once: a call with a token may have begun this very moment.
    serving.as_mut().graceful_shutdown();
    if timeout(Duration::from_secs(2), &mut serving).await.is_err() && client.place.has_token() {
        let _ = serving.await;
    }
}

struct Connection {
    gateway: Arc<Gateway>,
    calls: OpenCalls,
    place: ConnectionPermit,
    /// Set once it has become a WebSocket.
    session: Mutex<Option<websocket::Session>>,
}

impl Connection {
    async fn run_session(&self) {
        let Some(session) = self.session.lock().await.take() else { return };
        let longest = if self.place.has_token() { Duration::MAX } else { STRANGERS_TIME };
        let _ = timeout(longest, session.run()).await;
    }
}

/// One request and its answer.
struct Exchange {
    connection: Arc<Connection>,
    /// Set once the call is admitted.
    held: OnceLock<Arc<Held>>,
}

/// What a call holds until its answer has left: one of its token's open calls, and its connection's place.
struct Held {
    _call: OwnedSemaphorePermit,
    _place: Option<Busy>,
}

impl Exchange {
    async fn answer(self, request: Request<Incoming>) -> Response<Body> {
        if websocket::is_wanted(request.headers()) {
            return websocket::answer(&self, request).await;
        }
        let version = request.version();
        let is_grpc =
            request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let response = if is_grpc { grpc::answer(&self, request).await } else { rest::answer(&self, request).await };
        match self.held.into_inner() {
            Some(held) => sending::until_sent(response, held, version, &self.connection.place.closed),
            None => response,
        }
    }

    async fn admit(&self, method: &'static Method, headers: &HeaderMap) -> Result<Counted, Status> {
        let Connection { gateway, calls, place, .. } = &*self.connection;
        // A token whose call waits for a leader is no stranger's either.
        if !place.has_token()
            && let Ok(token) = gateway.access.token(headers)
        {
            place.show_token(&token.id);
        }
        let busy = place
            .begin_call()
            .inspect_err(|status| gateway.metrics.answered(&method.descriptor, status.code(), None))?;
        let open = (!method.is_subscription()).then(|| calls.open());
        let (admitted, permit) = method.admit(gateway, headers).await?;
        let held = self.held.get_or_init(|| Arc::new(Held { _call: permit, _place: busy })).clone();
        Ok(Counted { admitted, open, held })
    }
}
