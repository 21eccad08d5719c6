//! Posts requests over HTTP or HTTPS.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_input::trust::explain;
use holdfast_ops::connect;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::{Bytes, Incoming},
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue},
};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{Builder, Client, ResponseFuture},
    rt::{TokioExecutor, TokioIo},
};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{net::TcpStream, time::timeout};
use tower::{BoxError, service_fn, util::BoxCloneSyncService};
use zeroize::Zeroizing;

use crate::{endpoint::BitcoindUrl, message::Failure, method::Method};

pub struct Http {
    client: Mutex<Client<HttpsConnector<Dialer>, Full<Bytes>>>,
    builder: Builder,
    connector: HttpsConnector<Dialer>,
    uri: Uri,
}

type Dialer = BoxCloneSyncService<Uri, TokioIo<TcpStream>, BoxError>;

/// bitcoind closes a connection that has been idle for 30 s.
const IDLE: Duration = Duration::from_secs(15);

impl Http {
    /// Connects to `address`, or else to the URL's host. Keeps up to `most_idle` connections open.
    pub fn new(url: &BitcoindUrl, address: Option<SocketAddr>, tls: Arc<ClientConfig>, most_idle: usize) -> Self {
        let address = address.map_or_else(|| url.address().to_owned(), |address| address.to_string());
        let dialer = Dialer::new(service_fn(move |_: Uri| dial(address.clone())));
        let connector = HttpsConnector::from((dialer, tls));
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(IDLE).pool_max_idle_per_host(most_idle);
        Self { client: Mutex::new(builder.build(connector.clone())), builder, connector, uri: url.uri().clone() }
    }

    /// Gives later requests new connections. Those in flight continue.
    pub fn forget_connections(&self) {
        *self.client.lock() = self.builder.build(self.connector.clone());
    }

    pub fn post(&self, login: HeaderValue, body: Bytes) -> ResponseFuture {
        let mut request = Request::new(Full::new(body));
        (*request.method_mut(), *request.uri_mut()) = (hyper::Method::POST, self.uri.clone());
        request.headers_mut().insert(AUTHORIZATION, login);
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.client.lock().request(request)
    }
}

async fn dial(address: String) -> Result<TokioIo<TcpStream>, BoxError> {
    Ok(TokioIo::new(connect::tcp(&address).await?))
}

/// The `Authorization` header for `user:password`. Its memory is zeroised when the last clone is dropped.
pub fn login(pair: &[u8]) -> Result<HeaderValue, Failure> {
    let mut text = Zeroizing::new(String::with_capacity(2 * pair.len() + 16));
    text.push_str("Basic ");
    BASE64_STANDARD.encode_string(pair, &mut text);
    let mut login =
        HeaderValue::from_maybe_shared(Bytes::from_owner(text)).map_err(|error| Failure::Away(error.to_string()))?;
    login.set_sensitive(true);
    Ok(login)
}

/// The status and a body of at most `limit` bytes.
pub async fn read(method: Method, response: Response<Incoming>, limit: usize) -> Result<(StatusCode, Bytes), Failure> {
    let status = response.status();
    if status == StatusCode::FORBIDDEN {
        return Err(Failure::Forbidden(method));
    }
    match Limited::new(response.into_body(), limit).collect().await {
        Ok(body) => Ok((status, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(Failure::TooLarge(limit)),
        Err(error) => Err(Failure::Away(explain(&*error))),
    }
}

pub async fn within<T>(patience: Duration, call: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(patience, call).await.map_err(|_| Failure::Away(format!("no answer in {} s", patience.as_secs_f32())))?
}
