//! A session with one server of Vault: a login, and then requests with its token.
//!
//! If a server is unavailable, the whole session begins again at the next address. A refusal ends the start, because every
//! server would repeat it, and would count it towards a lockout. No redirect is followed, because it would carry the token
//! to an address that the configuration does not name.
//!
//! Requests and answers pass through buffers of hyper and rustls. The signer's allocator erases those when they are freed.

use std::{panic, path::Path, sync::Arc, thread};

use holdfast_custody_config::{VaultCustody, VaultLogin, vault::Address};
use holdfast_input::{
    file,
    trust::{self, explain},
};
use holdfast_ops::connect;
use holdfast_signer_keys::{error::CustodyError, memory::on_clean_stack};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, StatusCode, body::Bytes, header::CONTENT_TYPE};
use hyper_rustls::HttpsConnector;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::{Value, json};
use tokio::{runtime, time};
use zeroize::Zeroizing;

use super::{error, lockout::Refusals};
use crate::private_file;

const LARGEST_ANSWER: usize = 1 << 20;

pub struct Session<'a> {
    config: &'a VaultCustody,
    address: &'a Address,
    tls: Arc<ClientConfig>,
    /// `None` until the login.
    token: Option<Zeroizing<String>>,
}

/// Runs `work` in a session with the first server that is available.
///
/// Callers may block, with or without a runtime. So the sessions get their own thread and a small runtime.
pub fn run<T: Send>(
    config: &VaultCustody,
    refusals: &Refusals<'_>,
    work: impl AsyncFn(&Session<'_>) -> Result<T, CustodyError> + Send,
) -> Result<T, CustodyError> {
    let sessions = move || {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| CustodyError::Unavailable(format!("no runtime for Vault: {e}")))?;
        on_clean_stack(|| runtime.block_on(try_each_address(config, refusals, work)))
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("vault".into())
            .spawn_scoped(scope, sessions)
            .map_err(|e| CustodyError::Unavailable(format!("no thread for Vault: {e}")))?;
        thread.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

async fn try_each_address<T>(
    config: &VaultCustody,
    refusals: &Refusals<'_>,
    work: impl AsyncFn(&Session<'_>) -> Result<T, CustodyError>,
) -> Result<T, CustodyError> {
    let login = Login::read(config)?;
    let mut reasons = vec![];
    for address in &config.addresses {
        let attempt = async {
            let mut session = Session { config, address, tls: login.tls.clone(), token: None };
            session.token = Some(session.log_in(&login.secret, refusals).await?);
            work(&session).await
        };
        let why = match time::timeout(config.timeout, attempt).await {
            Ok(Err(CustodyError::Unavailable(why))) => why,
            Ok(done) => return done,
            Err(_) => format!("gave no answer within {} ms", config.timeout.as_millis()),
        };
        reasons.push(format!("Vault at {address} {why}"));
    }
    Err(CustodyError::Unavailable(reasons.join("; ")))
}

impl Session<'_> {
    /// Asks the configured key for an operation, such as `decrypt`.
    pub async fn transit(&self, operation: &str, body: Value) -> Result<Answer, CustodyError> {
        let path = format!("{}/{operation}/{}", self.config.mount, self.config.key);
        let answer = self.post(&path, body).await?;
        if answer.status.is_success() { Ok(answer) } else { Err(error::of_transit(self.config, &path, &answer)) }
    }

    async fn log_in(&self, secret: &str, refusals: &Refusals<'_>) -> Result<Zeroizing<String>, CustodyError> {
        let answer = match &self.config.login {
            VaultLogin::Token { .. } => return Ok(Zeroizing::new(secret.to_owned())),
            VaultLogin::AppRole { role_id, mount, .. } => {
                let body = json!({"role_id": role_id, "secret_id": secret});
                refusals.check(self.config, &body)?;
                let answer = self.post(&format!("auth/{mount}/login"), body.clone()).await?;
                // Vault counts only this answer. A role that is locked already gets 403.
                if answer.status == StatusCode::BAD_REQUEST {
                    refusals.record(self.config, &body);
                }
                answer
            }
            VaultLogin::Certificate { role, mount, .. } => {
                self.post(&format!("auth/{mount}/login"), json!({"name": role.as_deref().unwrap_or_default()})).await?
            }
        };
        match answer.status.is_success() {
            true => Ok(Zeroizing::new(answer.text("/auth/client_token")?.to_owned())),
            false => Err(error::of_login(&self.config.login, &answer)),
        }
    }

    async fn post(&self, path: &str, body: Value) -> Result<Answer, CustodyError> {
        let unreachable = |why| CustodyError::Unavailable(format!("cannot be reached: {why}"));
        let connector = HttpsConnector::from((tower::service_fn(connect::http), self.tls.clone()));
        let client = Client::builder(TokioExecutor::new()).build(connector);
        let response = client.request(self.request(path, &body)?).await.map_err(|e| unreachable(explain(&e)))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), LARGEST_ANSWER).collect().await;
        let body = body.map_err(|e| unreachable(explain(&*e)))?.to_bytes();
        // A redirect has no JSON, and neither has the error of a load balancer.
        Ok(Answer { status, body: serde_json::from_slice(&body).unwrap_or_default() })
    }

    fn request(&self, path: &str, body: &Value) -> Result<Request<Full<Bytes>>, CustodyError> {
        // Vault Proxy can insist on `X-Vault-Request`.
        let mut request = Request::post(format!("{}/v1/{path}", self.address))
            .header(CONTENT_TYPE, "application/json")
            .header("X-Vault-Request", "true");
        if let Some(namespace) = &self.config.namespace {
            request = request.header("X-Vault-Namespace", namespace.as_str());
        }
        if let Some(token) = &self.token {
            request = request.header("X-Vault-Token", token.as_str());
        }
        request.body(body.to_string().into()).map_err(|_| {
            CustodyError::Wrong("the token for Vault has a character that no token has: get a new one".into())
        })
    }
}

/// What a server has answered.
pub struct Answer {
    pub status: StatusCode,
    /// `null` unless it is JSON.
    pub body: Value,
}

impl Answer {
    /// The text at a JSON pointer.
    pub fn text(&self, pointer: &str) -> Result<&str, CustodyError> {
        let text = self.body.pointer(pointer).and_then(Value::as_str);
        text.ok_or_else(|| CustodyError::Unavailable(format!("answered without {pointer}: check that it is Vault")))
    }
}

/// The content of the configured files.
struct Login {
    tls: Arc<ClientConfig>,
    /// The token or the secret id. A certificate's key is in `tls` instead.
    secret: Zeroizing<String>,
}

impl Login {
    fn read(config: &VaultCustody) -> Result<Self, CustodyError> {
        let mut tls = trust::tls(true, config.ca_file.as_deref()).map_err(CustodyError::Wrong)?;
        let line =
            |path: &Path, what| private_file::read_current_line(path, what).map(|line| line.as_str().trim().to_owned());
        let secret = Zeroizing::new(match &config.login {
            VaultLogin::Token { token_file } => bare_token(line(token_file, "token file")?, token_file)?,
            VaultLogin::AppRole { secret_id_file, .. } => line(secret_id_file, "secret id file")?,
            VaultLogin::Certificate { certificate_file, key_file, .. } => {
                let certified = SingleCertAndKey::from(certified_key(&tls, certificate_file, key_file)?);
                Arc::make_mut(&mut tls).client_auth_cert_resolver = Arc::new(certified);
                String::new()
            }
        });
        Ok(Self { tls, secret })
    }
}

/// Refuses a token in quotes, in JSON, or in a line for a shell. Vault's answer would look like one that may pass.
fn bare_token(line: String, path: &Path) -> Result<String, CustodyError> {
    if line.starts_with(['"', '\'', '{']) || line.contains("TOKEN=") {
        let why =
            format!("token file {} has more than the token: save it without quotes, JSON or a name", path.display());
        return Err(CustodyError::Wrong(why));
    }
    Ok(line)
}

fn certified_key(tls: &ClientConfig, certificate_file: &Path, key_file: &Path) -> Result<CertifiedKey, CustodyError> {
    let certificate = certificate_file.display();
    let pem = file::pem(certificate_file)
        .map_err(|e| CustodyError::Unavailable(format!("certificate {certificate}: {e}")))?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().unwrap_or_default();
    if chain.is_empty() {
        return Err(CustodyError::Wrong(format!("{certificate} has no certificate in PEM")));
    }
    let key = PrivateKeyDer::from_pem_slice(private_file::read_text(key_file, "key file")?.as_str().as_bytes())
        .map_err(|_| CustodyError::Wrong(format!("{} has no unencrypted private key in PEM", key_file.display())))?;
    CertifiedKey::from_der(chain, key, tls.crypto_provider())
        .map_err(|e| CustodyError::Wrong(format!("{} is not the key of {certificate}: {e}", key_file.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only Vault Enterprise has namespaces, so no real server can show this.
    #[test]
    fn a_namespace_goes_into_the_header_of_the_login_and_of_later_requests() {
        let table = "addresses = ['https://a:8200']\nkey = 'k'\nnamespace = 'team/a/'\n\
                     login = { method = 'token', token_file = 't' }";
        let config: VaultCustody = toml::from_str(table).unwrap();
        for token in [None, Some("hvs.1")] {
            let session = Session {
                config: &config,
                address: &config.addresses[0],
                tls: trust::tls(false, None).unwrap(),
                token: token.map(|token| Zeroizing::new(token.to_owned())),
            };
            let request = session.request("b/c", &json!({})).unwrap();
            assert_eq!(request.uri(), "https://a:8200/v1/b/c");
            assert_eq!(request.headers()["x-vault-namespace"], "team/a");
            assert_eq!(request.headers().get("x-vault-token").map(|token| token.to_str().unwrap()), token);
        }
    }

    #[test]
    fn a_token_with_more_around_it_is_refused_and_not_shown() {
        let read = |line: &str| bare_token(line.into(), Path::new("t"));
        assert_eq!(read("hvs.Ab-1_"), Ok("hvs.Ab-1_".into()));
        for line in [r#""hvs.1""#, "'hvs.1'", r#"{"token":"hvs.1"}"#, "export VAULT_TOKEN=hvs.1"] {
            assert!(matches!(read(line), Err(CustodyError::Wrong(why)) if !why.contains("hvs")), "{line}");
        }
    }
}
