//! The client's side: a tonic channel that presents our certificate and verifies the server's on every connection.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use holdfast_ops::connect::{LOOKUP_TIMEOUT, any, lookup, race};
use hyper_util::rt::TokioIo;
use rustls::{AlertDescription, CertificateError, OtherError, pki_types::ServerName};
use tokio::{io::AsyncBufReadExt, net::TcpStream, time};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};

use super::{coalesce::Coalescing, credentials::Credentials, uncertified::FirstKey};
use crate::{error::Error, identity::Role};

/// Connects to `endpoint` (host:port). The server must have the role `expect` in our trust domain, also when the
/// channel reconnects. `timeout` begins after the lookup of the host name, which has a deadline of its own.
///
/// A failure is always [`Error::Unavailable`], even if a certificate is wrong: code that acts on refusals must never
/// take an expired certificate for one. [`reach`] says what is wrong.
pub async fn connect(
    endpoint: &str,
    credentials: &Credentials,
    expect: Role,
    timeout: Duration,
) -> Result<Channel, Error> {
    reach(endpoint, credentials, expect, timeout).await.map_err(|e| Error::unavailable(e.to_string()))
}

/// Like [`connect`], but the error says whose certificate is wrong.
pub async fn reach(
    endpoint: &str,
    credentials: &Credentials,
    expect: Role,
    timeout: Duration,
) -> Result<Channel, ConnectError> {
    reach_as(endpoint, credentials, expect.into(), timeout).await
}

/// Which servers a client accepts.
#[derive(Clone)]
pub(super) enum Expect {
    Role(Role),
    Key(Arc<FirstKey>),
}

impl From<Role> for Expect {
    fn from(role: Role) -> Self {
        Self::Role(role)
    }
}

pub(super) async fn reach_as(
    endpoint: &str,
    credentials: &Credentials,
    expect: Expect,
    timeout: Duration,
) -> Result<Channel, ConnectError> {
    let connector = Connector::new(endpoint, credentials, expect, timeout);
    let failed = |why| ConnectError { endpoint: endpoint.to_owned(), why };
    let http2 = http2();
    let connecting = http2.connect_with_connector(tower::service_fn(move |_| connector.clone().open()));
    match time::timeout(timeout.saturating_add(LOOKUP_TIMEOUT), connecting).await {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => Err(ConnectError::in_chain(&error)
            .unwrap_or_else(|| failed(ConnectFailure::Unreachable(root_cause(&error).to_string())))),
        Err(_) => Err(failed(ConnectFailure::Silent(timeout))),
    }
}

/// A channel that connects at its first call, and reconnects when necessary.
pub fn connect_lazy(endpoint: &str, credentials: &Credentials, expect: Role) -> Channel {
    connect_lazy_with(endpoint, credentials, expect, |http2| http2)
}

/// Like [`connect_lazy`], with other settings for HTTP/2.
pub fn connect_lazy_with(
    endpoint: &str,
    credentials: &Credentials,
    expect: Role,
    settings: impl FnOnce(Endpoint) -> Endpoint,
) -> Channel {
    let connector = Connector::new(endpoint, credentials, expect.into(), CONNECT_DEADLINE);
    settings(http2()).connect_with_connector_lazy(tower::service_fn(move |_| connector.clone().open()))
}

/// Why there is no connection to `endpoint`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{endpoint}: {why}")]
pub struct ConnectError {
    pub endpoint: String,
    pub why: ConnectFailure,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectFailure {
    #[error("{0}")]
    Unreachable(String),
    #[error("no answer within {0:?}")]
    Silent(Duration),
    /// The other side's certificate is not valid for us.
    #[error("{0}")]
    TheirCertificate(String),
    /// The other side refused our certificate.
    #[error("the other side refused our certificate: {0}")]
    OurCertificate(String),
    #[error("the TLS handshake failed: {0}")]
    Handshake(String),
}

impl ConnectError {
    /// Finds a failed connection among the sources of an error, such as that of a failed call.
    pub fn in_chain(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        let mut next = Some(error);
        while let Some(error) = next {
            if let Some(found) = error.downcast_ref::<Self>() {
                return Some(found.clone());
            }
            next = error.source();
        }
        None
    }
}

/// Explains an error for people. rustls prints it in Rust syntax.
pub(super) fn explain(error: &io::Error) -> ConnectFailure {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return ConnectFailure::Unreachable(error.to_string());
    };
    match tls {
        rustls::Error::InvalidCertificate(problem) => ConnectFailure::TheirCertificate(explain_certificate(problem)),
        rustls::Error::AlertReceived(alert) => explain_alert(*alert),
        rustls::Error::NoCertificatesPresented => {
            ConnectFailure::TheirCertificate("no certificate was presented".into())
        }
        other => ConnectFailure::Handshake(other.to_string()),
    }
}

pub(super) fn explain_certificate(problem: &CertificateError) -> String {
    match problem {
        CertificateError::Other(OtherError(inner)) => inner.to_string(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the certificate was issued by another CA".into()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "the certificate has expired".into(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the certificate is not valid yet".into()
        }
        CertificateError::Revoked => "the certificate is revoked".into(),
        other => format!("the certificate is not usable: {other}"),
    }
}

/// Servers use alerts to report what is wrong with our certificate.
fn explain_alert(alert: AlertDescription) -> ConnectFailure {
    match alert {
        // With a bad signature, the issuer has the name of the right authority but another key.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            ConnectFailure::OurCertificate("it was issued by another CA".into())
        }
        AlertDescription::CertificateExpired => {
            ConnectFailure::OurCertificate("it has expired, or is not valid yet".into())
        }
        AlertDescription::CertificateRevoked => ConnectFailure::OurCertificate("it is revoked".into()),
        AlertDescription::CertificateRequired => ConnectFailure::OurCertificate("none was presented".into()),
        AlertDescription::CertificateUnknown
        | AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::AccessDenied => ConnectFailure::OurCertificate(format!("{alert:?}; its log says why")),
        other => ConnectFailure::Handshake(format!("the other side sent {other:?}")),
    }
}

const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// Both sides notice a dead connection within seconds.
pub(super) const PING_EVERY: Duration = Duration::from_secs(2);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct Connector {
    endpoint: Arc<str>,
    credentials: Credentials,
    expect: Expect,
    deadline: Duration,
}

impl Connector {
    fn new(endpoint: &str, credentials: &Credentials, expect: Expect, deadline: Duration) -> Self {
        Self { endpoint: endpoint.into(), credentials: credentials.clone(), expect, deadline }
    }

    async fn open(self) -> Result<TokioIo<Coalescing<TlsStream<TcpStream>>>, ConnectError> {
        let failed = |why| ConnectError { endpoint: self.endpoint.to_string(), why };
        let addresses = lookup(&self.endpoint).await.map_err(|error| failed(explain(&error)))?;
        let connector = TlsConnector::from(self.credentials.client_config(self.expect.clone()));
        let opened = time::timeout(self.deadline, first_handshake(&addresses, &connector));
        let why = match opened.await {
            Ok(Ok(stream)) => return Ok(TokioIo::new(Coalescing::new(stream))),
            Ok(Err(error)) => explain(&error),
            Err(_) => ConnectFailure::Silent(self.deadline),
        };
        Err(failed(why))
    }
}

/// The kernel of a frozen server still accepts connections, so an address wins only when its server answers.
pub(super) async fn first_handshake(
    addresses: &[SocketAddr],
    connector: &TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let attempt = |address: SocketAddr| async move {
        match handshake(address, connector).await {
            Err(error) if matches!(explain(&error), ConnectFailure::Unreachable(_)) => Err(error),
            // A bad certificate ends the race too, or the failure of a later address would hide it.
            answered => Ok(answered),
        }
    };
    race(addresses, attempt).await?
}

async fn handshake(address: SocketAddr, connector: &TlsConnector) -> io::Result<TlsStream<TcpStream>> {
    let tcp = any(&[address]).await?;
    let mut stream = connector.connect(unused_name(), tcp).await?;
    // In TLS 1.3, the server judges our certificate after our handshake has ended. So we wait for its HTTP/2
    // settings or its alert: if we wrote first, a broken pipe could hide the alert.
    stream.fill_buf().await?;
    Ok(stream)
}

/// rustls requires a name. It is never sent, because SNI is off, and our verifier ignores it.
fn unused_name() -> ServerName<'static> {
    ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

/// The connector knows the endpoint, so the URI only sets HTTP/2's `:authority`.
fn http2() -> Endpoint {
    Endpoint::from_static("http://holdfast")
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
}

fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause
}
