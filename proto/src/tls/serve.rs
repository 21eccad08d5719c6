//! The server's side: a stream of connections with authenticated clients.

use std::{
    collections::{HashMap, VecDeque},
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use holdfast_ops::{
    outage::Outage,
    strangers::{Tally, costliest, origin},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::{AbortHandle, JoinSet},
    time,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::transport::{Server, server::Connected};

use super::{
    connect::{PING_EVERY, PING_TIMEOUT, explain},
    credentials::Credentials,
    verify,
};
use crate::{error::Error, identity::Identity, rule::Rule};

/// Accepts connections until the stream is dropped. Pass it to tonic's `serve_with_incoming_shutdown`. Call this on a
/// tokio runtime.
///
/// Handshakes run concurrently, each with a deadline. The log reports at most once a minute how many have failed, and
/// why the last one did. One identity may have 1,024 connections. The stream never yields an error and never ends.
pub fn incoming(listener: TcpListener, credentials: Credentials) -> impl Stream<Item = io::Result<TlsIncoming>> + Send {
    incoming_within(listener, credentials, CONNECTIONS_PER_IDENTITY)
}

pub(super) fn incoming_within(
    listener: TcpListener,
    credentials: Credentials,
    per_identity: usize,
) -> impl Stream<Item = io::Result<TlsIncoming>> + Send {
    let (ready, stream) = mpsc::channel(16);
    tokio::spawn(accept(listener, credentials, Arc::new(Quotas { per_identity, left: Mutex::default() }), ready));
    ReceiverStream::new(stream)
}

/// A tonic server that notices a dead client within seconds.
pub fn server() -> Server {
    Server::builder().http2_keepalive_interval(Some(PING_EVERY)).http2_keepalive_timeout(Some(PING_TIMEOUT))
}

/// The client's identity, in the extensions of each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity(pub Identity);

/// The caller's identity. Fails with rule `identity` if the request did not come through [`incoming`].
pub fn peer_identity<T>(request: &tonic::Request<T>) -> Result<Identity, Error> {
    match request.extensions().get::<PeerIdentity>() {
        Some(PeerIdentity(identity)) => Ok(identity.clone()),
        None => Err(Error::refused(Rule::Identity, "the connection carries no identity")),
    }
}

/// A connection whose client has a certificate of our authority and trust domain.
#[derive(Debug)]
pub struct TlsIncoming {
    stream: TlsStream<TcpStream>,
    peer: PeerIdentity,
    _quota: OwnedSemaphorePermit,
    _place: Option<OwnedSemaphorePermit>,
}

impl TlsIncoming {
    /// Holds a place among a limited number of connections until this one ends.
    pub fn holding(self, place: OwnedSemaphorePermit) -> Self {
        Self { _place: Some(place), ..self }
    }
}

impl Connected for TlsIncoming {
    type ConnectInfo = PeerIdentity;

    fn connect_info(&self) -> PeerIdentity {
        self.peer.clone()
    }
}

const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(5);
/// At this number, each new connection ends an old one, so that silent clients can neither exhaust the memory nor keep
/// others out.
const HANDSHAKES_AT_ONCE: usize = 256;

/// Otherwise a program that never closes its connections would use up the server's file descriptors.
const CONNECTIONS_PER_IDENTITY: usize = 1024;

/// How many more connections each identity may open. Only our authority makes identities, so strangers cannot fill it.
struct Quotas {
    per_identity: usize,
    left: Mutex<HashMap<Identity, Arc<Semaphore>>>,
}

impl Quotas {
    fn take(&self, identity: &Identity) -> Result<OwnedSemaphorePermit, String> {
        let mut left = self.left.lock();
        let quota = left.entry(identity.clone()).or_insert_with(|| Arc::new(Semaphore::new(self.per_identity)));
        let full =
            |_| format!("{identity} has {} connections open: its program must reuse or close them", self.per_identity);
        quota.clone().try_acquire_owned().map_err(full)
    }
}

/// The handshakes in progress, oldest first, with the clients' addresses.
#[derive(Default)]
struct Pending(VecDeque<(IpAddr, AbortHandle)>);

impl Pending {
    /// If there is no room, ends the oldest connection of the origin that has the most.
    fn add(&mut self, address: IpAddr, handshake: AbortHandle) {
        self.0.retain(|(_, handshake)| !handshake.is_finished());
        if self.0.len() >= HANDSHAKES_AT_ONCE
            && let Some(index) = costliest(self.0.iter().enumerate().map(|(index, (origin, _))| (index, *origin)))
            && let Some((origin, handshake)) = self.0.remove(index)
        {
            handshake.abort();
            tracing::debug!(%origin, "too many handshakes at once: ended the oldest from there");
        }
        self.0.push_back((origin(address), handshake));
    }
}

async fn accept(
    listener: TcpListener,
    credentials: Credentials,
    quotas: Arc<Quotas>,
    ready: mpsc::Sender<io::Result<TlsIncoming>>,
) {
    let mut handshakes = JoinSet::new();
    let mut pending = Pending::default();
    let (refusals, outage) = (Arc::new(Mutex::new(Tally::default())), Outage::default());
    loop {
        tokio::select! {
            () = ready.closed() => return,
            Some(_) = handshakes.join_next(), if !handshakes.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((tcp, address)) => {
                    if let Some(lasted) = outage.over() {
                        tracing::info!(seconds = lasted.as_secs(), "accepting connections again");
                    }
                    let (acceptor, ready) = (TlsAcceptor::from(credentials.server_config()), ready.clone());
                    let refusals = refusals.clone();
                    let quotas = quotas.clone();
                    let handshake = handshakes.spawn(async move {
                        let why = match time::timeout(HANDSHAKE_DEADLINE, shake_hands(tcp, acceptor, &quotas)).await {
                            // If the server is shutting down, this drops the connection.
                            Ok(Ok(connection)) => return drop(ready.send(Ok(connection)).await),
                            Ok(Err(why)) => why,
                            Err(_) => "the handshake took too long".into(),
                        };
                        let mut refusals = refusals.lock();
                        refusals.add();
                        match refusals.due(Instant::now()) {
                            Some(count) => tracing::warn!(%address, why, count, "refused connections; this was the last one"),
                            None => tracing::debug!(%address, why, "refused a connection"),
                        }
                    });
                    pending.add(address.ip(), handshake);
                }
                Err(error) => {
                    // Most likely out of file descriptors, until connections end.
                    if outage.failed() {
                        tracing::error!(%error, "cannot accept connections");
                    }
                    time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

async fn shake_hands(tcp: TcpStream, acceptor: TlsAcceptor, quotas: &Quotas) -> Result<TlsIncoming, String> {
    tcp.set_nodelay(true).map_err(|e| e.to_string())?;
    let stream = acceptor.accept(tcp).await.map_err(|e| explain(&e).to_string())?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).ok_or("no client certificate")?;
    let peer = PeerIdentity(verify::identity_of(leaf).map_err(|e| e.to_string())?);
    Ok(TlsIncoming { stream, _quota: quotas.take(&peer.0)?, peer, _place: None })
}

impl AsyncRead for TlsIncoming {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsIncoming {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
