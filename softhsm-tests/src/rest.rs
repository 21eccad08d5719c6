//! A client of a REST API that speaks JSON, such as the gateway's.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use holdfast_local::{Gateway, fresh_key, wait::unanswered};
use reqwest::{Certificate, Client, Method, RequestBuilder, Response};
use serde_json::Value;
use tokio::time::timeout;

/// Longer than a gateway waits for a leader.
const PATIENCE: Duration = Duration::from_secs(90);

/// The gateway's routes that demand an idempotency key.
pub const PAYING_ROUTES: [&str; 5] = [
    "POST /holdfast/v1/payments/invoice",
    "POST /holdfast/v1/payments/offer",
    "POST /holdfast/v1/payments/keysend",
    "POST /holdfast/v1/refunds",
    "POST /holdfast/v1/wallet/transactions",
];

/// Cheap to clone.
#[derive(Clone)]
pub struct Rest {
    client: Client,
    base: String,
    header: Option<(&'static str, String)>,
}

impl Rest {
    /// Without TLS and without a login.
    pub fn plain(address: &str) -> Result<Self> {
        Ok(Self { client: Client::builder().no_proxy().build()?, base: format!("http://{address}"), header: None })
    }

    /// Like [`Self::plain`], but each request has a connection of its own. Node.js and uvicorn close a connection that
    /// has been idle for five seconds, and a request that is sent at that moment fails.
    pub fn unpooled(address: &str) -> Result<Self> {
        let client = Client::builder().no_proxy().pool_max_idle_per_host(0).build()?;
        Ok(Self { client, base: format!("http://{address}"), header: None })
    }

    /// Without a token.
    pub fn of(gateway: &Gateway) -> Result<Self> {
        Self::trusting(&gateway.certificate(), &gateway.address())
    }

    /// Without a token, for the server at `address` that has this certificate.
    pub fn trusting(certificate: &Path, address: &str) -> Result<Self> {
        let certificate = Certificate::from_pem(&fs::read(certificate)?)?;
        let client = Client::builder().no_proxy().add_root_certificate(certificate).build()?;
        Ok(Self { client, base: format!("https://{address}"), header: None })
    }

    /// With a new token, as [`Gateway::token`] makes it.
    pub fn with_role(gateway: &Gateway, role: &str, flags: &[&str]) -> Result<Self> {
        Ok(Self::of(gateway)?.bearer(&gateway.token(role, flags)?))
    }

    pub fn bearer(&self, token: &str) -> Self {
        self.with_header("authorization", format!("Bearer {token}"))
    }

    pub fn with_header(&self, name: &'static str, value: String) -> Self {
        Self { header: Some((name, value)), ..self.clone() }
    }

    /// `route` is a method and a path, such as `GET /v1/getinfo`.
    pub fn request(&self, route: &str) -> Result<RequestBuilder> {
        let (method, path) = route.split_once(' ').context("a route has a method and a path")?;
        let request = self.client.request(method.parse::<Method>()?, format!("{}{path}", self.base));
        Ok(self.header.iter().fold(request, |request, (name, value)| request.header(*name, value)))
    }

    /// Waits for the head of the answer. A `body` of null is left out. One that pays gets a fresh key, unless it has the
    /// field.
    pub async fn open(&self, route: &str, mut body: Value) -> Result<Lines> {
        if let (true, Some(fields)) = (PAYING_ROUTES.contains(&route), body.as_object_mut()) {
            fields.entry("idempotency_key").or_insert_with(|| fresh_key().into());
        }
        let request = self.request(route)?;
        Lines::of(if body.is_null() { request } else { request.json(&body) }).await.with_context(|| route.to_owned())
    }

    /// The HTTP status, and the answer's last line.
    pub async fn call(&self, route: &str, body: Value) -> Result<(u16, Value)> {
        let (mut lines, mut last) = (self.open(route, body).await?, String::new());
        while let Some(line) = lines.next().await? {
            last = line;
        }
        Ok((lines.status(), serde_json::from_str(&last).with_context(|| format!("{route}: {last}"))?))
    }

    /// The last line of an answer that must be a success.
    pub async fn ok(&self, route: &str, body: Value) -> Result<Value> {
        let (status, answer) = self.call(route, body).await?;
        match status {
            200..300 => Ok(answer),
            503 | 504 => Err(unanswered(anyhow!("{route}: {status} {answer}"))),
            _ => bail!("{route}: {status} {answer}"),
        }
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.ok(&format!("GET {path}"), Value::Null).await
    }
}

/// An answer, which may be a stream.
pub struct Lines {
    response: Response,
    unread: Vec<u8>,
}

impl Lines {
    pub async fn of(request: RequestBuilder) -> Result<Self> {
        Ok(Self { response: timeout(PATIENCE, request.send()).await.context("no answer")??, unread: Vec::new() })
    }

    pub fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    /// `None` at the answer's end.
    pub async fn next(&mut self) -> Result<Option<String>> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.unread) {
                return Ok(Some(String::from_utf8(self.unread.drain(..=end).take(end).collect())?));
            }
            match timeout(PATIENCE, self.response.chunk()).await.context("no further line")?? {
                Some(chunk) => self.unread.extend(chunk),
                None if self.unread.is_empty() => return Ok(None),
                None => self.unread.push(b'\n'),
            }
        }
    }

    /// The next message of one of LND's streams.
    pub async fn result(&mut self) -> Result<Value> {
        let line = self.next().await?.context("the stream has ended")?;
        serde_json::from_str::<Value>(&line)?.get("result").cloned().context(line)
    }

    /// The data of the next server-sent event.
    pub async fn data(&mut self) -> Result<Value> {
        loop {
            if let Some(data) = self.next().await?.context("the stream has ended")?.strip_prefix("data: ") {
                return Ok(serde_json::from_str(data)?);
            }
        }
    }
}

/// The next invoice in this state.
pub async fn until_state(stream: &mut Lines, state: &str) -> Result<Value> {
    loop {
        let invoice = stream.result().await?;
        if invoice["state"] == state {
            return Ok(invoice);
        }
    }
}

/// Panics if it is none. JSON has large numbers in quotes.
#[track_caller]
pub fn number(value: &Value) -> i64 {
    let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    number.unwrap_or_else(|| panic!("{value} is not a number"))
}

/// Panics if it is none.
#[track_caller]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a text"))
}
