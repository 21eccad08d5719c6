//! What a gateway costs, for `make bench ONLY=gateway`. Nothing here judges a figure.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bitcoin::Amount;
use futures::future::try_join_all;
use holdfast_local::{Deployment, Gateway, Probe, used::Used};
use holdfast_proto::node::v1::{self, node_client::NodeClient};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Lines, Rest},
};
use serde_json::{Value, json};

const CALLS: usize = 500;
const IN_FLIGHT: usize = 24;
const ROUNDS: u32 = 4;
const RUN: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=gateway`"]
async fn beside_direct_grpc() -> Result<()> {
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).in_memory(&["alice"]);
    // The channel is opened without an order, so its capacity counts.
    let scene = Scene::start(builder.bounded_by(100_000_000)).await?;
    scene.fund_all(2, Amount::from_sat(32_000_000)).await?;
    scene.open_channel_to(scene.alice(), 16_000_000).await?;
    let gateway = scene.start_gateway("gateway", "[limits]\ncalls_per_second = 100000\nopen_calls = 20000\n").await?;
    let (token, node_id) = (gateway.token("spend", &[])?, scene.node_id().await?);
    let (direct, rest) = (scene.leader().await?.1, Rest::of(&gateway)?.bearer(&token));
    let through = NodeClient::with_interceptor(gateway.connect().await?, |mut request: tonic::Request<()>| {
        request.metadata_mut().insert("macaroon", token.parse().unwrap());
        Ok(request)
    });

    // The gateway gives each of LND's invoices an idempotency key, so the others get one too.
    let new_key = || hex::encode(crate::gateways::secret().0);
    let invoice = || v1::CreateInvoiceRequest { idempotency_key: new_key(), ..Default::default() };
    let add_invoice = async |way| match way {
        0 => direct.clone().create_invoice(invoice()).await.map(drop).map_err(Into::into),
        1 => through.clone().create_invoice(invoice()).await.map(drop).map_err(Into::into),
        _ => rest.ok("POST /v1/invoices", json!({})).await.map(drop),
    };
    println!("an invoice, p50 in ms: direct, gRPC, LND's REST: {:.2?}", medians_ms(add_invoice).await?);

    let pay = async |way: usize| {
        let invoice = scene.alice().invoice(600_000, "measured").await?;
        let mut request =
            v1::PayInvoiceRequest { invoice: invoice.clone(), idempotency_key: new_key(), ..Default::default() };
        let is_paid = match way {
            0 => {
                request.order = scene.operator().order(node_id, &invoice, None)?;
                direct.clone().pay_invoice(request).await?.get_ref().status() == v1::PaymentStatus::Succeeded
            }
            1 => through.clone().pay_invoice(request).await?.get_ref().status() == v1::PaymentStatus::Succeeded,
            _ => {
                let request = json!({ "payment_request": invoice, "no_inflight_updates": true });
                rest.ok("POST /v2/router/send", request).await?["result"]["status"] == "SUCCEEDED"
            }
        };
        ensure!(is_paid, "a payment has failed");
        Ok(())
    };
    let mut rates = [0.0; 3];
    // Back and forth, because recent payments make the next ones dearer.
    for way in [0, 1, 2, 2, 1, 0].into_iter().cycle().take(3 * ROUNDS as usize) {
        rates[way] += rate(async || pay(way).await).await? / f64::from(ROUNDS);
    }
    println!("payments a second: direct, gRPC, LND's REST: {rates:.0?}, ratios {:.2?}", rates.map(|it| it / rates[0]));

    // Its answers soon fill all buffers on the way.
    let _deaf =
        try_join_all((0..10).map(|_| rest.open("GET /holdfast/v1/events?from_oldest=true", Value::Null))).await?;
    println!("an invoice beside ten clients that never read: {:.2?}", medians_ms(add_invoice).await?);
    subscriptions(&scene, &gateway, &rest).await
}

/// Each on a connection of its own.
async fn subscriptions(scene: &Scene, gateway: &Gateway, rest: &Rest) -> Result<()> {
    const SUBSCRIPTIONS: usize = 1000;
    holdfast_ops::service::allow_many_connections();
    let resident_mb = || Used::by(gateway.process()).map(|used| used.megabytes());
    let (before, open) = (resident_mb()?, gateway.metric("open_calls").await?);
    let mut heads = Vec::new();
    for number in 1..=SUBSCRIPTIONS {
        heads.push(tokio::spawn(Lines::of(rest.request("GET /v1/invoices/subscribe")?)));
        if number % 50 == 0 {
            let are_open = async || {
                let now = gateway.metric("open_calls").await?;
                Ok(Probe::when(now >= open + number as f64, (), || format!("{now} calls")))
            };
            scene.wait_for("the subscriptions", PROMPT, are_open).await?;
        }
    }
    rest.ok("POST /v1/invoices", json!({ "memo": "for everybody" })).await?;
    let mut streams = Vec::new();
    for head in heads {
        let mut stream = head.await??;
        while stream.result().await?["memo"] != "for everybody" {}
        streams.push(stream);
    }
    println!("memory in MB: {before}, and {} with {} subscriptions", resident_mb()?, streams.len());
    Ok(())
}

/// Takes the three ways in turn, so that a slow moment of the machine hits all of them.
async fn medians_ms(call: impl AsyncFn(usize) -> Result<()>) -> Result<[f64; 3]> {
    let mut times: [Vec<Duration>; 3] = Default::default();
    for way in (0..3).cycle().take(3 * CALLS) {
        let began = Instant::now();
        call(way).await?;
        times[way].push(began.elapsed());
    }
    Ok(times.map(|mut times| times.select_nth_unstable(CALLS / 2).1.as_secs_f64() * 1000.0))
}

async fn rate(pay: impl AsyncFn() -> Result<()>) -> Result<f64> {
    let began = Instant::now();
    let lane = async || {
        let mut payments = 0u32;
        while began.elapsed() < RUN {
            pay().await?;
            payments += 1;
        }
        anyhow::Ok(payments)
    };
    let payments: u32 = try_join_all((0..IN_FLIGHT).map(|_| lane())).await?.into_iter().sum();
    Ok(f64::from(payments) / began.elapsed().as_secs_f64())
}
