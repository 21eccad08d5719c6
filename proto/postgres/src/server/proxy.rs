//! A TCP proxy in front of a server that can delay, cut or stall a connection at the worst moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::Server;
use crate::{PgConfig, PgServer};

pub struct Proxy {
    port: u16,
    cut_next_answer: Arc<AtomicBool>,
    is_narrow: Arc<AtomicBool>,
    cut: watch::Sender<Cut>,
    connect_delay: watch::Sender<Duration>,
}

#[derive(Clone, Copy, PartialEq)]
enum Cut {
    Close,
    Stall,
}

impl Proxy {
    pub async fn to(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let cut_next_answer = Arc::new(AtomicBool::new(false));
        let (cut, was_cut) = watch::channel(Cut::Close);
        let is_narrow = Arc::new(AtomicBool::new(false));
        let narrow = is_narrow.clone();
        let flag = cut_next_answer.clone();
        let (connect_delay, delay) = watch::channel(Duration::ZERO);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let delay = *delay.borrow();
                let (flag, narrow, was_cut) = (flag.clone(), narrow.clone(), was_cut.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    if let Ok(server) = TcpStream::connect(("127.0.0.1", server)).await {
                        relay(client, server, flag, narrow, was_cut).await;
                    }
                });
            }
        });
        Self { port, cut_next_answer, is_narrow, cut, connect_delay }
    }

    /// The configuration to reach `server` through this proxy.
    pub fn config(&self, server: &Server) -> PgConfig {
        PgConfig { servers: vec![PgServer { host: "127.0.0.1".into(), port: self.port }], ..server.config() }
    }

    /// Drops the server's next answer, and closes its connection.
    pub fn cut_next_answer(&self) {
        self.cut_next_answer.store(true, Ordering::SeqCst);
    }

    pub fn has_cut(&self) -> bool {
        !self.cut_next_answer.load(Ordering::SeqCst)
    }

    /// From now on, each connection stalls at its first large request, as on a path with a wrong MTU.
    pub fn drop_large_requests(&self) {
        self.is_narrow.store(true, Ordering::SeqCst);
    }

    /// From now on, each new connection takes this long to reach the server. Open ones stay fast.
    pub fn delay_connections(&self, delay: Duration) {
        self.connect_delay.send_replace(delay);
    }

    /// Closes all connections. New ones work.
    pub fn cut_all(&self) {
        self.cut.send_replace(Cut::Close);
    }

    /// Keeps all connections open, but passes no answer on. New ones work.
    pub fn stall_all(&self) {
        self.cut.send_replace(Cut::Stall);
    }
}

async fn relay(
    client: TcpStream,
    server: TcpStream,
    cut: Arc<AtomicBool>,
    is_narrow: Arc<AtomicBool>,
    mut cut_all: watch::Receiver<Cut>,
) {
    cut_all.mark_unchanged();
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let asking = tokio::spawn(async move {
        let mut buffer = vec![0; 65536];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            if length > 1500 && is_narrow.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            if to_server.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
    });
    let mut buffer = vec![0; 65536];
    loop {
        let length = tokio::select! {
            read = from_server.read(&mut buffer) => match read {
                Ok(length @ 1..) => length,
                _ => break,
            },
            _ = cut_all.changed() => {
                let _ = cut_all.wait_for(|cut| *cut == Cut::Close).await;
                break;
            }
        };
        if cut.swap(false, Ordering::SeqCst) || to_client.write_all(&buffer[..length]).await.is_err() {
            break;
        }
    }
    asking.abort();
}
