//! Notices a connection that has stalled, although new connections to its server work.
//!
//! A proxy that sticks still acknowledges our packets, so the kernel sees nothing wrong. A short deadline would end
//! statements that are only slow. So when an answer is late, we ask the server over a new connection what the session
//! is doing. If it is gone, or waits for us while we wait for it, the connection has stalled.
//!
//! An answer is complete with the server's `ReadyForQuery`. To see that message, we watch the stream inside TLS.

mod framing;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use holdfast_ops::tick;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::types::Type;

use self::framing::Framing;
use crate::session::{Failure, Purpose, Session};

/// An answer is late after this time. It is longer than a standby's regular wait for the leader's lock.
const LATE: Duration = Duration::from_secs(4);
/// The server also waits for us while a large request is on its way, so that gets the time for 100 kB a second.
const PER_BYTE: Duration = Duration::from_micros(10);
/// The server may have sent its answer just before we asked.
const IN_TRANSIT: Duration = Duration::from_secs(1);
/// The server answers each `Sync` and each `Query` with one `ReadyForQuery`. `COPY FROM` would break that rule.
const END_OF_REQUEST: &[u8] = b"SQ";
const END_OF_ANSWER: &[u8] = b"Z";

/// It acts as the login, because another role cannot see what the login's sessions wait for.
pub(crate) const CHECK: Purpose = Purpose {
    name: "check",
    settings: "-c statement_timeout=10000 -c jit=off -c role=none -c default_transaction_read_only=on",
    reads_standby: true,
};

/// Returns when the connection to the server's process `pid` has stalled. `connect` opens another one to that server.
pub(crate) async fn stalled<F>(traffic: Traffic, pid: i32, connect: impl Fn() -> F)
where
    F: Future<Output = Result<Session, Failure>>,
{
    loop {
        let (reads, due) = traffic.awaited();
        match due {
            None => tick::next(LATE).await,
            Some(due) if Instant::now() < due => sleep_until(due.min(Instant::now() + LATE)).await,
            // Boxed, because few answers are late, and a connection attempt is a large future.
            Some(_) => match timeout(LATE, Box::pin(is_working(connect(), pid))).await {
                Ok(Ok(false)) => {
                    sleep(IN_TRANSIT).await;
                    if matches!(traffic.awaited(), (now, Some(_)) if now == reads) {
                        return;
                    }
                }
                // If the server answers nobody, a new session would not help.
                _ => sleep(LATE).await,
            },
        }
    }
}

async fn is_working(connecting: impl Future<Output = Result<Session, Failure>>, pid: i32) -> Result<bool, Failure> {
    // A load balancer may send this connection to a standby, which does not know the primary's processes.
    let sql = "SELECT pg_is_in_recovery()
        OR EXISTS (SELECT FROM pg_stat_activity WHERE pid = $1 AND wait_event_type IS DISTINCT FROM 'Client')";
    let session = connecting.await?;
    Ok(session.client.query_typed_one(sql, &[(&pid, Type::INT4)]).await?.try_get(0)?)
}

/// What has passed through one socket. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Traffic(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    reads: u64,
    /// How many requests still lack the end of their answer.
    unanswered: u64,
    /// When the next bytes are late, if we expect some.
    due: Option<Instant>,
    /// The driver stops reading while its caller does not take the rows. Silence then says nothing.
    is_reading: bool,
}

impl Traffic {
    pub(crate) fn watch<S>(&self, socket: S) -> Watched<S> {
        Watched { socket, traffic: self.clone(), sent: Framing::of_client(), received: Framing::default() }
    }

    /// The number of reads so far and, if the driver waits for an answer, when that is late.
    fn awaited(&self) -> (u64, Option<Instant>) {
        let state = self.state();
        (state.reads, if state.is_reading { state.due } else { None })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Starts TLS, and watches the stream inside it.
pub(crate) struct WatchedTls<T>(pub T, pub Traffic);

impl<S: 'static, T: TlsConnect<S, Future: Send> + 'static> TlsConnect<S> for WatchedTls<T> {
    type Stream = Watched<T::Stream>;
    type Error = T::Error;
    type Future = BoxFuture<'static, Result<Self::Stream, T::Error>>;

    fn connect(self, socket: S) -> Self::Future {
        let Self(tls, traffic) = self;
        tls.connect(socket).map_ok(move |stream| traffic.watch(stream)).boxed()
    }
}

/// A socket that records its [`Traffic`].
pub(crate) struct Watched<S> {
    socket: S,
    traffic: Traffic,
    sent: Framing,
    received: Framing,
}

impl<S: TlsStream + Unpin> TlsStream for Watched<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.socket.channel_binding()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(cx, buf);
        let answers = self.received.count(&buf.filled()[filled..], END_OF_ANSWER);
        let mut state = self.traffic.state();
        state.is_reading = read.is_pending();
        if read.is_ready() {
            state.reads += 1;
            state.unanswered = state.unanswered.saturating_sub(answers);
            state.due = if state.unanswered > 0 { state.due.max(Some(Instant::now() + LATE)) } else { None };
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, buf))?;
        let transfer = PER_BYTE * u32::try_from(written).unwrap_or(u32::MAX);
        let requests = self.sent.count(&buf[..written], END_OF_REQUEST);
        let mut state = self.traffic.state();
        state.unanswered += requests;
        *state.due.get_or_insert_with(|| Instant::now() + LATE) += transfer;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl<S> Drop for Watched<S> {
    fn drop(&mut self) {
        self.traffic.state().is_reading = false;
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;
    use crate::server::{Proxy, Server};

    #[tokio::test]
    async fn p10_a_session_that_stalls_in_the_middle_of_an_answer_ends() {
        let server = Server::quick().await;
        let proxy = Proxy::to(server.port).await;
        let purpose = Purpose { name: "test", settings: "", reads_standby: false };
        let direct = Session::connect(&server.config(), purpose).await.unwrap();
        let session = Session::connect(&proxy.config(&server), purpose).await.unwrap();
        direct.client.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
        let sql = "DO $$ BEGIN RAISE WARNING 'the first half'; PERFORM pg_advisory_lock(1); END $$";
        let stall = async {
            while !session.warned() {
                sleep(Duration::from_millis(10)).await;
            }
            proxy.stall_all();
            direct.client.batch_execute("SELECT pg_advisory_unlock(1)").await.unwrap();
        };
        let both = futures::future::join(session.client.batch_execute(sql), stall);
        let (answer, ()) = timeout(Duration::from_secs(30), both).await.unwrap();
        assert!(matches!(answer.map_err(Failure::from), Err(Failure::Away(_))));
    }

    #[tokio::test]
    async fn a_stalled_session_ends_and_a_slow_or_idle_one_does_not() {
        let server = Server::quick().await;
        let proxy = Proxy::to(server.port).await;
        let config = proxy.config(&server);
        let purpose = Purpose { name: "test", settings: "", reads_standby: false };
        let connect = async || Session::connect(&config, purpose).await.unwrap();
        let waiting = connect().await;
        let gone = connect().await;
        let pid: i32 = gone.client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
        proxy.stall_all();
        let slow = connect().await;
        let idle = connect().await;
        idle.client.execute("SELECT pg_terminate_backend($1)", &[&pid]).await.unwrap();

        let ends = async |session: &Session| {
            let answer = timeout(Duration::from_secs(30), session.client.batch_execute("SELECT")).await.unwrap();
            assert!(matches!(answer.map_err(Failure::from), Err(Failure::Away(_))));
        };
        let long = format!("SELECT pg_sleep({})", (LATE + 2 * IN_TRANSIT).as_secs());
        let ((), (), answer) = tokio::join!(ends(&waiting), ends(&gone), slow.client.batch_execute(&long));
        answer.unwrap();
        idle.client.batch_execute("SELECT").await.unwrap();
    }
}
