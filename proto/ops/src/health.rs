//! The listener on which every program answers health checks and serves metrics. Each program brings its own routes.
//!
//! Its clients need no certificate, and a monitor may leave its connections open. They must not use up the file
//! descriptors that payments need. So there are only a few connections at a time, and each carries one request.

use std::{collections::VecDeque, io, time::Duration};

use axum::{Router, http::StatusCode};
use hyper::server::conn::http1;
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio::{
    net::{TcpListener, TcpStream},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{outage::Outage, progress};

const MAX_CONNECTIONS: usize = 16;
/// A connection is closed after this time, whether its client is slow to ask or slow to read.
const MAX_AGE: Duration = Duration::from_secs(30);
/// When all places are taken, the oldest connection makes room for a new one once it has reached this age.
const MIN_AGE: Duration = Duration::from_millis(500);

/// Serves `router` over plain HTTP until `shutdown` completes, and then closes all connections.
pub async fn serve(listener: TcpListener, router: Router, shutdown: impl Future<Output = ()>) -> io::Result<()> {
    // Registers the listener with this runtime, because it may have been bound on another one.
    let listener = TcpListener::from_std(listener.into_std()?)?;
    let accepting = async {
        let mut connections = Connections::default();
        let outage = Outage::default();
        loop {
            match listener.accept().await {
                Ok((tcp, _)) => connections.spawn(answer(tcp, router.clone())).await,
                Err(error) => {
                    if outage.failed() {
                        tracing::error!(%error, "cannot accept health checks");
                    }
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    };
    tokio::select! {
        never = accepting => never,
        () = shutdown => Ok(()),
    }
}

/// The answer to `/livez`. It fails only for a hang, because a restart mends no outage of another part.
pub async fn livez() -> (StatusCode, String) {
    match progress::hang() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(hang) => (StatusCode::SERVICE_UNAVAILABLE, format!("{hang}\n")),
    }
}

async fn answer(tcp: TcpStream, router: Router) {
    let service = TowerToHyperService::new(router);
    let serving = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(tcp), service);
    // A failure concerns only this client.
    let _ = timeout(MAX_AGE, serving).await;
}

#[derive(Default)]
struct Connections {
    tasks: JoinSet<()>,
    oldest_first: VecDeque<(Instant, AbortHandle)>,
}

impl Connections {
    async fn spawn(&mut self, connection: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|(_, task)| !task.is_finished());
        if self.tasks.len() >= MAX_CONNECTIONS
            && let Some((since, oldest)) = self.oldest_first.front()
            && timeout_at(*since + MIN_AGE, self.tasks.join_next()).await.is_err()
        {
            oldest.abort();
            self.tasks.join_next().await;
        }
        self.oldest_first.push_back((Instant::now(), self.tasks.spawn(connection)));
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, net::SocketAddr};

    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn start() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Router::new().route("/livez", get(async || "ok\n")), pending()));
        address
    }

    async fn read_until_closed(tcp: &mut TcpStream) -> String {
        let mut text = String::new();
        timeout(MAX_AGE / 2, tcp.read_to_string(&mut text)).await.expect("it is still open").unwrap();
        text
    }

    async fn check(address: SocketAddr) {
        let mut tcp = TcpStream::connect(address).await.unwrap();
        tcp.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        assert!(read_until_closed(&mut tcp).await.starts_with("HTTP/1.1 200 "));
    }

    #[tokio::test]
    async fn silent_connections_are_capped_and_keep_no_check_out() {
        let address = start().await;
        let mut silent = Vec::new();
        for _ in 0..2 * MAX_CONNECTIONS {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        check(address).await;
        for tcp in &mut silent[..=MAX_CONNECTIONS] {
            assert_eq!(read_until_closed(tcp).await, "");
        }
    }

    #[tokio::test]
    async fn a_silent_connection_times_out() {
        let address = start().await;
        let mut silent = TcpStream::connect(address).await.unwrap();
        // Connections are accepted in order, so the silent one has its deadline after this.
        check(address).await;
        tokio::time::pause();
        tokio::time::advance(MAX_AGE).await;
        tokio::time::resume();
        assert_eq!(read_until_closed(&mut silent).await, "");
    }
}
