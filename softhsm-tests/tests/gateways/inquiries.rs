//! The ways in which the client of [`history`](super::history) learns that an invoice is not paid.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    sync::{Arc, Mutex},
};

use anyhow::Result;
use axum::{Router, http::StatusCode, routing::post};
use holdfast_local::{Gateway, Probe, wait::wait_for};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, text},
    tls::self_signed,
};
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{
    tracking::{hash, track},
    webhooks::Https,
};

#[derive(Clone, Copy, Debug)]
pub enum Inquiry {
    LndList,
    List,
    Track,
    Get,
}

impl Inquiry {
    pub const ALL: [Self; 4] = [Self::LndList, Self::List, Self::Track, Self::Get];

    /// Waits until the payment has ended, or is unknown.
    pub async fn is_paid(self, rest: &Rest, invoice: &str) -> Result<bool> {
        let hash = hash(invoice).to_string();
        let route = match self {
            Self::LndList => "GET /v1/payments?include_incomplete=true&omit_hops=true".into(),
            Self::List => "GET /holdfast/v1/payments?page_size=1000".into(),
            Self::Track => track(invoice),
            Self::Get => format!("GET /holdfast/v1/payment?payment_id={hash}"),
        };
        let verdict = async || {
            let (code, answer) = rest.call(&route, Value::Null).await?;
            let payment = match (code, self) {
                (404, Self::Track | Self::Get) => None,
                (200, Self::Track) => Some(&answer["result"]),
                (200, Self::Get) => Some(&answer),
                (200, _) => answer["payments"].as_array().into_iter().flatten().find(|it| it["payment_hash"] == *hash),
                _ => return Ok(Probe::Waiting(answer.to_string())),
            };
            let status = payment.map_or(Some("FAILED"), |it| it["status"].as_str()).unwrap_or_default();
            let is_paid = status.ends_with("SUCCEEDED");
            Ok(Probe::when(is_paid || status.ends_with("FAILED"), is_paid, || answer.to_string()))
        };
        wait_for("the end of a payment", 3 * PROMPT, verdict).await
    }
}

/// Two payments fail while the gateway that reports them stalls. One is paid before it goes on, and the other's retry waits
/// at a stalled gateway.
pub async fn a_pushed_failure_is_final(scene: &Scene, taker: &Gateway) -> Result<()> {
    let (alice, hooked) = (scene.alice(), Arc::<Mutex<Vec<Value>>>::default());
    let teller = scene.start_gateway("gateway-3", &webhook(scene, hooked.clone()).await?).await?;
    let (payer, reader) = (Rest::with_role(taker, "spend", &[])?, Rest::with_role(&teller, "read", &[])?);
    let send = async |invoice: &str, cltv_limit: u8| {
        payer.call("POST /v2/router/send", json!({ "payment_request": invoice, "cltv_limit": cltv_limit })).await
    };
    let mut events = reader.open("GET /holdfast/v1/events", Value::Null).await?;
    let tracked = tokio::spawn({
        let reader = reader.clone();
        async move { reader.open("GET /v2/router/payments", Value::Null).await }
    });
    let all_listen = async || {
        send(&alice.invoice(1000, "is anybody there?").await?, 0).await?;
        Ok(Probe::when(tracked.is_finished() && !hooked.lock().unwrap().is_empty(), (), String::new))
    };
    scene.wait_for("the streams and the webhook to begin", PROMPT, all_listen).await?;
    let mut tracked = tracked.await??;

    teller.process().freeze()?;
    let (paid, delayed) = (alice.invoice(1000, "paid").await?, alice.invoice(1000, "delayed").await?);
    for (invoice, cltv_limit, status) in [(&paid, 1, "FAILED"), (&paid, 0, "SUCCEEDED"), (&delayed, 1, "FAILED")] {
        assert_eq!(send(invoice, cltv_limit).await?.1["result"]["status"], status);
    }
    scene.replicas().iter().try_for_each(|replica| replica.kill())?;
    let listen = async {
        let is_taken_in = async || Ok(Probe::when(taker.metric("open_calls").await? > 0.0, (), String::new));
        scene.wait_for("the gateway to take the retry in", PROMPT, is_taken_in).await?;
        taker.process().freeze()?;
        scene.start_replicas().await?;
        teller.process().thaw()?;
        let (mut by_lnd, mut by_events) = (None, None);
        while by_lnd.is_none() {
            by_lnd = failed(&tracked.result().await?);
        }
        while by_events.is_none() {
            by_events = failed(&events.data().await?["event"]["payment"]);
        }
        let by_webhook = async || {
            let first = hooked.lock().unwrap().iter().find_map(|event| failed(&event["data"]["payment"]));
            Ok(Probe::some(first, || "no failure".into()))
        };
        let by_webhook = scene.wait_for("the webhook", 3 * PROMPT, by_webhook).await?;
        assert_eq!(vec![by_lnd, by_events, Some(by_webhook)], vec![Some(hash(&delayed).to_string()); 3]);
        taker.process().thaw()
    };
    let ((_, retried), ()) = tokio::try_join!(send(&delayed, 0), listen)?;
    assert!(retried.to_string().contains("rule denied"), "{retried}");

    teller.process().freeze()?;
    let invoice = alice.invoice(1000, "under two labels").await?;
    for (label, blocks, status) in [("first", 1, "FAILED"), ("second", 1000, "SUCCEEDED")] {
        let request = json!({ "invoice": invoice, "label": label, "route": { "max_cltv_delta": blocks } });
        let payment = payer.ok("POST /holdfast/v1/payments/invoice", request).await?;
        assert!(text(&payment["status"]).ends_with(status), "{payment}");
    }
    teller.process().thaw()?;
    let first = async || {
        let mut payments = hooked.lock().unwrap().clone().into_iter().map(|event| event["data"]["payment"].clone());
        let first = payments.find(|it| it["label"] == "first" && text(&it["status"]).ends_with("FAILED"));
        Ok(Probe::some(first, || "no failure".into()))
    };
    let first = scene.wait_for("the first label's failure", PROMPT, first).await?.to_string();
    assert!(!first.contains(&hash(&invoice).to_string()) && !first.contains(&invoice), "{first}");
    Ok(())
}

/// The body comes only after readers have their answers, and then it is too late.
pub async fn a_request_without_a_body_stalls_no_reader(scene: &Scene, gateway: &Gateway) -> Result<()> {
    let (rest, invoice) = (Rest::with_role(gateway, "spend", &[])?, scene.alice().invoice(1000, "slow").await?);
    let (sender, frames) = futures::channel::mpsc::unbounded::<std::io::Result<Frame<Bytes>>>();
    let request = rest.request("POST /v2/router/send")?.body(reqwest::Body::wrap(StreamBody::new(frames)));
    let read = async {
        // Several times, so that the request's head has arrived before the last.
        for _ in 0..8 {
            assert!(!Inquiry::Track.is_paid(&rest, &invoice).await?);
        }
        sender.unbounded_send(Ok(Frame::data(json!({ "payment_request": invoice }).to_string().into())))?;
        sender.close_channel();
        anyhow::Ok(())
    };
    let (answer, read) = tokio::join!(request.send(), read);
    let answer = answer?.text().await?;
    assert!(answer.contains("rule denied"), "{answer}");
    read
}

/// The hash of a payment that has failed.
fn failed(payment: &Value) -> Option<String> {
    // The failure of an attempt that was retried names its key, and no hash.
    let hash = payment["payment_hash"].as_str().filter(|hash| !hash.is_empty())?;
    payment["status"].as_str()?.ends_with("FAILED").then(|| hash.to_owned())
}

/// Serves a webhook, and returns its table for a gateway's configuration.
async fn webhook(scene: &Scene, events: Arc<Mutex<Vec<Value>>>) -> Result<String> {
    let secret = scene.folder().join("mint.secret");
    fs::write(&secret, format!("whsec_{}", "B".repeat(32)))?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    let hook = async move |body: String| {
        events.lock().unwrap().push(serde_json::from_str(&body).unwrap());
        StatusCode::NO_CONTENT
    };
    let listener = Https(TcpListener::bind("127.0.0.1:0").await?, self_signed(&scene.folder().join("mint.pem"))?);
    let address = listener.0.local_addr()?;
    tokio::spawn(axum::serve(listener, Router::new().route("/", post(hook))).into_future());
    Ok(format!("[webhooks.mint]\nurl = 'https://{address}/'\nca_file = 'mint.pem'\nsecret_file = 'mint.secret'\n"))
}

/// A `read` token asks without a pause, through a takeover, even for the payments that are about to be sent.
pub async fn a_reader_stops_no_call(scene: &Scene, gateways: &[Gateway; 2]) -> Result<()> {
    let (payer, reader) = (Rest::with_role(&gateways[0], "spend", &[])?, Rest::with_role(&gateways[1], "read", &[])?);
    let address = scene.alice().new_address().await?.to_string();
    let poll = async |route: String| {
        while reader.call(&route, Value::Null).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    for is_leaderless in [true, false] {
        let invoice = scene.alice().invoice(1000, "watched").await?;
        let routes = [track(&invoice), "GET /v1/transactions".into(), "GET /holdfast/v1/payments".into()];
        if is_leaderless {
            scene.replicas().iter().try_for_each(|replica| replica.kill())?;
        }
        let spend = futures::future::try_join3(
            payer.ok("POST /v2/router/send", json!({ "payment_request": invoice })),
            payer.ok("POST /v1/transactions", json!({ "addr": address, "amount": 20_000, "sat_per_vbyte": 2 })),
            async { if is_leaderless { scene.start_replicas().await } else { Ok(()) } },
        );
        tokio::select! {
            spent = spend => assert_eq!(spent?.0["result"]["status"], "SUCCEEDED"),
            _ = futures::future::join_all(routes.map(&poll)) => anyhow::bail!("the reader has lost its gateway"),
        }
    }
    Ok(())
}
