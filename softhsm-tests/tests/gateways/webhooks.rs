//! Webhooks deliver every event in order, while receivers fail and leaders and gateways die.

use std::{
    fs::{self, Permissions},
    io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context, Result};
use axum::{
    Router,
    http::{HeaderMap, StatusCode, header::LOCATION},
    routing::{any, post},
    serve::Listener,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256};
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, number},
    tls::self_signed,
};
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{Instant, timeout_at},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

const SECRET: [u8; 24] = [7; 24];

#[derive(Default)]
struct Receiver {
    attempts: usize,
    accepted: Vec<Value>,
    complaints: Vec<String>,
}

impl Receiver {
    /// Of five attempts, one fails, and one is sent elsewhere.
    fn receive(&mut self, headers: &HeaderMap, body: &str) -> StatusCode {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let mut hmac = HmacEngine::<sha256::Hash>::new(&SECRET);
        hmac.input(format!("{}.{}.{body}", header("webhook-id"), header("webhook-timestamp")).as_bytes());
        let signature = format!("v1,{}", BASE64_STANDARD.encode(Hmac::from_engine(hmac).to_byte_array()));
        let event: Value = serde_json::from_str(body).unwrap_or_default();
        if header("webhook-signature") != signature || event["data"]["sequence"] != header("webhook-id") {
            self.complaints.push(format!("{headers:?} {body}"));
        }
        self.attempts += 1;
        match self.attempts % 5 {
            1 => StatusCode::INTERNAL_SERVER_ERROR,
            3 => StatusCode::TEMPORARY_REDIRECT,
            _ => {
                self.accepted.push(event);
                StatusCode::NO_CONTENT
            }
        }
    }
}

pub struct Https(pub TcpListener, pub TlsAcceptor);

impl Listener for Https {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (socket, from) = Listener::accept(&mut self.0).await;
            if let Ok(stream) = self.1.accept(socket).await {
                return (stream, from);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

async fn serve(receiver: &Arc<Mutex<Receiver>>, ca_file: &Path) -> Result<String> {
    let (configured, elsewhere) = (receiver.clone(), receiver.clone());
    let hook = async move |headers: HeaderMap, body: String| {
        (configured.lock().unwrap().receive(&headers, &body), [(LOCATION, "/elsewhere")])
    };
    let stray = async move || elsewhere.lock().unwrap().complaints.push("a redirect was followed".into());
    let listener = Https(TcpListener::bind("127.0.0.1:0").await?, self_signed(ca_file)?);
    let url = format!("https://{}/hook", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, Router::new().route("/hook", post(hook)).fallback(any(stray))).into_future());
    Ok(url)
}

fn delivers(gateway: &Gateway, webhook: &str) -> bool {
    fs::read_to_string(gateway.process().log())
        .is_ok_and(|log| log.lines().any(|line| line.contains("delivering events") && line.contains(webhook)))
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_and_streams_miss_no_event() -> Result<()> {
    let (scene, receiver) = (Scene::with_channels().await?, Arc::<Mutex<Receiver>>::default());
    let secret = scene.folder().join("shop.secret");
    fs::write(&secret, format!("whsec_{}\n", BASE64_STANDARD.encode(SECRET)))?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    let url = serve(&receiver, &scene.folder().join("shop.pem")).await?;
    let table = format!(
        "[webhooks.shop]\nurl = '{url}'\nca_file = 'shop.pem'\nsecret_file = 'shop.secret'\ntopics = ['payment']\n"
    );
    let mint = Arc::<Mutex<Receiver>>::default();
    let url = serve(&mint, &scene.folder().join("mint.pem")).await?;
    let scoped = format!(
        "[webhooks.mint]\nurl = '{url}'\nca_file = 'mint.pem'\nsecret_file = 'shop.secret'\ntopics = ['payment']\nscope = 'mint'\n"
    );
    let first = scene.start_gateway("gateway-1", &table).await?;
    let has_begun = async || Ok(Probe::when(delivers(&first, "shop"), (), || "its log does not say so".into()));
    scene.wait_for("the first gateway to deliver", holdfast_softhsm_tests::PROMPT, has_begun).await?;
    let second = scene.start_gateway("gateway-2", &format!("{table}{scoped}")).await?;
    let request = v1::WatchEventsRequest { topics: vec![v1::EventTopic::Payment.into()], ..Default::default() };
    let after = scene.leader().await?.1.watch_events(request.clone()).await?.into_inner().message().await?;

    scene.receive(scene.bob(), 2_000_000).await?;
    scene.take_over().await?;
    scene.pay(&scene.alice().invoice(3_000_000, "after a takeover").await?).await?;
    assert!(!delivers(&second, "shop"), "two gateways deliver at once");
    first.process().kill()?;
    // These payments are made while no gateway delivers.
    crate::gateways::streams::miss_nothing(&scene).await?;

    let request = v1::WatchEventsRequest { after: after.map(|after| after.cursor), ..request };
    let (mut log, mut logged) = (scene.leader().await?.1.watch_events(request).await?.into_inner(), Vec::new());
    let (mut successes, deadline) = (0, Instant::now() + holdfast_softhsm_tests::PROMPT);
    while successes < 5 {
        let message = timeout_at(deadline, log.message()).await.context("the log lacks a payment")??;
        if let Some(event) = message.context("the log has ended")?.event {
            successes += usize::from(event.kind() == v1::EventKind::PaymentSucceeded);
            logged.push(event.sequence);
        }
    }
    let is_complete = async || {
        let accepted = receiver.lock().unwrap().accepted.clone();
        let is_last = |event: &Value| Some(&number(&event["data"]["sequence"])) == logged.last();
        Ok(Probe::when(accepted.iter().any(is_last), accepted.clone(), || format!("{} events", accepted.len())))
    };
    let accepted = scene.wait_for("the last event", Duration::from_secs(60), is_complete).await?;
    let mut firsts = Vec::new();
    for sequence in accepted.iter().map(|event| number(&event["data"]["sequence"])) {
        if !firsts.contains(&sequence) {
            firsts.push(sequence);
        }
    }
    assert_eq!(firsts, logged);
    assert_eq!(accepted[0]["type"], "payment.created");
    assert_eq!(receiver.lock().unwrap().complaints, [""; 0]);
    assert!(second.metric("webhook_deliveries_total").await? > 0.0);

    let rest = Rest::with_role(&second, "invoice", &["--scope", "mint"])?;
    let own = rest.ok("POST /holdfast/v1/invoices", json!({})).await?;
    let heard = async || Ok(Probe::some(mint.lock().unwrap().accepted.first().cloned(), || "no event".into()));
    let heard = scene.wait_for("the scope's first event", holdfast_softhsm_tests::PROMPT, heard).await?;
    assert_eq!(heard["data"]["payment"]["payment_hash"], own["payment_hash"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_cannot_reach_the_receiver_lets_another_deliver() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await?;
    let secret = scene.folder().join("shop.secret");
    fs::write(&secret, format!("whsec_{}\n", BASE64_STANDARD.encode(SECRET)))?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    let receiver = Arc::<Mutex<Receiver>>::default();
    let url = serve(&receiver, &scene.folder().join("shop.pem")).await?;
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let table = |url: String| {
        format!(
            "[webhooks.shop]\nurl = '{url}'\nca_file = 'shop.pem'\nsecret_file = 'shop.secret'\ntopics = ['payment']\n"
        )
    };
    let cut_off = scene.start_gateway("gateway-1", &table(format!("https://{}/", silent.local_addr()?))).await?;
    let has_begun = async || Ok(Probe::when(delivers(&cut_off, "shop"), (), || "its log does not say so".into()));
    scene.wait_for("the first gateway to deliver", holdfast_softhsm_tests::PROMPT, has_begun).await?;
    let other = scene.start_gateway("gateway-2", &table(url)).await?;

    let invoice = Rest::with_role(&other, "invoice", &[])?.ok("POST /holdfast/v1/invoices", json!({})).await?;
    let heard = async || Ok(Probe::some(receiver.lock().unwrap().accepted.first().cloned(), || "no event".into()));
    let heard = scene.wait_for("the other gateway to deliver", Duration::from_secs(60), heard).await?;
    assert_eq!(heard["data"]["payment"]["payment_hash"], invoice["payment_hash"]);
    let is_calm = async || {
        let delay = cut_off.metric("webhook_delay_seconds").await?;
        Ok(Probe::when(delay < 1.0, (), || format!("it reports {delay} s")))
    };
    scene.wait_for("the first gateway to report no delay", holdfast_softhsm_tests::PROMPT, is_calm).await
}
