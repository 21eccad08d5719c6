//! The port for clients: TLS, and then gRPC, REST or a WebSocket, by the request's headers.

pub mod certificate;
mod drain;
mod graph;
mod grpc;
pub mod json;
mod rest;
mod unique;
mod websocket;

use std::{
    convert::Infallible,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::body::Body;
use holdfast_ops::outage::Outage;
use hyper::{HeaderMap, Request, Response, body::Incoming, header::CONTENT_TYPE, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

use self::{
    certificate::Certificate,
    drain::{Counted, OpenCalls},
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
    loop {
        gateway.metrics.connections.set(connections.len() as i64);
        tokio::select! {
            () = gateway.stopping.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < most => match accepted {
                Ok((tcp, _)) => {
                    outage.over();
                    connections.spawn(connection(gateway.clone(), calls.clone(), tcp, certificate.acceptor()));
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

async fn connection(gateway: Arc<Gateway>, calls: OpenCalls, tcp: TcpStream, acceptor: TlsAcceptor) {
    // Without these, the connection only answers later, or stays longer after its client has vanished.
    let _ = tcp.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
    let _ = SockRef::from(&tcp).set_tcp_keepalive(&keepalive);
    let tls = match timeout(READ_WITHIN, acceptor.accept(tcp)).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return tracing::debug!(%error, "a handshake failed"),
        Err(_) => return,
    };
    let client = Arc::new(Connection {
        gateway: gateway.clone(),
        calls,
        has_token: AtomicBool::new(false),
        session: Mutex::default(),
    });
    let service = service_fn(|request| {
        let client = client.clone();
        async move { Ok::<_, Infallible>(client.answer(request).await) }
    });
    let mut http = auto::Builder::new(TokioExecutor::new());
    // The timeout also ends idle connections, and clients keep theirs for up to a few minutes.
    http.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(600)).max_buf_size(64 << 10);
    http.http2().timer(TokioTimer::new()).max_concurrent_streams(4096).max_send_buf_size(32 << 10);
    http.http2().keep_alive_interval(PING_AFTER).keep_alive_timeout(PONG_WITHIN);
    let mut serving = pin!(http.serve_connection_with_upgrades(TokioIo::new(tls), service));
    let is_stranger = async {
        sleep(STRANGERS_TIME).await;
        if client.has_token.load(Ordering::Relaxed) {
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
    if timeout(Duration::from_secs(2), &mut serving).await.is_err() && client.has_token.load(Ordering::Relaxed) {
        let _ = serving.await;
    }
}

struct Connection {
    gateway: Arc<Gateway>,
    calls: OpenCalls,
    has_token: AtomicBool,
    /// Set once it has become a WebSocket.
    session: Mutex<Option<websocket::Session>>,
}

impl Connection {
    async fn answer(&self, request: Request<Incoming>) -> Response<Body> {
        if websocket::is_wanted(request.headers()) {
            return websocket::answer(self, request).await;
        }
        let is_grpc =
            request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc { grpc::answer(self, request).await } else { rest::answer(self, request).await }
    }

    async fn run_session(&self) {
        let Some(session) = self.session.lock().await.take() else { return };
        let longest = if self.has_token.load(Ordering::Relaxed) { Duration::MAX } else { STRANGERS_TIME };
        let _ = timeout(longest, session.run()).await;
    }

    async fn admit(&self, method: &'static Method, headers: &HeaderMap) -> Result<Counted, Status> {
        // A token whose call waits for a leader is no stranger's either.
        if !self.has_token.load(Ordering::Relaxed) && self.gateway.access.token(headers).is_ok() {
            self.has_token.store(true, Ordering::Relaxed);
        }
        let open = (!method.is_subscription()).then(|| self.calls.open());
        Ok(Counted { admitted: method.admit(&self.gateway, headers).await?, open })
    }
}
