//! The back ends in `docs/examples` keep correct books. All have the same interface, so each gets the same test.

mod faults;
mod lies;
mod lnurl;

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use anyhow::Result;
use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::post,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::Amount;
use holdfast_local::{
    Gateway, Probe,
    ports::Port,
    process::{Launch, Process},
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, number, text},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::gateways::{installed, secret};

/// A node that has a channel from alice, its gateway, and one of the back ends.
struct Exchange {
    backend: Program,
    gateway: Gateway,
    /// The webhooks that the back end has accepted.
    events: Arc<Mutex<Vec<Value>>>,
    /// The copy of `docs/examples` that has the built programs.
    examples: String,
    /// The back end's books and secrets.
    folder: PathBuf,
    scene: Scene,
}

/// One of the example programs, with a client for its port.
struct Program {
    process: Process,
    rest: Rest,
    port: Port,
}

impl Exchange {
    async fn start(language: &str) -> Result<Self> {
        let examples = installed("example.sh", language);
        let scene = Scene::start(Scene::builder().counterparties(&["alice"]).receipts()).await?;
        scene.fund_all(4, Amount::from_sat(5_000_000)).await?;
        scene.open_channel_from(scene.alice(), 2_000_000).await?;

        let folder = scene.folder().join("backend");
        fs::create_dir(&folder)?;
        let secret_file = folder.join("webhook.secret");
        fs::write(&secret_file, format!("whsec_{}\n", BASE64_STANDARD.encode(secret().0)))?;
        fs::set_permissions(&secret_file, Permissions::from_mode(0o600))?;
        let port = Port::lease()?;
        let events = Arc::default();
        let url = relay_webhooks(Rest::unpooled(&port.address().to_string())?, Arc::clone(&events)).await?;
        let webhook = format!(
            "[webhooks.backend]\nurl = '{url}'\nsecret_file = {secret_file:?}\ntopics = ['payment', 'deposit']"
        );
        let gateway = scene.start_gateway("gateway", &webhook).await?;
        gateway.process().logged("delivering events", PROMPT).await?;
        fs::copy(gateway.certificate(), folder.join("tls.cert"))?;
        fs::copy(format!("{examples}/books.sql"), folder.join("books.sql"))?;
        fs::write(folder.join("token"), gateway.token("spend", &[])?)?;

        let source = format!("{examples}/{language}");
        let mut launch = match language {
            "python" => Launch::new(format!("{source}/venv/bin/python"), [format!("{source}/backend.py")]),
            "typescript" => Launch::new("node", [format!("{source}/dist/backend.js")]),
            _ => Launch::new(format!("{source}/bin/backend"), [""; 0]),
        };
        launch.arguments.extend([folder.display().to_string(), gateway.address(), port.number().to_string()]);
        let backend = Program::new("backend", launch, port, &scene, &gateway)?;
        backend.start().await?;
        Ok(Self { backend, gateway, events, examples, folder, scene })
    }

    /// Calls a route of the back end, and returns one field of its answer.
    async fn ask(&self, route: &str, request: Value, field: &str) -> Result<String> {
        Ok(text(&self.backend.rest.ok(route, request).await?[field]).to_owned())
    }

    /// Waits until the customer has exactly this balance.
    async fn has_balance(&self, customer: &str, sat: u64) -> Result<()> {
        let is_equal = async || {
            let answer = self.backend.rest.ok("POST /balance", json!({ "customer": customer })).await?;
            Ok(Probe::when(number(&answer["balance_msat"]) == i64::try_from(sat * 1000)?, (), || answer.to_string()))
        };
        self.scene.wait_for(&format!("{customer} to have {sat} sat"), 2 * PROMPT, is_equal).await
    }
}

impl Program {
    fn new(name: &str, launch: Launch, port: Port, scene: &Scene, gateway: &Gateway) -> Result<Self> {
        let launch = launch.env("NODE_EXTRA_CA_CERTS", gateway.certificate().display().to_string());
        let rest = Rest::unpooled(&port.address().to_string())?;
        Ok(Self { process: Process::new(name, launch, scene.logs()), rest, port })
    }

    async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.process.ready(PROMPT, async || self.rest.call("POST /", json!({})).await.map(|_| Probe::Ready(()))).await
    }
}

/// Passes each webhook on three times: first with higher amounts under the same signature, and then twice unchanged. Then
/// it repeats the webhook before that one. Returns the URL for the gateway.
async fn relay_webhooks(backend: Rest, accepted: Arc<Mutex<Vec<Value>>>) -> Result<String> {
    let previous = Arc::new(Mutex::new(None));
    let relay = async move |headers: HeaderMap, body: String| {
        let genuine = (headers.clone(), body.clone());
        let late = previous.lock().unwrap().replace(genuine.clone());
        let forged = (headers, body.replace("000\"", "999\""));
        for (headers, content) in [forged, genuine.clone(), genuine].into_iter().chain(late) {
            let mut request = backend.request("POST /webhook").unwrap().body(content.clone());
            for name in ["webhook-id", "webhook-timestamp", "webhook-signature"] {
                request = request.header(name, &headers[name]);
            }
            let Ok(answer) = request.send().await else { return StatusCode::BAD_GATEWAY };
            if content == body && !answer.status().is_success() {
                return answer.status();
            }
        }
        accepted.lock().unwrap().push(serde_json::from_str(&body).unwrap());
        StatusCode::OK
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, Router::new().route("/", post(relay))).into_future());
    Ok(url)
}
