//! Fetches files over HTTPS, with a limit on size and time, through Tor if the configuration says so.
//!
//! hyper's client speaks HTTP and TLS. Its connections come from [`Outbound`], which alone decides what goes through Tor.

use std::{fmt, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use holdfast_input::secret::hidden;
pub use holdfast_input::trust::{explain, tls};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, Response, Uri,
    body::{Body, Bytes, Incoming},
    header,
};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use rustls::ClientConfig;
use serde::Deserialize;
use tower::{BoxError, Service, ServiceExt, service_fn};
use tower_http::follow_redirect::{
    FollowRedirect,
    policy::{Action, Attempt, redirect_fn},
};

use crate::Outbound;

const MOST_REDIRECTS: usize = 3;

/// `https://host[:port]/path`, or `http://` on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct FetchUrl {
    is_tls: bool,
    host: String,
    port: u16,
    /// Without a `/` at its end.
    path: String,
}

impl FetchUrl {
    /// The URL of a file in this folder.
    pub fn below(&self, name: impl fmt::Display) -> Self {
        Self { path: format!("{}/{name}", self.path), ..self.clone() }
    }

    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

impl fmt::Display for FetchUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.path)
    }
}

impl FromStr for FetchUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = |why: &str| format!("`{}` {why}", hidden(text));
        let uri: Uri = text.parse().map_err(|error| bad(&format!("is not a URL: {error}")))?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| bad("has no host"))?;
        let is_tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => {
                let bare = host.trim_start_matches('[').trim_end_matches(']');
                if bare != "localhost" && !bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
                    return Err(bad("is unprotected: use https, or http on this machine"));
                }
                false
            }
            _ => return Err(bad("must begin with https://")),
        };
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err(bad("contains a user name or password, which is not supported"));
        }
        if uri.query().is_some() {
            return Err(bad("contains a query, which is not supported"));
        }
        Ok(Self {
            is_tls,
            host: host.to_owned(),
            port: uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 }),
            path: uri.path().trim_end_matches('/').to_owned(),
        })
    }
}

impl TryFrom<String> for FetchUrl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// A server to fetch from, and the CAs that may vouch for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    pub url: FetchUrl,
    /// Trusted CA certificates in PEM. Without a file, those of the operating system.
    pub ca_file: Option<PathBuf>,
}

impl Source {
    /// Reads the CA certificates anew, so that you can replace them while the replica runs.
    pub fn tls(&self) -> Result<Arc<ClientConfig>, String> {
        tls(self.url.is_tls, self.ca_file.as_deref())
    }
}

/// Fetches `url`, which must arrive within `patience` and have at most `limit` bytes. Does not follow redirects.
pub async fn fetch(
    outbound: &Outbound,
    tls: &Arc<ClientConfig>,
    url: &FetchUrl,
    limit: usize,
    patience: Duration,
) -> Result<Bytes, String> {
    match tokio::time::timeout(patience, get(outbound.clone(), tls.clone(), url, limit)).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) => Err(format!("{url}: {}", explain(&*error))),
        Err(_) => Err(format!("{url}: timed out after {patience:?}")),
    }
}

async fn get(outbound: Outbound, tls: Arc<ClientConfig>, url: &FetchUrl, limit: usize) -> Result<Bytes, BoxError> {
    let response = send(client(outbound, tls), request(&url.to_string(), None)?).await?;
    if response.status() != 200 {
        return Err(format!("the server answered {}", response.status()).into());
    }
    body(response, limit).await
}

/// Fetches an `https` URL that may have a query, and follows redirects to other such URLs. Returns the status and the
/// body, whatever the status is.
pub async fn page(
    outbound: &Outbound,
    tls: &Arc<ClientConfig>,
    url: &str,
    limit: usize,
    patience: Duration,
) -> Result<(u16, Bytes), String> {
    let mut redirects = 0;
    let policy = redirect_fn(move |attempt: &Attempt<'_>| -> Result<Action, BoxError> {
        redirects += 1;
        require_https(attempt.location())?;
        if redirects > MOST_REDIRECTS { Err("too many redirects".into()) } else { Ok(Action::Follow) }
    });
    let follow = async {
        let request = request(url, None)?;
        require_https(request.uri())?;
        let response =
            send(FollowRedirect::with_policy(client(outbound.clone(), tls.clone()), policy), request).await?;
        Ok::<_, BoxError>((response.status().as_u16(), body(response, limit).await?))
    };
    let answer = tokio::time::timeout(patience, follow).await.map_err(|_| format!("timed out after {patience:?}"))?;
    answer.map_err(|error| explain(&*error))
}

fn require_https(uri: &Uri) -> Result<(), BoxError> {
    if uri.scheme_str() == Some("https") { Ok(()) } else { Err("it leads to a URL that is not https".into()) }
}

/// Calls a server of the operator's own, with or without TLS: a POST if there is `json`, and otherwise a GET.
pub async fn call(url: &str, json: Option<String>, limit: usize, patience: Duration) -> Result<Bytes, String> {
    let call = async {
        let request = request(url, json)?;
        let tls = tls(request.uri().scheme_str() == Some("https"), None)?;
        let response = send(client(Outbound::default(), tls), request).await?;
        if !response.status().is_success() {
            return Err(format!("the server answered {}", response.status()).into());
        }
        body(response, limit).await
    };
    let answer = tokio::time::timeout(patience, call).await.map_err(|_| format!("timed out after {patience:?}"))?;
    answer.map_err(|error: BoxError| explain(&*error))
}

/// Dials the host of each request through `outbound`, and keeps no connection.
fn client(
    outbound: Outbound,
    tls: Arc<ClientConfig>,
) -> impl Service<Request<Full<Bytes>>, Response = Response<Incoming>, Error = BoxError, Future: Send> + Clone {
    let connect = service_fn(move |uri: Uri| {
        let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("https") { 443 } else { 80 });
        let address = format!("{}:{port}", uri.host().unwrap_or_default());
        let outbound = outbound.clone();
        async move { outbound.connect(&address, "gossip").await.map(TokioIo::new) }
    });
    let connector = HttpsConnector::from((connect, tls));
    Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector).map_err(BoxError::from)
}

/// Erases the type of the future, because the compiler cannot prove that a caller which awaits it is `Send`.
fn send<S>(
    client: S,
    request: Request<Full<Bytes>>,
) -> std::pin::Pin<Box<dyn Future<Output = Result<Response<Incoming>, BoxError>> + Send>>
where
    S: Service<Request<Full<Bytes>>, Response = Response<Incoming>, Error = BoxError, Future: Send> + Send + 'static,
{
    Box::pin(client.oneshot(request))
}

fn request(url: &str, json: Option<String>) -> Result<Request<Full<Bytes>>, BoxError> {
    let request = match json {
        Some(_) => Request::post(url).header(header::CONTENT_TYPE, "application/json"),
        None => Request::get(url),
    };
    let request = request.header(header::USER_AGENT, concat!("holdfast/", env!("CARGO_PKG_VERSION")));
    Ok(request.body(Full::from(json.unwrap_or_default()))?)
}

async fn body(response: Response<Incoming>, limit: usize) -> Result<Bytes, BoxError> {
    if response.body().size_hint().lower() > limit as u64 {
        return Err(format!("length limit exceeded: the file is larger than {limit} bytes").into());
    }
    Ok(Limited::new(response.into_body(), limit).collect().await?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_protected_or_on_this_machine() {
        let url = |text: &str| text.parse::<FetchUrl>();
        assert_eq!(
            url("https://rapidsync.example/snapshot/").unwrap().below(0).to_string(),
            "https://rapidsync.example:443/snapshot/0"
        );
        for good in ["http://127.0.0.1:8080/x", "http://localhost/x", "http://[::1]:1", "https://example"] {
            assert!(url(good).is_ok(), "{good}");
        }
        for (text, says) in [
            ("http://example/x", "unprotected"),
            ("http://127.0.0.1.example/x", "unprotected"),
            ("ftp://example", "https://"),
            ("example", "must begin with https://"),
            ("https://", "is not a URL"),
            ("https://user:pass@example", "password"),
            ("https://example/x?y=1", "query"),
        ] {
            let error = url(text).unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
