//! One connection to a server: its settings, and what its failures mean.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, poll_fn};
use holdfast_ops::connect;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::{AbortHandle, JoinSet};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Connection, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::certificate;
use crate::config::{PgConfig, PgServer};
use crate::login;
use crate::socket::{self, Socket};
use crate::stall::{self, Traffic, WatchedTls};

/// The purpose of a session. It decides the session's timeouts, and which servers are good enough.
#[derive(Clone, Copy, Debug)]
pub struct Purpose {
    /// The session's `application_name` is `holdfast-` and this name.
    pub name: &'static str,
    /// Options for the server's command line, such as `-c jit=off`.
    pub settings: &'static str,
    /// Whether a hot standby is good enough if there is no primary. The settings must then make the session read-only.
    pub reads_standby: bool,
}

impl Purpose {
    /// The first statement of a session. It returns
    ///
    /// 1. the timeline of a primary, and null on a standby. Aurora has no timelines, and fails when asked for its log. Its
    ///    storage takes only one writer.
    /// 2. whether the session's settings have reached the server.
    /// 3. the id of the server's process for this session.
    ///
    /// It also raises a `synchronous_commit` that can lose commits, and fixes it, so that no reload can lower it.
    fn first_statement(self) -> String {
        let is_primary = match self.reads_standby {
            // Here the setting says nothing: these sessions are always read-only.
            true => "NOT pg_is_in_recovery()",
            false => "current_setting('transaction_read_only') = 'off'",
        };
        format!(
            "SELECT CASE WHEN NOT ({is_primary}) THEN NULL
                     WHEN to_regproc('aurora_version') IS NOT NULL THEN 1
                     ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END,
                 current_setting('{DIRECT}', true) IS NOT DISTINCT FROM 'on',
                 pg_backend_pid(),
                 set_config('synchronous_commit', CASE WHEN level IN ('off', 'local') THEN 'on' ELSE level END, false)
             FROM current_setting('synchronous_commit') AS level"
        )
    }
}

/// A setting that does nothing. A pooler loses it together with the session's timeouts.
const DIRECT: &str = "holdfast.direct";
const POOLER: &str = "a connection pooler such as PgBouncer is in between, which would lose the session's timeouts and \
                      locks: connect to Postgres itself";

/// How many connections of this process have stalled.
static STALLS: AtomicU64 = AtomicU64::new(0);

/// A connection and its tasks. Dropping it closes the connection.
pub struct Session {
    pub client: Client,
    /// Absent if the server does not accept writes.
    pub timeline: Option<i64>,
    /// The `system_identifier`, which a primary shares with its standbys. Absent if the login may not read it.
    pub cluster: Option<i64>,
    driver: AbortHandle,
    tasks: JoinSet<()>,
    warned: Arc<AtomicBool>,
    notifications: Arc<Mutex<Vec<String>>>,
    earlier_stalls: u64,
}

impl Session {
    /// Connects to one server. It must accept writes, unless a standby is good enough.
    // Boxed, or each crate that connects would compile the login and TLS again.
    #[inline(never)]
    pub(crate) fn connect_to<'a>(
        server: &'a PgServer,
        config: &'a PgConfig,
        purpose: Purpose,
    ) -> BoxFuture<'a, Result<Self, Failure>> {
        Box::pin(Self::try_addresses(server, config, purpose))
    }

    async fn try_addresses(server: &PgServer, config: &PgConfig, purpose: Purpose) -> Result<Self, Failure> {
        let login = Login::new(server, config, purpose)?;
        let attempt = |address| Self::watched(&login, config, address);
        let connected = match server.is_socket() {
            true => attempt(None).await,
            false => match connect::lookup(&server.address()).await {
                Ok(addresses) => connect::race(&addresses, |address| attempt(Some(address))).await,
                Err(error) => Err(error.into()),
            },
        };
        connected.map_err(|failure| failure.at(server))
    }

    /// Opens a session that ends when its connection stalls.
    async fn watched(login: &Login, config: &PgConfig, address: Option<SocketAddr>) -> Result<Self, Failure> {
        let traffic = Traffic::default();
        let (mut session, pid) = Self::log_in(login, address, &traffic).await?;
        let (server, config, name) = (login.server.clone(), config.clone(), login.purpose.name);
        session.end_after(async move {
            let connect = || async {
                let login = Login::new(&server, &config, stall::CHECK)?;
                Ok(Self::log_in(&login, address, &Traffic::default()).await?.0)
            };
            stall::stalled(traffic, pid, connect).await;
            STALLS.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%server, session = name, "closing a stalled connection to Postgres: check the proxies before it");
        });
        Ok(session)
    }

    /// Returns the session, and the id of its process on the server.
    async fn log_in(login: &Login, address: Option<SocketAddr>, traffic: &Traffic) -> Result<(Self, i32), Failure> {
        let Login { server, purpose, pg, tls } = login;
        let connecting = async {
            let socket = socket::open(server, address).await?;
            let mut session = match tls.clone() {
                None => {
                    let (client, connection) = pg.connect_raw(traffic.watch(socket), NoTls).await?;
                    Self::start(client, connection)
                }
                Some(mut tls) => {
                    let Ok(tls) = MakeTlsConnect::<Socket>::make_tls_connect(&mut tls, &server.host);
                    let (client, connection) = pg.connect_raw(socket, WatchedTls(tls, traffic.clone())).await?;
                    Self::start(client, connection)
                }
            };
            let first = purpose.first_statement();
            let (row, cluster) =
                tokio::join!(biased; session.client.query_typed_one(&first, &[]), cluster_of(&session.client));
            let row = row?;
            if !row.try_get::<_, bool>(1)? {
                return Err(Failure::Away(POOLER.into()));
            }
            session.timeline = row.try_get(0)?;
            session.cluster = cluster?;
            // Warnings about the connection are not about a commit.
            session.warned.store(false, Ordering::Release);
            match session.timeline {
                None if !purpose.reads_standby => {
                    Err(Failure::Away("the server is a standby, or set to read-only".into()))
                }
                _ => Ok((session, row.try_get(2)?)),
            }
        };
        tokio::time::timeout(Duration::from_secs(10), connecting)
            .await
            .unwrap_or_else(|_| Err(Failure::Away("no answer to a connection attempt in 10 s".into())))
    }

    fn start<S, T>(client: Client, mut connection: Connection<S, T>) -> Self
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let warned = Arc::new(AtomicBool::new(false));
        let flag = warned.clone();
        let notifications = Arc::new(Mutex::new(Vec::new()));
        let inbox = notifications.clone();
        let mut tasks = JoinSet::new();
        let driver = tasks.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notification(notification) = &message {
                    inbox.lock().push(notification.payload().to_owned());
                } else if let AsyncMessage::Notice(notice) = message {
                    // `severity` is in the server's language.
                    if notice.parsed_severity() == Some(Severity::Warning) {
                        flag.store(true, Ordering::Release);
                        tracing::warn!("Postgres warns: {}", notice.message());
                    } else {
                        tracing::debug!("Postgres says: {}", notice.message());
                    }
                }
            }
        });
        Self {
            client,
            timeline: None,
            cluster: None,
            driver,
            tasks,
            warned,
            notifications,
            earlier_stalls: STALLS.load(Ordering::Relaxed),
        }
    }

    /// Closes the connection when `event` has happened.
    pub(crate) fn end_after(&mut self, event: impl Future<Output = ()> + Send + 'static) {
        let driver = self.driver.clone();
        self.tasks.spawn(async move {
            event.await;
            driver.abort();
        });
    }

    /// Whether the connection has ended, or another one has stalled since it began. A proxy usually sticks for all its
    /// connections, and a payment that uses several would wait for one after the other.
    pub fn is_doubtful(&self) -> bool {
        self.client.is_closed() || self.earlier_stalls != STALLS.load(Ordering::Relaxed)
    }

    /// The payloads that have arrived since the last call, on the channels that this session has named in `LISTEN`.
    pub fn take_notifications(&self) -> Vec<String> {
        std::mem::take(&mut self.notifications.lock())
    }

    /// Whether the server has sent a warning, perhaps that a commit did not wait for its synchronous standby. A warning arrives
    /// before the end of its statement.
    pub fn warned(&self) -> bool {
        self.warned.load(Ordering::Acquire)
    }
}

/// This is a statement of its own, because a function that the login may not call fails a whole statement.
async fn cluster_of(client: &Client) -> Result<Option<i64>, Failure> {
    // A broken connection, a lack of resources or a timeout says nothing about the next attempt.
    let is_lasting = |code: &SqlState| !matches!(code.code().get(..2), Some("08" | "53" | "57"));
    match client.query_typed_one("SELECT system_identifier FROM pg_control_system()", &[]).await {
        Ok(row) => Ok(row.try_get(0)?),
        Err(error) if error.code().is_some_and(is_lasting) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The settings that are the same for all addresses of a server.
struct Login {
    server: PgServer,
    purpose: Purpose,
    pg: tokio_postgres::Config,
    tls: Option<MakeRustlsConnect>,
}

impl Login {
    fn new(server: &PgServer, config: &PgConfig, purpose: Purpose) -> Result<Self, Failure> {
        let mut pg = tokio_postgres::Config::new();
        pg.dbname(&config.database)
            .user(&config.user)
            .application_name(format!("holdfast-{}", purpose.name))
            .options(format!("-c {DIRECT}=on {}", purpose.settings));
        if let Some(password) = login::password(config)? {
            pg.password(&*password);
        }
        let tls = login::tls(config)?.map(MakeRustlsConnect::new);
        pg.ssl_mode(if tls.is_some() { SslMode::Require } else { SslMode::Disable });
        Ok(Self { server: server.clone(), purpose, pg, tls })
    }
}

/// Why a statement or connection failed, by what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Try again: the server is down, out of space or failing over, or ended this transaction because of a deadlock.
    #[error("{0}")]
    Away(String),
    /// The schema or the statement is wrong, so trying again will not help.
    #[error("{0}")]
    Wrong(String),
}

impl Failure {
    /// Combines the failures of several servers.
    pub(crate) fn all(failures: Vec<Self>) -> Self {
        let away = failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        failures.into_iter().find(|failure| matches!(failure, Self::Wrong(_))).unwrap_or(Self::Away(away))
    }

    /// Adds the server's address.
    fn at(self, server: &PgServer) -> Self {
        match self {
            Self::Away(why) => Self::Away(format!("{server}: {why}")),
            wrong => wrong,
        }
    }

    fn of(error: &DbError) -> Self {
        let text = format!("{} ({}): {}", error.severity(), error.code().code(), error.message());
        match error.code().code().get(..2) {
            // Unsupported feature, data exception, integrity, syntax or access rule, exception raised by our own functions.
            Some("0A" | "22" | "23" | "42" | "P0") => Self::Wrong(text),
            // PgBouncer's words.
            _ if error.message().starts_with("unsupported startup parameter") => Self::Away(POOLER.into()),
            _ => Self::Away(text),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Away(format!("error connecting to server: {error}"))
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        if let Some(db) = error.as_db_error() {
            return Self::of(db);
        }
        let mut text = error.to_string();
        let mut source = std::error::Error::source(&error);
        while let Some(cause) = source {
            if let Some(why) = certificate::explain_server(cause) {
                return Self::Away(why);
            }
            text = format!("{text}: {cause}");
            source = cause.source();
        }
        if text.starts_with("error serializing") || text.starts_with("error deserializing") {
            return Self::Wrong(text);
        }
        Self::Away(text)
    }
}

/// Waits longer after each failure, and logs an outage when it begins and about every 30 s.
pub struct Patience {
    what: &'static str,
    since: tokio::time::Instant,
    failures: u32,
}

impl Patience {
    pub fn new(what: &'static str) -> Self {
        Self { what, since: tokio::time::Instant::now(), failures: 0 }
    }

    pub async fn wait(&mut self, why: &str) {
        if self.failures == 0 {
            self.since = tokio::time::Instant::now();
        }
        if self.failures.is_multiple_of(30) {
            tracing::warn!(
                waited_ms = self.waited().as_millis() as u64,
                "cannot {} yet, trying again: {why}",
                self.what
            );
        }
        let pause = Duration::from_millis(20 << self.failures.min(6)).min(Duration::from_secs(1));
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(pause).await;
    }

    pub fn over(&mut self) {
        if self.failures > 0 {
            tracing::info!(waited_ms = self.waited().as_millis() as u64, "can {} again", self.what);
            self.failures = 0;
        }
    }

    fn waited(&self) -> Duration {
        self.since.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NewestTimeline, PgTls};

    #[tokio::test]
    async fn p7_a_missing_password_file_is_an_outage_and_its_key_is_named() {
        const READ: Purpose = Purpose { name: "read", settings: "", reads_standby: true };
        let mut config = PgConfig {
            table: "postgres",
            servers: vec![PgServer { host: "127.0.0.1".into(), port: 1 }],
            database: "holdfast".into(),
            user: "holdfast".into(),
            password_file: Some("/nowhere/password".into()),
            url_file: None,
            tls: PgTls::Disable,
            certificate: None,
            copies: None,
            timeline: NewestTimeline::default(),
        };
        let away = async |config: &PgConfig| match Session::connect(config, READ).await {
            Err(Failure::Away(why)) => why,
            Err(Failure::Wrong(why)) => panic!("not an outage: {why}"),
            Ok(_) => panic!("connected to nothing"),
        };
        assert!(away(&config).await.starts_with("postgres.password_file: /nowhere/password: No such file"));
        config.password_file = None;
        config.tls = PgTls::Require { ca_file: "/nowhere/ca.pem".into() };
        assert!(away(&config).await.starts_with("postgres.ca_file: /nowhere/ca.pem: No such file"));
    }
}
