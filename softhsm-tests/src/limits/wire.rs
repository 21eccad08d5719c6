//! The way from our node to its peer: a proxy that delays all data, and can stall or break after any piece of it.
//!
//! The messages are encrypted, so the wire counts what each read returns. That is one message, or a few that left together.

use std::{
    io,
    net::Ipv4Addr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Result;
use holdfast_local::{Probe, ports::Port, wait::wait_for};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep_until,
};

/// After this long without data, both sides have probably said all that they can. No verdict depends on it.
const QUIET: Duration = Duration::from_millis(700);

pub struct Wire {
    port: Port,
    state: Arc<watch::Sender<State>>,
    _listener: JoinSet<()>,
}

#[derive(Clone, Copy)]
struct State {
    /// How many more pieces pass before the wire stalls.
    passing: usize,
    is_broken: bool,
    connections: usize,
    last_read: Instant,
}

impl Wire {
    /// `delay` applies to each direction.
    pub async fn to(server: u16, delay: Duration) -> Result<Self> {
        let port = Port::lease()?;
        let listener = TcpListener::bind(port.address()).await?;
        let open = State { passing: usize::MAX, is_broken: false, connections: 0, last_read: Instant::now() };
        let (state, mut tasks) = (Arc::new(watch::Sender::new(open)), JoinSet::new());
        tasks.spawn(listen(listener, server, delay, Arc::clone(&state)));
        Ok(Self { port, state, _listener: tasks })
    }

    pub fn address(&self) -> String {
        self.port.address().to_string()
    }

    /// How many connections it has carried.
    pub fn connections(&self) -> usize {
        self.state.borrow().connections
    }

    /// Delivers this many more pieces, and keeps the rest until [`Self::mend`].
    pub fn stall_after(&self, pieces: usize) {
        self.state.send_modify(|state| state.passing = pieces);
    }

    /// Ends all connections, loses what they carry, and refuses new ones until [`Self::mend`].
    pub fn cut(&self) {
        self.state.send_modify(|state| state.is_broken = true);
    }

    pub fn mend(&self) {
        self.state.send_modify(|state| (state.passing, state.is_broken) = (usize::MAX, false));
    }

    pub async fn falls_quiet(&self) -> Result<()> {
        let began = Instant::now();
        wait_for("both sides to stop sending", Duration::from_secs(120), async || {
            let quiet = self.state.borrow().last_read.max(began).elapsed();
            Ok(Probe::when(quiet >= QUIET, (), || format!("data {quiet:?} ago")))
        })
        .await
    }
}

async fn listen(listener: TcpListener, server: u16, delay: Duration, state: Arc<watch::Sender<State>>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        if !state.borrow().is_broken {
            connections.spawn(relay(client, server, delay, Arc::clone(&state)));
        }
    }
}

async fn relay(client: TcpStream, server: u16, delay: Duration, state: Arc<watch::Sender<State>>) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    state.send_modify(|state| state.connections += 1);
    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
    let mut changes = state.subscribe();
    tokio::select! {
        ended = carry(from_client, to_server, delay, &state) => ended,
        ended = carry(from_server, to_client, delay, &state) => ended,
        _ = changes.wait_for(|state| state.is_broken) => Ok(()),
    }
}

/// Returns when the sender has closed its connection, and all its data has arrived.
async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    state: &watch::Sender<State>,
) -> io::Result<()> {
    let (under_way, mut arriving) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            state.send_modify(|state| state.last_read = Instant::now());
            // An error means that the receiver has gone, which ends the connection anyway.
            let _ = under_way.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
        Ok(())
    };
    let write = async {
        let mut changes = state.subscribe();
        while let Some((due, piece)) = arriving.recv().await {
            sleep_until(due.into()).await;
            changes.wait_for(|state| state.passing > 0).await.map(drop).map_err(io::Error::other)?;
            state.send_modify(|state| state.passing = state.passing.saturating_sub(1));
            to.write_all(&piece).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}
