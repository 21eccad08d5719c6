//! Opens TCP connections, so that neither a dead name server nor a dead address keeps a program from a live server.
//!
//! A [lookup] has its own deadline, and falls back on the last good answer. The addresses are then [tried side by
//! side](race), as in RFC 8305. That step has no deadline here, because each caller sets one that covers its handshake too.

mod resolver;

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::sleep};
use tonic::transport::Uri;

pub use self::resolver::{LOOKUP_TIMEOUT, Resolver};

/// How long an address has to itself before the next is tried too.
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to a `host:port` of the configuration.
pub async fn tcp(address: &str) -> io::Result<TcpStream> {
    any(&lookup(address).await?).await
}

/// Connects to the host of a URL, for a client of hyper or tonic.
pub async fn http(url: Uri) -> io::Result<TokioIo<TcpStream>> {
    let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
    tcp(&format!("{}:{port}", url.host().unwrap_or_default())).await.map(TokioIo::new)
}

/// Resolves a `host:port` of the configuration. Names that strangers choose need a [`Resolver`] of their own, or they
/// could displace these.
pub async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    static CONFIGURED: Resolver = Resolver::system();
    CONFIGURED.lookup(address).await
}

/// Connects to the first of these addresses that accepts.
pub async fn any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let tcp = race(addresses, TcpStream::connect).await?;
    tcp.set_nodelay(true)?;
    Ok(tcp)
}

/// Starts an attempt for one address after the other, without giving up the earlier ones. Returns the first success, or
/// the last failure.
pub async fn race<T, E, F>(addresses: &[SocketAddr], attempt: impl Fn(SocketAddr) -> F) -> Result<T, E>
where
    E: From<io::Error>,
    F: Future<Output = Result<T, E>>,
{
    let mut untried = interleave(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::other("the name has no address").into();
    loop {
        attempts.extend(untried.next().map(&attempt));
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            },
            () = sleep(HEAD_START), if !untried.as_slice().is_empty() => {}
        }
    }
}

/// Alternates between IPv4 and IPv6, because all addresses of one version often fail together.
fn interleave(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let mut ranked = Vec::new();
    for address in addresses {
        let count = &mut counts[usize::from(address.is_ipv6())];
        ranked.push((*count, *address));
        *count += 1;
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use tokio::{
        net::{TcpListener, TcpSocket},
        time::{Instant, timeout},
    };

    use super::*;

    fn bound() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_or_refuses_does_not_hide_the_next() {
        // Linux drops the packets for a listener whose queue is full.
        let dead = bound().listen(0).unwrap();
        let mut queued = Vec::new();
        while let Ok(tcp) = timeout(HEAD_START, TcpStream::connect(dead.local_addr().unwrap())).await {
            queued.push(tcp.unwrap());
        }
        let refusing = bound();
        let live = bound().listen(8).unwrap();
        let addresses = [dead.local_addr(), refusing.local_addr(), live.local_addr()].map(Result::unwrap);
        let tcp = timeout(Duration::from_secs(10), any(&addresses)).await.unwrap().unwrap();
        assert_eq!(tcp.peer_addr().unwrap(), addresses[2]);
        assert_eq!(any(&addresses[1..2]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_attempt_goes_on_while_later_ones_fail() {
        let addresses = ["127.0.0.1:1", "127.0.0.1:2"].map(|text| text.parse().unwrap());
        let attempt = |address: SocketAddr| async move {
            if address.port() == 2 {
                return Err(io::Error::other("refused"));
            }
            sleep(HEAD_START * 8).await;
            Ok(address.port())
        };
        let began = Instant::now();
        assert_eq!(race(&addresses, attempt).await.unwrap(), 1);
        assert!(began.elapsed() < HEAD_START * 9);
    }

    #[test]
    fn the_ip_versions_take_turns() {
        let addresses = ["[::1]:1", "[::1]:2", "[::1]:3", "127.0.0.1:4"].map(|text| text.parse().unwrap());
        assert_eq!(interleave(&addresses).iter().map(SocketAddr::port).collect::<Vec<_>>(), [1, 4, 2, 3]);
    }

    #[tokio::test]
    async fn a_url_is_reached_by_its_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let tcp = http(format!("https://localhost:{port}/hook").parse().unwrap()).await.unwrap();
        assert_eq!(tcp.inner().peer_addr().unwrap().port(), port);
    }
}
