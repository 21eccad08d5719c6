//! Calls from asynchronous tasks, with open connections and repeats.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use holdfast_input::{file, trust::explain};
use hyper::{StatusCode, body::Bytes, header::HeaderValue};
use parking_lot::Mutex;
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    runtime::Handle,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};
use zeroize::Zeroizing;

use crate::{
    endpoint::{BitcoindAuth, Endpoint},
    http::{self, Http, within},
    message::{self, Failure, Reply, parse},
    method::Method,
};

/// A client of one bitcoind. Its connections run on their own runtime, so a caller that blocks cannot stall them.
#[derive(Clone)]
pub struct Rpc(Arc<Connection>);

struct Connection {
    auth: BitcoindAuth,
    http: Http,
    login: Mutex<Option<HeaderValue>>,
    runtime: Handle,
}

/// Long enough for a block of 4 MB over a slow link.
const PATIENCE: Duration = Duration::from_secs(20);
/// Larger answers are parsed on another thread, so that the checks of the other bitcoinds go on.
const SMALL: usize = 32 << 10;

/// Bitcoin Core 32 accepts 16 connections from all its clients together, idle ones included.
const MOST_IDLE: usize = 3;

impl Rpc {
    /// With `address`, it connects there instead of resolving the endpoint's host name.
    pub fn new(endpoint: &Endpoint, address: Option<SocketAddr>, tls: Arc<ClientConfig>, runtime: Handle) -> Self {
        let http = Http::new(&endpoint.url, address, tls, MOST_IDLE);
        Self(Arc::new(Connection { auth: endpoint.auth.clone(), http, login: Mutex::default(), runtime }))
    }

    pub async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        method: Method,
        params: &[Value],
    ) -> Result<T, Failure> {
        self.call_within(PATIENCE, method, params).await
    }

    pub async fn call_within<T: DeserializeOwned + Send + 'static>(
        &self,
        patience: Duration,
        method: Method,
        params: &[Value],
    ) -> Result<T, Failure> {
        self.exchange::<Reply<T>>(patience, method, &message::call(0, method, params)).await?.into_result()
    }

    /// Calls one method many times in one request. The results are in the order of `params`.
    pub async fn batch<T: DeserializeOwned + Send + 'static>(
        &self,
        method: Method,
        params: Vec<Value>,
    ) -> Result<Vec<Result<T, Failure>>, Failure> {
        if params.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.exchange(PATIENCE, method, &message::batch(method, &params)).await?;
        Ok(message::in_order::<T>(method, params.len(), replies)?.map(Reply::into_result).collect())
    }

    /// Runs a long computation without stalling the caller's runtime.
    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.0.runtime.spawn_blocking(work).await.unwrap_or_else(|_| Err(stopping()))
    }

    async fn exchange<R: DeserializeOwned + Send + 'static>(
        &self,
        patience: Duration,
        method: Method,
        request: &Value,
    ) -> Result<R, Failure> {
        let (connection, request) = (self.0.clone(), Bytes::from(request.to_string()));
        let exchange = async move {
            let answer = within(patience, connection.post(method, request)).await;
            if matches!(answer, Err(Failure::Away(_))) {
                // If a proxy sticks, the idle connections are silent too, and each would cost another call its patience.
                connection.http.forget_connections();
            }
            let (status, body) = answer?;
            match body.len() <= SMALL {
                true => parse(method, status, &body),
                false => spawn_blocking(move || parse(method, status, &body)).await.map_err(|_| stopping())?,
            }
        };
        // Dropping the set cancels the call.
        let mut task = JoinSet::new();
        task.spawn_on(exchange, &self.0.runtime);
        task.join_next().await.and_then(Result::ok).unwrap_or_else(|| Err(stopping()))
    }
}

impl Connection {
    /// Repeats the request where that can help. Every call that we make is idempotent.
    async fn post(&self, method: Method, body: Bytes) -> Result<(StatusCode, Bytes), Failure> {
        let (mut reconnect, mut pauses) = (true, [50, 100, 200, 400, 800].map(Duration::from_millis).into_iter());
        loop {
            let (login, is_fresh) = self.login().await?;
            let response = match self.http.post(login, body.clone()).await {
                Ok(response) => response,
                // bitcoind may have closed an idle connection just now.
                Err(error) if !error.is_connect() && std::mem::take(&mut reconnect) => continue,
                Err(error) => return Err(Failure::Away(explain(&error))),
            };
            match response.status() {
                StatusCode::UNAUTHORIZED => {
                    *self.login.lock() = None;
                    if is_fresh {
                        return Err(Failure::Away(refused_login(&self.auth)));
                    }
                }
                status @ (StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) => match pauses.next() {
                    Some(pause) => sleep(pause).await,
                    None => return Err(Failure::Away(format!("is too busy (HTTP {status}): raise its rpcworkqueue"))),
                },
                _ => return http::read(method, response, size_limit(method)).await,
            }
        }
    }

    /// The `Authorization` header, and whether it was read from its file just now.
    async fn login(&self) -> Result<(HeaderValue, bool), Failure> {
        let known = self.login.lock().clone();
        if let Some(login) = known {
            return Ok((login, false));
        }
        let pair = match &self.auth {
            BitcoindAuth::Cookie(file) => read_secret(file).await?,
            BitcoindAuth::Password { user, file } => Zeroizing::new(format!("{user}:{}", *read_secret(file).await?)),
        };
        let login = http::login(pair.as_bytes())?;
        *self.login.lock() = Some(login.clone());
        Ok((login, true))
    }
}

fn size_limit(method: Method) -> usize {
    match method {
        // Two million ids: six times what the default mempool of 300 MB holds.
        Method::GetRawMempool | Method::ScanTxOutSet => 128 << 20,
        // A block has up to 4 MB, and twice that in hex.
        Method::GetBlock | Method::GetRawTransaction => 16 << 20,
        _ => 1 << 20,
    }
}

fn refused_login(auth: &BitcoindAuth) -> String {
    match auth {
        BitcoindAuth::Cookie(file) => format!("refused the login: check that {} is its cookie", file.display()),
        BitcoindAuth::Password { user, file } => {
            format!("refused the login of {user}: check the user, and the password in {}", file.display())
        }
    }
}

async fn read_secret(path: &Path) -> Result<Zeroizing<String>, Failure> {
    let owned = path.to_owned();
    let read = move || file::password(&owned);
    let text = tokio::task::spawn_blocking(read).await.map_err(|_| stopping())?;
    text.map_err(|error| Failure::Away(format!("cannot read {}: {error}", path.display())))
}

fn stopping() -> Failure {
    Failure::Away("the replica is stopping".into())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Waits for so many new connections, and answers one request on each. They stay silent afterwards.
    async fn answer_once(listener: &TcpListener, count: usize) -> Vec<BufReader<TcpStream>> {
        let mut connections = Vec::new();
        for _ in 0..count {
            let mut connection = BufReader::new(listener.accept().await.unwrap().0);
            connection.read_until(b'}', &mut Vec::new()).await.unwrap();
            connections.push(connection);
        }
        let body = r#"{"result":7,"error":null,"id":0}"#;
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        for connection in &mut connections {
            connection.write_all(answer.as_bytes()).await.unwrap();
        }
        connections
    }

    #[tokio::test]
    async fn p10_after_one_silent_connection_no_call_waits_for_the_other_idle_ones() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string().parse().unwrap();
        let endpoint = Endpoint { url, auth: BitcoindAuth::Cookie("unused".into()), ca_file: None };
        let rpc = Rpc::new(&endpoint, None, holdfast_input::trust::tls(false, None).unwrap(), Handle::current());
        *rpc.0.login.lock() = Some(http::login(b"user:password").unwrap());
        let call = async || assert_eq!(rpc.call::<u32>(Method::GetBlockchainInfo, &[]).await, Ok(7));
        let (_silent, ..) = tokio::join!(answer_once(&listener, 3), call(), call(), call());

        rpc.call_within::<u32>(Duration::from_millis(100), Method::GetBlockchainInfo, &[]).await.unwrap_err();
        tokio::spawn(async move {
            loop {
                answer_once(&listener, 1).await;
            }
        });
        call().await;
    }
}
