//! `DescribeGraph` for a graph of the main network's size, and other reads, beside payments.

#[allow(dead_code)]
#[path = "../../../deploy/local/src/bin/holdfast-bench/aged/graph.rs"]
mod generated;

use std::{cell::Cell, time::Instant};

use anyhow::Result;
use futures::future::try_join_all;
use holdfast_local::used::Used;
use holdfast_proto::encoded::Raw;
use holdfast_softhsm_tests::{Scene, rest::Rest};
use hyper::body::Bytes;
use serde_json::json;
use tonic::{Request, client::Grpc};

const NODES: u32 = 17_500;
const CHANNELS: u32 = 51_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make gateway-test"]
async fn four_readers_leave_the_gateway_small_and_payments_moving() -> Result<()> {
    let scene = Scene::with_channels().await?;
    scene.stop_replicas()?;
    generated::store(&scene, NODES, CHANNELS).await?;
    scene.replicas()[0].start().await?;
    scene.channels_usable(2).await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let (token, payer) = (gateway.token("read", &[])?, Rest::with_role(&gateway, "spend", &[])?);

    let read = async |is_grpc: bool| {
        let answer: Bytes = if is_grpc {
            let mut grpc = Grpc::new(super::grpc::connect(&gateway).await?).max_decoding_message_size(usize::MAX);
            let mut request = Request::new(Bytes::new());
            request.metadata_mut().insert("macaroon", token.parse()?);
            grpc.ready().await?;
            grpc.unary(request, "/lnrpc.Lightning/DescribeGraph".parse()?, Raw).await?.into_inner()
        } else {
            Rest::of(&gateway)?
                .bearer(&token)
                .request("GET /v1/graph")?
                .send()
                .await?
                .error_for_status()?
                .bytes()
                .await?
        };
        println!("read {} MB; the gateway: {:?}", answer.len() / 1_000_000, Used::by(gateway.process())?);
        anyhow::Ok(answer)
    };
    let pay_while = async |goes_on: &dyn Fn(usize) -> bool| {
        let mut times = Vec::new();
        while goes_on(times.len()) {
            let request = json!({ "payment_request": scene.alice().invoice(1000, "").await? });
            let began = Instant::now();
            assert_eq!(payer.ok("POST /v2/router/send", request).await?["result"]["status"], "SUCCEEDED");
            times.push(began.elapsed());
            tokio::time::sleep(began.elapsed()).await;
        }
        times.sort();
        anyhow::Ok([times[times.len() / 2], times[times.len() - 1]])
    };
    let (alone, began, is_read) = (pay_while(&|paid: usize| paid < 15).await?, Instant::now(), Cell::new(false));
    let readers = async { try_join_all([true, true, true, false].map(&read)).await.inspect(|_| is_read.set(true)) };
    let (answers, beside) = tokio::try_join!(readers, async { pay_while(&|_: usize| !is_read.get()).await })?;

    let (took, peak_mb) = (began.elapsed(), Used::by(gateway.process())?.peak_bytes / 1_000_000);
    println!("all in {took:.1?}, with {peak_mb} MB at most");
    println!("a payment's median and longest time: alone {alone:.0?}, beside them {beside:.0?}");
    for answer in answers {
        // The end of each channel's funding output.
        assert!(memchr::memmem::find_iter(&answer, b"00000000:0").count() >= CHANNELS as usize);
    }

    let (reader, calls) = (Rest::of(&gateway)?.bearer(&token), Cell::new(0));
    let lookup = format!("/v1/invoice/{}", scene.invoice(1000, "").await?.payment_hash);
    let paths = [
        "/holdfast/v1/ledger/check",
        "/holdfast/v1/graph?page_size=1000",
        "/v1/channels",
        "/v1/balance/blockchain",
        &lookup,
    ];
    let again = pay_while(&|paid: usize| paid < 15).await?;
    let flood = try_join_all(paths.iter().cycle().take(20).map(|path| repeat(&reader, path, &calls)));
    let flooded = tokio::select! {
        Err(error) = flood => return Err(error),
        times = async { pay_while(&|paid: usize| paid < 30).await } => times?,
    };
    println!("alone again {again:.0?}, beside {} other reads, 20 at a time: {flooded:.0?}", calls.get());
    // All programs share this machine's cores.
    assert!(peak_mb < 300 && beside[1] < took / 4 && beside[0] < 3 * alone[0] && flooded[0] < 3 * again[0]);
    Ok(())
}

async fn repeat(reader: &Rest, path: &str, calls: &Cell<u32>) -> Result<()> {
    loop {
        let (status, answer) = reader.call(&format!("GET {path}"), json!(null)).await?;
        anyhow::ensure!([200, 429].contains(&status), "{path}: {answer}");
        calls.set(calls.get() + 1);
    }
}
