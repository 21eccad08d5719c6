//! The socket of a session: TCP, or a unix socket.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use holdfast_ops::connect;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_util::either::Either;

use crate::config::PgServer;

const TCP_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) type Socket = Either<TcpStream, UnixStream>;

/// Connects to one `address` of the server or, without one, to its unix socket.
pub(crate) async fn open(server: &PgServer, address: Option<SocketAddr>) -> io::Result<Socket> {
    let Some(address) = address else {
        let path = Path::new(&server.host).join(format!(".s.PGSQL.{}", server.port));
        return Ok(Either::Right(UnixStream::connect(path).await?));
    };
    let tcp = timeout(TCP_TIMEOUT, connect::any(&[address])).await??;
    // With these, the kernel notices a machine that has vanished within five seconds.
    let second = Duration::from_secs(1);
    let options = SockRef::from(&tcp);
    options.set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second).with_retries(3))?;
    #[cfg(target_os = "linux")]
    options.set_tcp_user_timeout(Some(5 * second))?;
    Ok(Either::Left(tcp))
}
