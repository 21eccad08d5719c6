//! Calls from a thread that may block. Each has a connection of its own, because nothing would look after an idle one.

use std::{io, path::PathBuf, time::Duration};

use holdfast_input::{file::password, trust};
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::{
    endpoint::BitcoindUrl,
    http::{self, Http, within},
    message::{self, Failure, Reply},
    method::Method,
};

/// Four times a full block in hex. A broken server must not fill the signer's memory.
const LARGEST_ANSWER: usize = 32 << 20;

/// Tries each call once, and reads its files anew for each. Do not call it from an asynchronous task.
pub struct Blocking {
    pub url: BitcoindUrl,
    login_file: PathBuf,
    ca_file: Option<PathBuf>,
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

type Answer = Result<Value, Failure>;

impl Blocking {
    /// Connects to nothing yet. `login_file` contains `user:password`.
    pub fn new(url: BitcoindUrl, login_file: PathBuf, ca_file: Option<PathBuf>) -> io::Result<Self> {
        Ok(Self { url, login_file, ca_file, runtime: Some(Builder::new_current_thread().enable_all().build()?) })
    }

    pub fn call(&self, patience: Duration, method: Method, params: Value) -> Answer {
        self.exchange::<Reply<Value>>(patience, method, message::call(0, method, params))?.into_result()
    }

    /// Calls one method many times in one request. The results are in the order of `params`.
    pub fn batch(&self, patience: Duration, method: Method, params: &[Value]) -> Result<Vec<Answer>, Failure> {
        let replies = self.exchange(patience, method, message::batch(method, params))?;
        Ok(message::in_order::<Value>(method, params.len(), replies)?.map(Reply::into_result).collect())
    }

    fn exchange<R: DeserializeOwned>(&self, patience: Duration, method: Method, request: Value) -> Result<R, Failure> {
        let file = self.login_file.display();
        let login = password(&self.login_file).map_err(|error| Failure::Away(format!("{file}: {error}")))?;
        let login = http::login(login.trim_ascii_end().as_bytes())?;
        let tls = trust::tls_skipping_unusable(self.url.is_tls(), self.ca_file.as_deref()).map_err(Failure::Away)?;
        let exchange = async {
            let response = Http::new(&self.url, None, tls, 0).post(login, request.to_string().into()).await;
            http::read(method, response.map_err(|error| Failure::Away(trust::explain(&error)))?, LARGEST_ANSWER).await
        };
        let runtime = self.runtime.as_ref().ok_or_else(|| Failure::Away("the client has ended".into()))?;
        match runtime.block_on(within(patience, exchange))? {
            (StatusCode::UNAUTHORIZED, _) => Err(Failure::Away(format!("refuses the user or the password in {file}"))),
            (status, body) => message::parse(method, status, &body),
        }
    }
}

impl Drop for Blocking {
    fn drop(&mut self) {
        // A plain drop panics inside an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
