//! Sends one event in the format of Standard Webhooks. Follows no redirect, so nothing reaches another URL.

use std::{io, time::Duration};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_client::v1;
use holdfast_net::fetch;
use holdfast_ops::connect;
use holdfast_proto::{node::Word, tls::read_private};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Uri, body::Bytes, header};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use prost::Message;
use time::OffsetDateTime;
use tokio::{net::TcpStream, time::timeout};
use tower::{service_fn, util::BoxCloneSyncService};
use zeroize::Zeroizing;

use crate::{config::WebhookConfig, contract::CONTRACT, serve::json};

const ANSWER_WITHIN: Duration = Duration::from_secs(15);

pub struct Sender {
    url: Uri,
    key: hmac::Key,
    has_ca_file: bool,
    client: Client<HttpsConnector<Dialer>, Full<Bytes>>,
}

type Dialer = BoxCloneSyncService<Uri, TokioIo<TcpStream>, io::Error>;

impl Sender {
    pub fn new(config: &WebhookConfig) -> Result<Self, String> {
        let (url, file) = (config.url.0.clone(), &config.secret_file);
        let text = read_private(file).map_err(|error| format!("secret_file: {error}"))?;
        let secret = text.trim_ascii().strip_prefix(b"whsec_").and_then(|text| BASE64_STANDARD.decode(text).ok());
        let secret = secret.map(Zeroizing::new).filter(|secret| secret.len() >= 24).ok_or_else(|| {
            format!("secret_file: {} must contain whsec_ and at least 24 random bytes in base64", file.display())
        })?;
        let tcp = Dialer::new(service_fn(connect::http));
        let tls = fetch::tls(url.scheme_str() == Some("https"), config.ca_file.as_deref())?;
        let client = Client::builder(TokioExecutor::new()).build(HttpsConnector::from((tcp, tls)));
        Ok(Self { url, key: hmac::Key::new(hmac::HMAC_SHA256, &secret), has_ca_file: config.ca_file.is_some(), client })
    }

    /// Equal for senders that deliver in the same way. It reveals neither the URL nor the secret, and is no event's signature.
    pub fn fingerprint(&self) -> String {
        hex::encode(hmac::sign(&self.key, format!("fingerprint {} {}", self.url, self.has_ca_file).as_bytes()))
    }

    /// The error does not contain the URL, which may have a secret in it.
    pub async fn send(&self, event: &v1::Event) -> Result<(), String> {
        let (body, now) = (body(event)?, OffsetDateTime::now_utc().unix_timestamp());
        let signature = hmac::sign(&self.key, &[format!("{}.{now}.", event.sequence).as_bytes(), &body].concat());
        let request = Request::post(&self.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, concat!("holdfast/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", event.sequence)
            .header("webhook-timestamp", now)
            .header("webhook-signature", format!("v1,{}", BASE64_STANDARD.encode(signature)))
            .body(body.into())
            .map_err(|error| error.to_string())?;
        let answer = timeout(ANSWER_WITHIN, self.client.request(request)).await;
        let answer =
            answer.map_err(|_| format!("no answer within {ANSWER_WITHIN:?}"))?.map_err(|e| fetch::explain(&e))?;
        let status = answer.status();
        // Only so that the connection can be used again.
        let _ = timeout(Duration::from_secs(1), Limited::new(answer.into_body(), 64 << 10).collect()).await;
        if status.is_success() { Ok(()) } else { Err(format!("it answered {status}")) }
    }
}

/// The field `type` of a delivery, such as `deposit.taken_back`.
pub fn event_type(kind: v1::EventKind) -> String {
    kind.word().replacen('-', ".", 1).replace('-', "_")
}

fn body(event: &v1::Event) -> Result<Vec<u8>, String> {
    let kind = event_type(event.kind());
    let time = event.commit_time.unwrap_or_default();
    let mut body = format!(r#"{{"type":"{kind}","timestamp":"{time}","data":"#).into_bytes();
    let descriptor = CONTRACT.get_message_by_name("holdfast.node.v1.Event").ok_or("the contract has no events")?;
    json::write(descriptor, event.encode_to_vec().into(), &mut body).map_err(|status| status.message().to_owned())?;
    body.push(b'}');
    Ok(body)
}
